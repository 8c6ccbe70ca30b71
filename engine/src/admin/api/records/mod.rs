//! The message browser: reads a page of records from several partitions and merges them by timestamp.
//!
//! A page takes consecutive records from each partition, and returns the positions at both of its ends. Paging
//! therefore neither skips nor repeats a record, whatever the timestamps are.

mod decoding;
mod read;
mod search;

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use walrus_broker::Broker;
use walrus_broker::status::LOCKED_PARTITIONS_MAX;
use walrus_broker::status::snapshot::Snapshot;
use walrus_common::collections::SortCold;
use walrus_common::records::kafka::ClipLimits;
use walrus_common::types::Offset;
use walrus_context::access::Session;
use walrus_context::budget::turns;
use walrus_context::budget::turns::Queue;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{Loss, Phase};
use walrus_partitions::partition::Partition;

use self::decoding::Decoding;
use self::read::{Message, Viewer};
use super::{Api, PAGE_ROWS};
use crate::admin::routes::{BROWSED_PARTITIONS_MAX, Failure, Positions, Start};

/// Maximum number of partitions that are read at once, by all viewers together.
pub(super) const READS_MAX: usize = 4;
/// Timeout for a request. The page then lacks the partitions that have not been read, and says so.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The stored bytes that a page aims to read. With large records it therefore has fewer rows.
const PAGE_BYTES: u64 = 16 << 20;
/// The same for one poll of a live tail.
const TAIL_BYTES: u64 = 1 << 20;
/// Maximum number of partitions that one poll of a live tail reads. The others have their turn later.
const TAIL_PARTITIONS_MAX: usize = 16;
const NO_LEADER: &str = "its leader is unreachable, so the newest records may be missing";
const PREVIEW: ClipLimits = ClipLimits { value_bytes: 256, field_bytes: 128, headers: 0 };
const DETAIL: ClipLimits = ClipLimits { value_bytes: 1 << 20, field_bytes: 4 << 10, headers: 100 };

/// One partition's part of a page.
struct Source {
    index: u32,
    partition: Arc<Partition>,
    /// From the log start offset to the high watermark.
    stored: Range<Offset>,
    gaps: Vec<Loss>,
    /// False if the leader is unreachable, so that `stored` may end too early.
    has_leader: bool,
    /// Average stored size of a recent record.
    record_bytes: u64,
    /// The position from which the page extends, forward or backward.
    from: Offset,
    /// The other end of what was read.
    to: Offset,
    /// The records that are not on the page yet, starting with the one next to `from`.
    messages: VecDeque<Message>,
    error: Option<BrokerError>,
}

/// How a page is read from each of its partitions.
#[derive(Clone, Copy)]
struct Plan {
    is_backward: bool,
    /// If set, the page starts at the first record at or after this time.
    time_ms: Option<u64>,
    records_max: u64,
    bytes: u64,
    limits: ClipLimits,
}

impl Api {
    pub(in crate::admin) async fn records(
        &self,
        session: &Session,
        topic: &str,
        partitions: Option<RangeInclusive<u32>>,
        start: &Start,
    ) -> Result<Value, Failure> {
        let snapshot = self.snapshot().await;
        let range = self.partition_range(topic, partitions)?;
        let positions = match start {
            Start::Before(positions) | Start::After(positions) | Start::Tail(positions) => positions.clone(),
            Start::Offset(offset) => self.select(&snapshot, topic, range.clone(), *offset),
            Start::Newest | Start::Time(_) => self.select(&snapshot, topic, range.clone(), Offset(u64::MAX)),
        };

        let is_tail = matches!(start, Start::Tail(_));
        let source = |&(index, from): &(u32, Offset)| {
            let mut source = self.source(&snapshot, topic, index, from)?;
            // During a rollover or a failover, no leader reports the partition's end, and this node may know only an
            // earlier one. Do not move a live tail back to that end, because it would show records again.
            if is_tail && snapshot.replicas.ends.report(source.partition.id).is_none() {
                source.from = source.from.max(from);
            }
            Some(source)
        };
        let mut sources: Vec<Source> = positions.iter().filter_map(source).collect();

        let mut page = if is_tail {
            self.tail(session, &mut sources).await
        } else {
            self.page(session, &mut sources, start).await
        };

        let error = |source: &Source| match &source.error {
            Some(error) => Some(json!([source.index, *error.text])),
            None if source.has_leader => None,
            None => Some(json!([source.index, NO_LEADER])),
        };
        page["errors"] = sources.iter().filter_map(error).collect();
        page["partitions_read"] = sources.len().into();
        page["partitions_total"] = range.len().into();
        Ok(page)
    }

