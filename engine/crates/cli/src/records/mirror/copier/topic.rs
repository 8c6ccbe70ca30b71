//! Checks and stores what one thread has fetched of one topic.
//!
//! A copy advances only past batches that the source has returned, or to the source's log start. An empty response
//! proves nothing: a broker also sends one when the response is full, or while it reads from tiered storage.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::FetchPartition;
use kafka_protocol::messages::fetch_response::PartitionData;
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::records::kafka::{batches, has_checksum};

use super::FETCH_BYTES;
use crate::failure::Failure;
use crate::kafka::{EARLIEST, LATEST, check};
use crate::records::destination::{Destination, MirrorTopic};
use crate::records::mirror::compare::{Depth, Span, Verdict, compare};
use crate::records::mirror::run::{Planned, Shared};
use crate::records::mirror::source::Source;
use crate::records::mirror::tombstones::{self, TimeLag};
use crate::records::mirror::topics::{self, Topic};
use crate::records::offsets::{self, Offsets};
use crate::records::reader::{Chunk, committed};
use crate::units::{now_ms, show_duration};

/// The positions of two fields in a batch. All message formats have their version in the same place.
const LEADER_EPOCH_AT: usize = 12;
const MAGIC_AT: usize = 16;

#[derive(Default)]
struct Partition {
    /// The last stable offset in the first response, at which a single pass ends.
    goal: Option<i64>,
    /// The end and the leader epoch of the last fetched batch.
    last_batch: Option<(i64, i32)>,
    time_lag: TimeLag,
}

pub(super) struct TopicCopy {
    planned: Arc<Planned>,
    leaders: Vec<i32>,
    mirror: MirrorTopic,
    partitions: BTreeMap<i32, Partition>,
}

impl TopicCopy {
    pub(super) fn open(
        planned: &Arc<Planned>,
        share: impl Iterator<Item = i32>,
        destination: &mut Destination,
    ) -> Result<Self, Failure> {
        let topic = &planned.topic;
        let mirror = planned.mirror.clone();
        let mut times = Offsets::new();
        if planned.settings.tombstone_retention().is_some() {
            let group = tombstones::group_of(&topic.name);
            times = offsets::fetch(destination.cluster(), &group)?.remove(&topic.name).unwrap_or_default();
        }
        let partition =
            |index| (index, Partition { time_lag: TimeLag::load(times.get(&index)), ..Partition::default() });
        let partitions = share.map(partition).collect_ordered();
        Ok(TopicCopy { planned: Arc::clone(planned), leaders: topic.leaders.clone(), mirror, partitions })
    }

    pub(super) fn follows(&self, planned: &Arc<Planned>) -> bool {
        Arc::ptr_eq(&self.planned, planned)
    }

    /// Takes over the leaders of `current`. Fails if it is another topic.
    pub(super) fn refresh(&mut self, current: &Topic) -> Result<(), Failure> {
        current.require_identity(&self.planned.topic.identity)?;
        self.leaders.iter_mut().zip(&current.leaders).for_each(|(leader, current)| *leader = *current);
        Ok(())
    }

    fn end(&self, partition: i32) -> i64 {
        self.mirror.ends()[partition as usize]
    }

    /// Returns a number that changes when a partition advances.
    pub(super) fn position(&self) -> i128 {
        self.partitions.keys().map(|&index| i128::from(self.end(index))).sum()
    }

    fn has_caught_up(&self, partition: i32) -> bool {
        self.partitions[&partition].goal.is_some_and(|goal| self.end(partition) >= goal)
    }

    /// Returns the next offset and the name of a partition that a single pass has yet to finish.
    pub(super) fn unfinished(&self) -> Option<String> {
        let index = self.partitions.keys().find(|&&index| !self.has_caught_up(index))?;
        Some(format!("offset {} of {}/{index}", self.end(*index), self.planned.topic.name))
    }

    /// Returns what to fetch, by leader.
    pub(super) fn requests(&self, with_epoch: bool, is_single_pass: bool) -> SmallMap<i32, Vec<FetchPartition>> {
        let mut requests = SmallMap::<i32, Vec<_>>::new();
        for (&index, partition) in
            self.partitions.iter().filter(|(index, _)| !(is_single_pass && self.has_caught_up(**index)))
        {
            let last_batch = partition.last_batch.filter(|(end, _)| with_epoch && *end == self.end(index));
            let request = FetchPartition::default()
                .with_partition(index)
                .with_fetch_offset(self.end(index))
                .with_last_fetched_epoch(last_batch.map_or(-1, |(_, epoch)| epoch))
                .with_partition_max_bytes(FETCH_BYTES);
            requests.entry(self.leaders[index as usize]).or_default().push(request);
        }
        requests
    }

