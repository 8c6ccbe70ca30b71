//! Delivers the records of `GET` again whose replies a client may not have read.
//!
//! A cursor advances as soon as it hands out a record, so that its readers never wait for each other. Each connection
//! remembers its latest records instead, and [gives them back](Broker::redeliver) unless it ends in an orderly way. That
//! goes for a connection between nodes too, which covers a forwarded `GET` that has timed out or was abandoned.
//!
//! *Invariant:* a connection forgets a record only once its client has shown that it has read the reply. A client that
//! waits for each reply shows that with its next request. The requests of one that pipelines show nothing about the
//! latest replies, so its connection remembers more of them than it was ever seen to have outstanding.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::collections::SortCold;
use walrus_common::level::Level;
use walrus_common::types::{Offset, PartitionId, SeekTo, partition_name, split_partition};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_partitions::cursors::get::CursorError;
use walrus_partitions::cursors::redeliver::redeliver;
use walrus_partitions::partition::Partition;

use super::forward::messages::BrokerRequest;
use super::{Broker, BrokerResponse, Origin, RequestOptions};

/// The records that a connection remembers before it is seen to pipeline. Its first requests may have been answered so
/// quickly that they did not seem to be pipelined.
const UNPIPELINED_RECORDS: u64 = 16;
/// The records that a pipelining connection remembers in addition to its longest burst.
const SPARE_RECORDS: u64 = 1000;
/// Maximum length of a burst that counts.
const BURST_MAX: u64 = 1_000_000;
/// Maximum memory of one connection's runs.
const BYTES_MAX: usize = 256 << 10;
/// Delay before another attempt to give records back.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Consecutive records of one cursor.
struct Run {
    partition_id: PartitionId,
    group: Arc<str>,
    offsets: Range<Offset>,
}

impl Run {
    fn bytes(&self) -> usize {
        size_of::<Run>() + self.group.len()
    }
}

/// The latest records that `GET` has returned on one connection.
#[derive(Default)]
pub struct Deliveries {
    /// Oldest first.
    runs: VecDeque<Run>,
    records: u64,
    bytes: usize,
    /// The records since the connection last had nothing to do, and the maximum of that number.
    burst: u64,
    longest_burst: u64,
    is_pipelined: bool,
    /// True if no request has followed the latest record.
    is_last_reply: bool,
}

impl Deliveries {
    /// Remembers a record. Call it without awaiting anything after the cursor has moved.
    pub fn add(&mut self, partition_id: PartitionId, group: &str, offset: Offset) {
        match self.runs.back_mut().filter(|last| &*last.group == group) {
            Some(last) if last.partition_id == partition_id && last.offsets.end == offset => last.offsets.end += 1,
            last => {
                let group = last.map_or_else(|| group.into(), |last| Arc::clone(&last.group));
                let run = Run { partition_id, group, offsets: offset..offset + 1 };
                self.bytes += run.bytes();
                self.runs.push_back(run);
            }
        }
        self.records += 1;
        self.is_last_reply = true;
        self.burst += 1;
        self.longest_burst = self.longest_burst.max(self.burst).min(BURST_MAX);

        let records_max = if self.is_pipelined { self.longest_burst + SPARE_RECORDS } else { UNPIPELINED_RECORDS };
        while self.records > records_max || self.bytes > BYTES_MAX {
            self.forget_oldest();
        }
    }

    /// Remembers the record of a response to `GET <topic> <group>`, if it has one.
    pub fn add_response(&mut self, broker: &Broker, topic: &str, group: &str, response: &BrokerResponse) {
        if let BrokerResponse::Record { partition, offset, .. } = *response
            && let Some(partition) = broker.log.partitions().get(&partition_name(split_partition(topic).0, partition))
        {
            self.add(partition.id, group, offset);
        }
    }

    fn forget_oldest(&mut self) {
        let oldest = self.runs.front_mut().expect("a limit is exceeded");
        oldest.offsets.start += 1;
        self.records -= 1;
        if oldest.offsets.is_empty() {
            self.bytes -= oldest.bytes();
            self.runs.pop_front();
        }
    }

    /// Notes a new request. `has_unsent_replies` means that the client cannot have waited for the earlier ones.
    #[inline]
    pub fn note_request(&mut self, has_unsent_replies: bool) {
        self.is_pipelined |= self.is_last_reply && has_unsent_replies;
        self.is_last_reply = false;
    }

    /// Notes that a `GET` and another request were outstanding at the same time.
    pub fn note_pipelining(&mut self) {
        self.is_pipelined = true;
    }

    /// Notes that the connection has neither requests nor replies to process.
    pub fn note_idle(&mut self) {
        self.burst = 0;
    }

    /// Returns true if the client has not shown that it has read all records.
    pub fn may_be_unread(&self) -> bool {
        self.records > 0 && (self.is_pipelined || self.is_last_reply)
    }

    /// Returns the records that may be unread, ordered by cursor and offset.
    fn into_unread(mut self) -> Vec<Run> {
        let unread = if self.is_pipelined { self.records } else { self.is_last_reply.into() };
        while self.records > unread {
            self.forget_oldest();
        }
        let mut runs = Vec::from(self.runs);
        runs.sort_cold_by_key(|run| (run.partition_id, Arc::clone(&run.group), run.offsets.start));
        runs
    }
}