    pub(in crate::admin) async fn record(
        &self,
        session: &Session,
        topic: &str,
        index: u32,
        offset: Offset,
    ) -> Result<Value, Failure> {
        let mut sources: Vec<Source> = self.source(&*self.snapshot().await, topic, index, offset).into_iter().collect();
        let plan = Plan { is_backward: false, time_ms: None, records_max: 1, bytes: PAGE_BYTES, limits: DETAIL };
        self.read_all(session, &mut sources, plan).await;
        if let Some(error) = sources.first().and_then(|source| source.error.as_ref()) {
            return Err(Failure(StatusCode::SERVICE_UNAVAILABLE, error.text.to_string()));
        }
        let message = sources.first().and_then(|source| source.messages.front()).filter(|found| found.offset == offset);
        let text = format!("partition {index} has no record at offset {offset}; it may have been deleted or compacted");
        message.map(|message| message.describe(index)).ok_or_else(|| Failure::not_found(text))
    }

    /// Returns the part of `partitions` that exists, or all partitions of the topic.
    fn partition_range(&self, topic: &str, partitions: Option<RangeInclusive<u32>>) -> Result<Range<u32>, Failure> {
        let count = self.config_of(topic)?.partitions;
        let range = partitions.map_or(0..count, |range| *range.start()..count.min(range.end().saturating_add(1)));
        if range.is_empty() {
            return Err(Failure::not_found(format!("the topic's last partition is {}", count - 1)));
        }
        Ok(range)
    }

    /// Chooses the partitions to browse. If there are too many, those that have records come first.
    fn select(&self, snapshot: &Snapshot, topic: &str, range: Range<u32>, from: Offset) -> Positions {
        let indices: Vec<u32> = range.collect();
        let mut ranked: Vec<(bool, u32)> = Vec::new();
        for chunk in indices.chunks(LOCKED_PARTITIONS_MAX) {
            self.broker.context.metadata.view(|state| {
                let found = chunk.iter().filter_map(|index| state.partition(topic, *index));
                ranked.extend(found.map(|info| (snapshot.high_watermark(info) <= info.first_offset(), info.index)));
            });
        }
        ranked.sort_cold();
        ranked.into_iter().take(BROWSED_PARTITIONS_MAX).map(|(_, index)| (index, from)).collect()
    }

    fn source(&self, snapshot: &Snapshot, topic: &str, index: u32, from: Offset) -> Option<Source> {
        let log = &self.broker.log;
        let (id, stored, gaps, record_bytes, has_leader) = log.context().metadata.view(|state| {
            let info = state.partition(topic, index)?;
            let average = match info.segments.iter().nth_back(1).map(|segment| &segment.phase) {
                Some(Phase::Sealed { count, bytes, .. }) => bytes / count.max(&1),
                // Without a sealed segment on disk, estimate the size from the evicted records. Otherwise a page of
                // large evicted records would be planned as if they had one byte each.
                _ => info.evicted().map_or(0, |all| all.bytes / info.stored_offsets(all.start, all.end).max(1)),
            };
            // The snapshot may be seconds old, and a local replica then knows of newer records.
            let local = log.partitions().by_id(info.id)?.offsets().high_watermark;
            let stored = info.first_offset()..snapshot.high_watermark(info).max(local).max(info.first_offset());
            let record_bytes = snapshot.record_bytes(info).max(average).max(1);
            Some((info.id, stored, info.lost.clone(), record_bytes, snapshot.is_reachable(info.last().leader)))
        })?;

        let partition = log.partitions().by_id(id)?;
        let from = from.clamp(stored.start, stored.end);
        Some(Source {
            index,
            partition,
            stored,
            gaps,
            has_leader,
            record_bytes,
            from,
            to: from,
            messages: VecDeque::new(),
            error: None,
        })
    }