    /// Returns true if storing a response would append records to the copy, or trim it.
    pub(super) fn is_changed_by(&self, fetched: &[PartitionData]) -> bool {
        fetched.iter().any(|data| {
            let start = self.mirror.starts().get(data.partition_index as usize);
            data.records.as_ref().is_some_and(|records| !records.is_empty())
                || start.is_some_and(|start| data.log_start_offset > *start)
        })
    }

    /// Stores the response to a fetch that was sent at `sent_ms`. An error code of one partition is returned after the
    /// others have been stored.
    pub(super) fn store(
        &mut self,
        mut fetched: Vec<PartitionData>,
        sent_ms: i64,
        source: &mut Source,
        destination: &mut Destination,
        shared: &Shared,
    ) -> Result<(), Failure> {
        let mut chunks = Vec::new();
        let mut starts = BTreeMap::new();
        let mut last_stable = Vec::new();
        let mut out_of_range = Vec::new();
        let mut unconfirmed = BTreeMap::new();
        let mut result = Ok(());
        fetched.retain(|data| self.partitions.contains_key(&data.partition_index));
        for data in fetched {
            let index = data.partition_index;
            let end = self.end(index);
            if data.error_code != 0 && data.error_code != ResponseError::OffsetOutOfRange.code() {
                let message = format!("failed to read offset {end} of {}/{index}", self.planned.topic.name);
                result = check(data.error_code, Some(&message)).map_err(Failure::Source);
            } else if data.diverging_epoch.end_offset >= 0 {
                self.confirm_identity(source)?;
                return Err(self.planned.topic.truncated(index, data.diverging_epoch.end_offset, end));
            } else if data.error_code != 0 || data.high_watermark < end {
                out_of_range.push(index);
            } else {
                if self.needs_comparison(&data) {
                    unconfirmed.insert(index, data.log_start_offset.max(0)..end);
                }
                starts.insert(index, data.log_start_offset.max(0));
                last_stable.push((index, data.last_stable_offset));
                chunks.extend(self.chunk(data, sent_ms, shared)?);
            }
        }

        self.compare_tails(&unconfirmed, source, destination, shared)?;
        // The times go first. Otherwise a kill could leave a new copy with records, but of an unknown age.
        self.save_times(destination)?;
        destination.append(&mut self.mirror, &chunks)?;
        shared.count(&chunks);

        if !out_of_range.is_empty() {
            starts.extend(self.log_starts(&out_of_range, source, shared)?);
        }
        destination.trim(&mut self.mirror, &starts)?;

        for (index, offset) in last_stable {
            self.partitions.entry(index).or_default().goal.get_or_insert(offset);
            self.planned.set_lag(index, offset - self.end(index));
        }
        result
    }

    /// Returns true if a response is the first one or has records, and its request had no leader epoch by which the
    /// source could tell whether it still has the copy's last batch.
    fn needs_comparison(&self, data: &PartitionData) -> bool {
        let partition = &self.partitions[&data.partition_index];
        let has_epoch = partition.last_batch.is_some_and(|(end, _)| end == self.end(data.partition_index));
        !has_epoch && (partition.goal.is_none() || data.records.as_ref().is_some_and(|records| !records.is_empty()))
    }

    /// Fails if the last records that were copied of these partitions are no longer the source's. Each partition comes
    /// with the offsets from the source's log start to the end of the copy.
    fn compare_tails(
        &self,
        partitions: &BTreeMap<i32, Range<i64>>,
        source: &mut Source,
        destination: &mut Destination,
        shared: &Shared,
    ) -> Result<(), Failure> {
        let topic = &self.planned.topic;
        let span = |(&index, offsets): (&i32, &Range<i64>)| {
            let copied = self.mirror.starts()[index as usize]..offsets.end;
            let span = Span::new(&topic.name, index, offsets.clone(), copied, Depth::Tail);
            span.with_compaction(self.planned.settings.is_compacted())
        };
        let spans: Vec<Span> = partitions.iter().map(span).collect();
        for (&index, compared) in
            partitions.keys().zip(compare(source, destination.cluster(), &spans, shared.timeout, None)?)
        {
            match compared.into_verdict() {
                Verdict::Equal => {}
                Verdict::CannotTell(doubt) if doubt.is_temporary() => return Err(Failure::Kafka(doubt.into())),
                // Stopping would not make it clearer, and the promotion compares the last records again.
                Verdict::CannotTell(doubt) => shared.output.note(&format!(
                    "cannot tell whether the copy of {}/{index} is still equal: {doubt}; check it with `mirror verify`",
                    topic.name
                )),
                Verdict::Different { how, .. } => {
                    self.confirm_identity(source)?;
                    return Err(topic.diverged(index, &how));
                }
            }
        }
        Ok(())
    }

