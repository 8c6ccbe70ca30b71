//! Sends copies to the leaders of a mirror, and continues from the ends that they report.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use walrus_client::ClientConfig;
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::records::kafka::{Header, batches};

use super::{Destination, MirrorTopic};
use crate::failure::Failure;
use crate::kafka::mirror_messages::{AppendToMirrorRequest, PartitionCopies, PartitionEnd};
use crate::kafka::{Backoff, Cluster, KafkaError, To, check};

/// Maximum size of the batches in a request, unless it has only one. Each request waits for an fsync.
const REQUEST_BYTES: usize = 8 << 20;
/// The broker's limit on the partitions in a request.
const REQUEST_PARTITIONS: usize = 1000;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Leader {
    id: i32,
    addr: String,
}

/// The copies of one partition that are not known to be stored. The default has none, and only asks for the end.
#[derive(Default)]
pub(super) struct Pending {
    batches: Bytes,
    end: i64,
}

impl Pending {
    /// Takes the copies from the partition's end up to `end`.
    pub(super) fn new(batches: Vec<u8>, end: i64) -> Self {
        Pending { batches: batches.into(), end }
    }
}

impl Destination {
    /// Returns once each partition has reported an end at or after that of its copies.
    pub(super) fn send(&mut self, topic: &mut MirrorTopic, mut pending: BTreeMap<i32, Pending>) -> Result<(), Failure> {
        let mut backoff = Backoff::new(self.config.request_timeout);
        while let Some(&partition) = pending.keys().next() {
            if topic.leaders.is_empty() {
                topic.leaders = self.find_leaders(&topic.name)?;
            }
            let mut has_advanced = false;
            let mut errors = Vec::new();
            for reported in self.exchange(topic, plan(topic, &pending)?, &mut errors) {
                match check(reported.error_code, Some(&reported.error_message)) {
                    Ok(()) => has_advanced |= self.advance(topic, &mut pending, &reported)?,
                    Err(error) => errors.push(error),
                }
            }
            if !errors.is_empty() || !has_advanced {
                topic.leaders.clear();
            }
            match errors.into_iter().min_by_key(KafkaError::is_retriable) {
                Some(error) if !error.is_retriable() => return Err(error.into()),
                _ if has_advanced => backoff = Backoff::new(self.config.request_timeout),
                Some(error) => backoff.wait(error)?,
                None => backoff.wait(KafkaError::NoLeader { topic: topic.name.clone(), partition })?,
            }
        }
        Ok(())
    }

    fn find_leaders(&mut self, topic: &str) -> Result<Vec<Option<Leader>>, KafkaError> {
        let partitions = self.cluster.topic(topic)?.partitions;
        let leaders = partitions.iter().map(|partition| {
            let id = partition.leader_id.0;
            Some(Leader { id, addr: self.cluster.address_of(id)?.to_owned() })
        });
        Ok(leaders.collect())
    }

    /// Sends one request to each leader, all at once. Adds the failures of whole requests to `errors`.
    fn exchange(
        &mut self,
        topic: &MirrorTopic,
        requests: SmallMap<Leader, Vec<PartitionCopies>>,
        errors: &mut Vec<KafkaError>,
    ) -> Vec<PartitionEnd> {
        let Destination { config, clients, .. } = self;
        let call = |leader: Leader, client: Option<Cluster>, partitions| {
            let connect = || Cluster::connect(&ClientConfig { addr: leader.addr.clone(), ..config.clone() });
            let mut client = client.map_or_else(connect, Ok)?;
            let request = AppendToMirrorRequest { topic: topic.name.clone(), source: topic.source.clone(), partitions };
            client.call(To::Node(leader.id), &request).map(|response| (leader, client, response))
        };
        let mut ends = Vec::new();
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for (leader, partitions) in requests {
                let client = clients.remove(&leader);
                threads.push(scope.spawn(move || call(leader, client, partitions)));
            }
            for thread in threads {
                match thread.join().expect("sending does not panic") {
                    Ok((leader, client, response)) => {
                        clients.insert(leader, client);
                        ends.extend(response.partitions);
                    }
                    Err(error) => errors.push(error),
                }
            }
        });
        ends
    }

    /// Drops the copies before a reported end. Returns true if that leaves less to do.
    fn advance(
        &mut self,
        topic: &mut MirrorTopic,
        pending: &mut BTreeMap<i32, Pending>,
        reported: &PartitionEnd,
    ) -> Result<bool, Failure> {
        let PartitionEnd { index: partition, end, .. } = *reported;
        let Some(mut rest) = pending.remove(&partition) else { return Ok(false) };
        let known = topic.ends[partition as usize];
        // Continuing from the lower end would turn the records in between into a hole.
        if end < known {
            return Err(Failure::Refused(format!(
                "the end of partition {partition} of `{}` went back from {known} to {end}, perhaps because the topic \
                 was created again; run the command again",
                topic.name
            )));
        }
        topic.ends[partition as usize] = end;
        if rest.batches.is_empty() {
            topic.expired_ends[partition as usize] = reported.expired_end;
        }
        if end >= rest.end {
            return Ok(true);
        }
        let stored = batches(&rest.batches).take_while(|(header, _)| header.base_offset + header.span() as i64 <= end);
        let stored_bytes = stored.map(|(_, batch)| batch.len()).sum();
        rest.batches.advance(stored_bytes);
        // Another writer, or a delayed request of an earlier run, may have divided the offsets differently.
        if Header::read(&rest.batches).is_some_and(|header| header.base_offset < end) {
            let mut out = Vec::new();
            self.copy(topic, partition, &rest.batches, end..rest.end, &mut out)?;
            rest.batches = out.into();
        }
        pending.insert(partition, rest);
        Ok(end > known)
    }
}

/// Chooses the batches for the next request to each leader. Leaves out the partitions that have none.
fn plan(
    topic: &MirrorTopic,
    pending: &BTreeMap<i32, Pending>,
) -> Result<SmallMap<Leader, Vec<PartitionCopies>>, Failure> {
    let mut requests = SmallMap::<&Leader, (Vec<PartitionCopies>, usize)>::new();
    for (&index, rest) in pending {
        let Some(Some(leader)) = topic.leaders.get(index as usize) else { continue };
        let (partitions, bytes) = requests.entry(leader).or_default();
        if partitions.len() == REQUEST_PARTITIONS {
            continue;
        }
        let before = *bytes;
        for (Header { base_offset, total_bytes, .. }, _) in batches(&rest.batches) {
            if *bytes > 0 && *bytes + total_bytes > REQUEST_BYTES.min(topic.batch_bytes_max) {
                break;
            }
            if total_bytes > topic.batch_bytes_max {
                return Err(Failure::Refused(format!(
                    "the batch at offset {base_offset} of partition {index} of `{}` is too large for the broker; \
                     start all nodes with --max-frame-bytes {total_bytes}",
                    topic.name
                )));
            }
            *bytes += total_bytes;
        }
        if *bytes > before || rest.batches.is_empty() {
            partitions.push(PartitionCopies { index, batches: rest.batches.slice(..*bytes - before) });
        }
    }
    Ok(requests.into_iter().map(|(leader, (partitions, _))| (leader.clone(), partitions)).collect_ordered())
}