    async fn page(&self, session: &Session, sources: &mut Vec<Source>, start: &Start) -> Value {
        let is_backward = matches!(start, Start::Newest | Start::Before(_));
        let time_ms = if let Start::Time(ms) = start { Some(*ms) } else { None };
        let bytes = PAGE_BYTES / sources.iter().filter(|source| !source.stored.is_empty()).count().max(1) as u64;
        self.read_all(
            session,
            sources,
            Plan { is_backward, time_ms, records_max: PAGE_ROWS as u64, bytes, limits: PREVIEW },
        )
        .await;
        let rows = merge(sources, is_backward);
        let ends = |source: &Source| match source.messages.front() {
            None => (source.from.min(source.to), source.from.max(source.to)),
            Some(next) if is_backward => (next.offset + 1, source.from),
            Some(next) => (source.from, next.offset),
        };
        json!({
            "rows": rows,
            "before": positions(sources, |source| ends(source).0),
            "after": positions(sources, |source| ends(source).1),
            "has_older": sources.iter().any(|source| ends(source).0 > source.stored.start),
            "has_newer": sources.iter().any(|source| ends(source).1 < source.stored.end),
        })
    }

    /// Returns the newest records after the sources' positions, and how many were left out before them.
    async fn tail(&self, session: &Session, sources: &mut Vec<Source>) -> Value {
        sources.sort_cold_by_key(|source| Reverse(source.stored.end.since(source.from)));
        let active = sources.iter().take(TAIL_PARTITIONS_MAX).filter(|source| source.from < source.stored.end).count();
        let waiting = sources.split_off(active);
        for source in sources.iter_mut() {
            source.stored.start = source.from;
            source.from = source.stored.end;
            source.to = source.stored.end;
        }

        let records_max = PAGE_ROWS as u64;
        let bytes = TAIL_BYTES / active.max(1) as u64;
        self.read_all(session, sources, Plan { is_backward: true, time_ms: None, records_max, bytes, limits: PREVIEW })
            .await;
        let rows = merge(sources, true);

        // Count the records that were left out: the offsets before the range that was read, without gaps, plus the
        // messages that did not fit on the page. Within that range, count messages rather than offsets, which would
        // include transaction markers.
        let left_out = |Source { stored, to, gaps, messages, .. }: &Source| {
            let lost = gaps.iter().map(|gap| gap.next.min(*to).since(gap.from.max(stored.start)));
            to.since(stored.start).saturating_sub(lost.sum()) + messages.len() as u64
        };
        let skipped: u64 = sources.iter().map(left_out).sum();
        sources.extend(waiting);
        json!({ "rows": rows, "skipped": skipped, "after": positions(sources, |source| source.from) })
    }

    async fn read_all(&self, session: &Session, sources: &mut Vec<Source>, plan: Plan) {
        let _turn = turns::take(Queue::Pages).await;
        let deadline = Instant::now() + TIMEOUT;
        let mut reads = JoinSet::new();
        let decoding = Decoding::new(self.registry.clone(), session);
        for mut source in sources.drain(..) {
            let decoding = decoding.clone();
            let broker = Arc::clone(&self.broker);
            let permits = Arc::clone(&self.reads);
            reads.spawn(async move {
                let read = async {
                    let _permit = permits.acquire().await;
                    source.read(&broker, plan, Viewer::for_page(decoding, plan.limits)).await
                };
                source.error = timeout_at(deadline, read).await.unwrap_or_else(|_| Err(timed_out())).err();
                source
            });
        }
        *sources = reads.join_all().await;
        sources.sort_cold_by_key(|source| source.index);
    }
}