impl Broker {
    /// Gives the records that a broken connection may not have delivered back to their cursors. It keeps trying through
    /// a failover, until this node stops.
    pub async fn redeliver(self: &Arc<Self>, deliveries: Deliveries) {
        let runs = deliveries.into_unread();
        let mut left: Vec<&[Run]> =
            runs.chunk_by(|a, b| a.partition_id == b.partition_id && a.group == b.group).collect();
        while !left.is_empty() {
            // Work in rounds, so that a partition without a leader does not hold up the others for good.
            for runs in std::mem::take(&mut left) {
                let Some(partition) = self.log.partitions().by_id(runs[0].partition_id) else { continue };
                let group = &*runs[0].group;
                let offsets: Vec<_> = runs.iter().map(|run| run.offsets.clone()).collect();
                match self.give_back(&partition, group, &offsets).await {
                    Ok(()) => {}
                    Err(error) if error.kind == ErrorKind::UnknownTopic => {}
                    Err(error) if self.context.shutdown.is_stopping() => tracing::error!(
                        partition = %partition.name, group, first_offset = %offsets[0].start, %error,
                        "failed to give back the unread records of a GET; SEEK to their first offset delivers them"
                    ),
                    Err(_) => left.push(runs),
                }
            }
            if !left.is_empty() {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn give_back(
        self: &Arc<Self>,
        partition: &Partition,
        group: &str,
        offsets: &[Range<Offset>],
    ) -> Result<(), BrokerError> {
        self.admit_mutations(1).await;
        let options =
            RequestOptions { origin: Origin::Client, reply_bytes_max: 0, leader_deadline: None, zero_copy: false };
        if self.context.metadata.level() < Level::REDELIVERY && !partition.is_led_here() {
            return self.seek_back(partition, group, offsets[0].start, options).await;
        }

        let pairs: Vec<_> = offsets.iter().map(|range| (range.start, range.end)).collect();
        // Serializing numbers cannot fail.
        let offsets = &serde_json::to_string(&pairs).unwrap_or_default();
        let request = BrokerRequest::Redeliver { topic: &partition.name, partition_id: partition.id, group, offsets };
        self.handle_on_leader(&request, &partition.name, options).await.map(drop)
    }

    /// Moves a cursor back to `offset`, for a leader that may not know [`BrokerRequest::Redeliver`]. That repeats all
    /// later records too.
    async fn seek_back(
        self: &Arc<Self>,
        partition: &Partition,
        group: &str,
        offset: Offset,
        options: RequestOptions,
    ) -> Result<(), BrokerError> {
        // The cursor must not move forward, so wait until its committed position is past the record. If that does not
        // happen, the cursor has already gone back.
        let deadline = self.default_deadline();
        loop {
            let seeking = self.seeking_back.lock().await;
            let state = self.state_from_leader(&partition.name).await?;
            let offset = offset.max(state.first_offset);
            if state.partition_id == partition.id && state.cursors.get(group).is_some_and(|at| *at > offset) {
                let seek = BrokerRequest::Seek { topic: &partition.name, group, to: SeekTo::Offset(offset.0) };
                return self.handle_on_leader(&seek, &partition.name, options).await.map(drop);
            }
            drop(seeking);

            if Instant::now() >= deadline {
                return Ok(());
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Handles [`BrokerRequest::Redeliver`] on the partition's leader.
    pub(crate) async fn redeliver_here(
        &self,
        partition: &Arc<Partition>,
        group: &str,
        offsets: &str,
    ) -> Result<(), CursorError> {
        let pairs: Vec<(Offset, Offset)> = serde_json::from_str(offsets)
            .map_err(|error| BrokerError::new(ErrorKind::BadRequest, error.to_string()))?;
        let unread: Vec<_> = pairs.into_iter().map(|(start, end)| start..end).collect();
        redeliver(&self.cursors, partition, group, &unread).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(deliveries: &mut Deliveries, offsets: impl Iterator<Item = u64>) {
        for offset in offsets {
            deliveries.note_request(false);
            deliveries.add(PartitionId(1), "g", Offset(offset));
        }
    }

    fn unread(deliveries: Deliveries) -> Vec<(u64, u64)> {
        deliveries.into_unread().iter().map(|run| (run.offsets.start.0, run.offsets.end.0)).collect()
    }

    #[test]
    fn without_pipelining_only_the_last_reply_can_be_unread() {
        let mut deliveries = Deliveries::default();
        add(&mut deliveries, 0..100);
        deliveries.note_request(false);
        assert!(!deliveries.may_be_unread());
        add(&mut deliveries, 100..101);
        assert_eq!(unread(deliveries), [(100, 101)]);
    }

    #[test]
    fn a_pipelining_connection_remembers_more_than_its_longest_burst() {
        let mut deliveries = Deliveries::default();
        deliveries.note_pipelining();
        add(&mut deliveries, 0..5000);
        for offset in 5000..20_000 {
            deliveries.note_idle();
            add(&mut deliveries, offset..=offset);
        }
        assert_eq!(unread(deliveries), [(14_000, 20_000)]);
    }

    #[test]
    fn scattered_records_take_bounded_memory() {
        let mut deliveries = Deliveries::default();
        deliveries.note_pipelining();
        add(&mut deliveries, (0..100_000).step_by(2));
        assert!((5000..BYTES_MAX / size_of::<Run>()).contains(&deliveries.runs.len()));
    }
}