    /// Returns the committed batches of a response, still compressed, and the offsets that it accounts for.
    fn chunk(&mut self, data: PartitionData, sent_ms: i64, shared: &Shared) -> Result<Option<Chunk>, Failure> {
        let index = data.partition_index;
        let start = self.end(index);
        let name = &self.planned.topic.name;
        let partition = self.partitions.entry(index).or_default();
        partition.time_lag.observe(sent_ms, start, data.log_start_offset, data.last_stable_offset);

        let unreadable = |offset: i64, problem: &str| {
            Failure::Refused(format!(
                "the source's batch at offset {offset} of {name}/{index} {problem}; delete it there with \
                 kafka-delete-records.sh, or leave the topic out with --exclude"
            ))
        };
        let records = data.records.unwrap_or_default();
        let is_old = |batch: &[u8]| batch.get(MAGIC_AT).is_some_and(|&magic| magic < 2);
        if is_old(&records) {
            return Err(unreadable(start, "has a message format from before Kafka 0.11"));
        }

        let mut end = start;
        let mut bytes = 0;
        let mut is_compacted = false;
        for (header, batch) in batches(&records).take_while(|(_, batch)| !is_old(batch)) {
            if !has_checksum(batch) {
                return Err(unreadable(header.base_offset, "has a checksum mismatch"));
            }
            is_compacted |=
                header.base_offset > end || (!header.is_control() && header.visible_count() < header.span());
            end = end.max(header.base_offset.saturating_add(header.span() as i64));
            bytes += batch.len();
            partition.last_batch =
                batch[LEADER_EPOCH_AT..].first_chunk().map(|epoch| (end, i32::from_be_bytes(*epoch)));
        }

        if let Some(retention) = self.planned.settings.tombstone_retention()
            && is_compacted
            && !shared.allows_missed_deletes
            && partition.time_lag.exceeds(retention, now_ms())
        {
            return Err(Failure::Refused(format!(
                "the copy of {name}/{index} is further behind than the topic's delete.retention.ms ({}), and the source \
                 has compacted the missing records, so the copy may keep deleted keys; raise that setting, delete the \
                 copy and mirror it again, or use `mirror run --allow-missed-deletes`",
                show_duration(retention)
            )));
        }

        let batches = committed(records.slice(..bytes), data.aborted_transactions.unwrap_or_default());
        Ok((end > start).then_some(Chunk { partition: index, offsets: start..end, batches }))
    }

    fn save_times(&mut self, destination: &mut Destination) -> Result<(), Failure> {
        let Some(retention) = self.planned.settings.tombstone_retention() else { return Ok(()) };
        let unsaved =
            |(&index, it): (&i32, &Partition)| Some((index, it.time_lag.unsaved(self.end(index), retention)?));
        let times: Offsets = self.partitions.iter().filter_map(unsaved).collect_ordered();
        let name = &self.planned.topic.name;
        offsets::commit(destination.cluster(), &tombstones::group_of(name), name, &times)?;
        times.keys().for_each(|&index| self.partitions.entry(index).or_default().time_lag.mark_saved());
        Ok(())
    }

    /// Returns the log starts of partitions whose copies end outside the source's log. Fails if one ends above it.
    fn log_starts(
        &mut self,
        partitions: &[i32],
        source: &mut Source,
        shared: &Shared,
    ) -> Result<BTreeMap<i32, i64>, Failure> {
        let topic = &self.planned.topic;
        let starts = source.query(|cluster| cluster.offsets(&topic.name, partitions, EARLIEST))?;
        // A new leader's fetch responses can have an old high watermark, but `ListOffsets` waits for it (KIP-207).
        let ends = source.query(|cluster| cluster.offsets(&topic.name, partitions, LATEST))?;
        self.confirm_identity(source)?;
        for ((&index, &start), high_watermark) in partitions.iter().zip(&starts).zip(ends) {
            let end = self.end(index);
            topic.require_end(index, high_watermark, end)?;
            if (1..start).contains(&end) {
                let name = &topic.name;
                shared.output.note(&format!(
                    "the source deleted offsets {end} to {} of {name}/{index} before they were copied",
                    start - 1
                ));
            }
            // Kafka also answers "out of range" to an epoch that it no longer knows.
            self.partitions.entry(index).or_default().last_batch = None;
        }
        Ok(partitions.iter().copied().zip(starts).collect_ordered())
    }

    fn confirm_identity(&self, source: &mut Source) -> Result<(), Failure> {
        let topic = &self.planned.topic;
        let current = topics::from_metadata(&source.query(|cluster| cluster.metadata(Some(&[&topic.name])))?)?;
        current.values().try_for_each(|current| current.require_identity(&topic.identity))
    }
}