impl Source {
    async fn read(&mut self, broker: &Arc<Broker>, plan: Plan, mut viewer: Viewer) -> Result<(), BrokerError> {
        if let Some(time_ms) = plan.time_ms {
            let found = broker.first_since(&self.partition, time_ms, self.stored.end).await?;
            self.from = found.unwrap_or(self.stored.end);
        }
        self.to = self.from;
        let count = (plan.bytes / self.record_bytes).clamp(1, plan.records_max);
        if plan.is_backward {
            self.read_backward(broker, count, &mut viewer).await?;
        } else {
            let range = self.from..self.stored.end;
            let (messages, next) = read::read(broker, &self.partition, range, count, &mut viewer).await?;
            self.messages = messages.into();
            self.to = next;
        }
        Ok(())
    }

    /// Reads the `count` records before `to`, or up to twice as many. Compaction may have removed any number of
    /// offsets, so the range of a read grows until it holds too many records, and then shrinks.
    async fn read_backward(
        &mut self,
        broker: &Arc<Broker>,
        count: u64,
        viewer: &mut Viewer,
    ) -> Result<(), BrokerError> {
        let mut width = count;
        let mut may_grow = true;
        while (self.messages.len() as u64) < count && self.to > self.stored.start {
            let start = step_back(self.to, width, &self.gaps).max(self.stored.start);
            let (messages, next) = read::read(broker, &self.partition, start..self.to, count, viewer).await?;
            if width > count && messages.len() as u64 == count && next < self.to {
                width = count.max(width / 2);
                may_grow = false;
                continue;
            }
            self.messages.extend(messages.into_iter().rev());
            self.to = start;
            if may_grow {
                width = width.saturating_mul(2);
            }
        }
        Ok(())
    }
}

fn timed_out() -> BrokerError {
    BrokerError::new(ErrorKind::Timeout, "the read timed out; try again")
}

/// Returns the offset that is `count` records before `end`, not counting the offsets in `gaps`.
fn step_back(mut end: Offset, mut count: u64, gaps: &[Loss]) -> Offset {
    for gap in gaps.iter().rev() {
        let between = end.since(gap.next);
        if gap.from < end && between < count {
            end = gap.from;
            count -= between;
        }
    }
    Offset(end.0.saturating_sub(count))
}

/// Takes one page of records from the sources, newest first if `is_backward` and otherwise oldest first.
fn merge(sources: &mut [Source], is_backward: bool) -> Vec<Value> {
    let next = || {
        let time = |source: &&mut Source| source.messages.front().map(Message::time_ms);
        let left = sources.iter_mut().filter(|source| !source.messages.is_empty());
        let source = if is_backward { left.max_by_key(time) } else { left.min_by_key(time) }?;
        Some(source.messages.pop_front()?.describe(source.index))
    };
    std::iter::from_fn(next).take(PAGE_ROWS).collect()
}

fn positions(sources: &[Source], offset: impl Fn(&Source) -> Offset) -> String {
    sources.iter().map(|source| format!("{}:{}", source.index, offset(source))).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stepping_back_skips_the_offsets_of_lost_records() {
        let gap = |from, next| Loss { from: Offset(from), next: Offset(next), exact: false };
        let far = 1 << 60;
        let gaps = [gap(10, 20), gap(22, far)];
        let back = |end, count| step_back(Offset(end), count, &gaps).0;
        assert_eq!([back(far + 3, 3), back(far + 3, 4), back(far + 3, 6), back(far, 99)], [far, 21, 9, 0]);
        assert_eq!([back(15, 1), back(10, 1)], [9, 9]);
    }
}
