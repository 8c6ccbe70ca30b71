//! Rebuilds the state of idempotent producers from the log, so that a new leader can deduplicate retries. A segment's
//! [summary](walrus_store::Summary) lists the batches that matter, so records are read only where it is missing.
//! Followers replay sealed segments in advance, because there may be many.
//!
//! A segment whose replicas are all down is skipped if the metadata lists its producers. Only those then wait for it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use walrus_bucket::SegmentObject;
use walrus_common::collections::SortCold;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::clock::now_ms;
use walrus_common::records::kafka;
use walrus_common::records::kafka::ProducerSequence;
use walrus_common::types::{Offset, SegmentUid};
use walrus_context::error::BrokerError;
use walrus_metadata::state::timeline::Timeline;
use walrus_metadata::state::{PartitionsVersion, Phase, ProducerFilter};
use walrus_store::Segment;

use crate::partition::producer_state::{Producers, RETRY_WINDOW};
use crate::partition::{Partition, Route, SegmentEntry};
use crate::read::peer::{Needs, summary_anywhere};
use crate::read::{ReadRequest, bucket};
use crate::{Log, rollover};

/// [`RETRY_WINDOW`] in milliseconds.
const RETRY_WINDOW_MS: u64 = RETRY_WINDOW.as_secs() * 1000;
/// How far back a [search](crate::producer_search) goes. Kafka remembers a producer for as long.
const SEARCH_WINDOW_MS: u64 = 24 * 3_600_000;
/// Number of bytes per read.
const READ_BYTES: usize = 1 << 20;
/// Timeout for a rollover, or the batches in the producer state, to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Loads the producer state up to the open segment. Returns at once if it is already loaded.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) async fn load(log: &Arc<Log>, partition: &Arc<Partition>) -> Result<(), BrokerError> {
    // Concurrent callers wait here and then find the state loaded.
    let _loading = partition.loading_producers.lock().await;
    let (route, open) = {
        let chain = partition.chain();
        (chain.route(), chain.opened())
    };
    // Only the leader can load a complete state. On other nodes, the caller's retry is redirected.
    if route != Route::Here || partition.producers().follow(open) {
        return Ok(());
    }
    match read_sealed(log, partition, open.base_offset).await {
        // Leadership changed during the replay. The caller retries and finds the current leader.
        Err(_) if partition.route() != Route::Here || partition.chain().opened().number != open.number => {
            return Ok(());
        }
        read => read?,
    }
    let mut producers = partition.producers();
    if injected_bugs::is_on(Bug::ProducersForgotten) {
        *producers = Producers::default();
    }
    tracing::debug!(
        partition = %partition.name, segment = open.number, producers = producers.count(),
        "loaded producer state"
    );
    producers.finish_reading(open.number);
    Ok(())
}

/// Adds the segments that [`load`] has skipped, if any. Fails while the first of them is still unavailable.
pub(crate) async fn complete(log: &Arc<Log>, partition: &Arc<Partition>) -> Result<(), BrokerError> {
    // Take the segment first. The table's offset may otherwise predate a rollover, and cause a needless second one.
    let open = partition.led_segment();
    let Some(offset) = partition.producers().first_unread() else { return Ok(()) };
    if offset >= partition.offsets().log_start_offset {
        log.read(partition, ReadRequest::batches(offset, 1, 1)).await?;
        if unavailable_segment(log, partition, offset).is_some() {
            return Err(BrokerError::not_ready("the node with the producer's earlier batches has only just returned"));
        }
    }
    // A replay covers only sealed segments, and other producers have written to the open one since the last replay.
    open.inspect(|open| rollover::start(log, partition, open, None));
    let rolled_over = tokio::time::timeout(log.context.request_timeout(), partition.wait_writable()).await;
    rolled_over.map_err(|_| BrokerError::no_leader_for_append())?;
    load(log, partition).await
}

/// Returns the producers to list in the seal of a segment with `count` records. They are listed only if one or two
/// stopped nodes can make the segment unavailable while another node leads.
pub fn filter_for_seal(log: &Log, segment: &Segment, count: u64) -> Option<ProducerFilter> {
    let has_few_replicas = log.context.metadata.view(|state| {
        state.segment(segment.spec().uid).is_some_and(|info| info.replicas.len() < state.nodes.len().min(3))
    });
    let batches = has_few_replicas.then(|| segment.producer_batches(count))??;
    ProducerFilter::of(batches.into_iter().map(|batch| batch.sequence))
}

/// Returns the producers and the end of the segment at `offset`, if they are listed and none of its replicas responds.
fn unavailable_segment(log: &Log, partition: &Partition, offset: Offset) -> Option<(ProducerFilter, Offset)> {
    let (producers, segment) = log.context.metadata.view(|state| {
        let info = state.partition_by_id(partition.id).filter(|info| !info.segment_producers.is_empty())?;
        let segment = &info.segments[info.segments_below(offset)];
        Some((info.producers_of(segment.number)?, segment.clone()))
    })?;
    let is_down = |node_id| node_id != log.context.config.node_id && log.is_unresponsive(node_id);
    let is_unavailable = segment.replicas.iter().all(|replica| is_down(replica.node_id));
    let end = segment.sealed_end().filter(|_| is_unavailable && segment.base_offset <= offset)?;
    Some((producers, end))
}

/// Loads the producer state before records are deleted, if the last batch is idempotent and could still be retried.
pub async fn load_before_deletion(log: &Arc<Log>, partition: &Arc<Partition>) -> Result<(), BrokerError> {
    if ends_with_idempotent_batch(log, partition, partition.offsets().readable_end).await {
        load(log, partition).await?;
    }
    // This is the last chance to read a skipped segment. A deletion does not wait for a stopped node, though.
    let skipped = partition.producers().first_unread().filter(|_| partition.route() == Route::Here);
    if skipped.is_some_and(|offset| unavailable_segment(log, partition, offset).is_none()) {
        complete(log, partition).await?;
    }
    Ok(())
}

/// Returns the batches in the producer state, ordered by offset, of the producers that have written within `idle_max`.
/// Returns `None` unless this node leads the partition.
///
/// Waits until all of those batches are committed. The state lists only each producer's latest batches, and the caller
/// discards the producer information of the earlier ones. If a failover then truncated the listed batches, a new leader
/// could not deduplicate retries of the earlier ones.
pub async fn committed_batches(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    idle_max: Duration,
) -> Result<Option<Vec<(Offset, ProducerSequence)>>, BrokerError> {
    // The caller has just claimed the partition. Wait for the reconciler, so that the producer state covers every
    // segment in the caller's snapshot of the metadata.
    log.wait_reconciled().await;
    // Wait for a rollover to finish instead of giving up. If a partition rolls over about as often as a claim can be
    // committed, every attempt could meet a rollover, and the caller would never succeed.
    if tokio::time::timeout(log.context.scaled(COMMIT_TIMEOUT), partition.wait_writable()).await.is_err() {
        return Ok(None);
    }

    load(log, partition).await?;
    complete(log, partition).await?;

    let (open, base_offset, mut listed) = {
        let mut producers = partition.producers();
        let chain = partition.chain();
        let open = chain.last().segment.clone().filter(|_| chain.is_led() && producers.follow(chain.opened()));
        let Some(open) = open.filter(|_| producers.first_unread().is_none()) else { return Ok(None) };
        (open, chain.last().base_offset, producers.batches(idle_max).collect::<Vec<_>>())
    };
    listed.sort_cold_by_key(|(offset, _)| *offset);

    if let Some((newest, _)) = listed.last().filter(|(newest, _)| *newest >= base_offset) {
        let committed =
            tokio::time::timeout(log.context.scaled(COMMIT_TIMEOUT), open.wait_committed(*newest - base_offset + 1));
        committed.await.map_err(|_| BrokerError::not_ready("the latest records are not committed"))??;
    }
    Ok(Some(listed))
}

/// Replays the segments that other nodes seal, until the broker stops. After a failover, producers then wait only for
/// the last segment to be replayed.
pub fn run(log: Arc<Log>) -> BoxFuture<'static, ()> {
    // Boxed, so that this work is compiled and optimised in this crate, and not in the caller's.
    Box::pin(run_until_stopped(log))
}

async fn run_until_stopped(log: Arc<Log>) {
    tokio::select! {
        () = read_ahead_regularly(&log) => {}
        () = log.context.shutdown.stopping() => {}
    }
}

async fn read_ahead_regularly(log: &Arc<Log>) {
    let mut seen = PartitionsVersion::default();
    // The number of the open segment at the previous check, for each partition that has sealed segments.
    let mut before = HashMap::new();
    loop {
        tokio::time::sleep(Duration::from_millis(log.context.config.monitor_check_ms)).await;
        let changed = log.context.metadata.view(|state| state.partitions.changed_since(&mut seen, before.keys()));
        // `changed_since` reports each change only once. Wait until the reconciler has applied it to the chains, or the
        // loop below could miss a new segment for good.
        log.wait_reconciled().await;
        for id in changed {
            let Some(partition) = log.partitions.by_id(id).filter(|partition| partition.segment_count() > 1) else {
                before.remove(&id);
                continue;
            };
            let number = partition.chain().last().number;
            if before.insert(id, number) != Some(number)
                && let Err(rejection) = read_ahead(log, &partition).await
            {
                tracing::debug!(partition = %partition.name, %rejection, "failed to preload producer state");
            }
        }
    }
}

#[cfg_attr(feature = "testing", visibility::make(pub))]
async fn read_ahead(log: &Arc<Log>, partition: &Arc<Partition>) -> Result<(), BrokerError> {
    let _loading = partition.loading_producers.lock().await;
    let (open, follows) = {
        let chain = partition.chain();
        (chain.opened(), matches!(chain.route(), Route::Node(_)))
    };

    if !follows
        || partition.producers().reaches(open)
        || !ends_with_idempotent_batch(log, partition, open.base_offset).await
    {
        return Ok(());
    }

    let recent = first_recent(log, partition);
    let may_lead = {
        let chain = partition.chain();
        let is_old = |entry: &SegmentEntry| {
            entry.sealed_count.is_some() && recent.is_some_and(|recent| entry.end_offset() <= recent)
        };
        // Preload only from local replicas, because remote reads can be slow.
        let has_replicas =
            chain.segments.iter().rev().take_while(|entry| !is_old(entry)).all(|entry| entry.segment.is_some());
        // Preload only while another node leads. During a rollover on this node, the next segment could open here and
        // accept batches before the replay ends.
        has_replicas && chain.opened().number == open.number && matches!(chain.route(), Route::Node(_))
    };
    if !may_lead {
        return Ok(());
    }

    // Finish even if this node becomes the leader meanwhile, since `load` continues from this state.
    read_sealed(log, partition, open.base_offset).await?;
    partition.producers().finish_reading(open.number - 1);
    Ok(())
}

/// Returns true if the last batch before `end` comes from an idempotent producer, or is the marker of one.
async fn ends_with_idempotent_batch(log: &Arc<Log>, partition: &Arc<Partition>, end: Offset) -> bool {
    // The result only decides whether to load the state early, which is not worth a read from another node. Without a
    // local replica, return false.
    let is_local = || partition.chain().locate(end - 1).is_some_and(|(entry, _)| entry.segment.is_some());
    if end <= partition.offsets().log_start_offset || !is_local() {
        return false;
    }
    let Ok(last) = log.read(partition, ReadRequest::batches(end - 1, 1, 1)).await else { return false };
    last.records.buffers().flat_map(|chunk| kafka::batches(chunk)).any(|(head, _)| head.producer().id >= 0)
}

/// Brings the partition's producer table up to `end`, where a segment begins. The table is updated in place, so that
/// the budget covers it meanwhile. The caller holds `partition.loading_producers`.
async fn read_sealed(log: &Arc<Log>, partition: &Arc<Partition>, end: Offset) -> Result<(), BrokerError> {
    let recent = first_recent(log, partition).unwrap_or(end);
    let mut offset = if let Some(resumed) = partition.resume_producers(recent) {
        resumed
    } else {
        let recent = first_recent_evicted(log, partition).await?.map_or(recent, |evicted| evicted.min(recent));
        // If the replay starts at the log start offset, the deleted records before it may include batches that
        // producers still retry. Start at 0, so that the loop below records the deletion in the table.
        if recent <= partition.offsets().log_start_offset {
            Offset::default()
        } else {
            let omitted = searchable_segments(log, partition).into_iter().filter(|(base, _)| *base < recent);
            let mut producers = partition.producers();
            producers.record_omission();
            if let Some(until_ms) = omitted.map(|(_, bound_ms)| bound_ms).max() {
                producers.forget_until(until_ms);
            }
            recent
        }
    };

    let written_at = write_times(log, partition, offset.max(partition.offsets().log_start_offset), end);
    // The last segment whose summary was consulted.
    let mut consulted = None;
    loop {
        // Records can be deleted at any time, also those in the middle of a segment.
        let log_start = partition.offsets().log_start_offset.min(end);
        if offset < log_start {
            partition.producers().record_deletion();
            offset = log_start;
        }
        if offset >= end {
            return Ok(());
        }

        if let Some((producers, next)) = unavailable_segment(log, partition, offset) {
            partition.producers().record_unread(offset, &producers);
            offset = next;
            continue;
        }

        let summarized = match from_metadata(log, partition, offset) {
            None => from_summary(log, partition, offset, &mut consulted).await,
            listed => listed,
        };
        let stretch = match summarized {
            Some(stretch) => stretch,
            None => from_records(log, partition, offset, end).await?,
        };

        let mut producers = partition.producers();
        let mut added = 0;
        if stretch.follows_loss {
            producers.record_loss();
        }
        for (first, sequence) in stretch.batches {
            added +=
                usize::from(producers.record(sequence, first, sequence.count(), written_at(first + sequence.count())));
        }
        if stretch.has_gap {
            producers.record_loss();
        }
        drop(producers);
        log.producer_budget.charge(added, &log.partitions);

        offset = stretch.end;
    }
}

/// The idempotent batches in the next part of the log.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) struct Stretch {
    /// Records are missing before the batches.
    follows_loss: bool,
    pub batches: Vec<(Offset, ProducerSequence)>,
    /// Records are missing among the batches, or after them.
    pub(crate) has_gap: bool,
    pub(crate) end: Offset,
}

impl Stretch {
    pub(crate) fn offset_of(&self, sequence: ProducerSequence) -> Option<Offset> {
        self.batches.iter().find(|(_, stored)| *stored == sequence).map(|(offset, _)| *offset)
    }
}

/// Returns the evicted idempotent batches from `offset` on, if the metadata lists them. The replay then needs no read
/// from the bucket, for which producers would have to wait.
fn from_metadata(log: &Log, partition: &Partition, offset: Offset) -> Option<Stretch> {
    log.context.metadata.view(|state| {
        let info = state.partition_by_id(partition.id)?;
        let end = info.segments[0].base_offset;
        let listed = info.evicted_batches.as_ref().filter(|_| offset < end && info.evicted().is_some())?;
        let batches = listed.iter().filter(|batch| (offset..end).contains(&batch.offset()));
        let batches = batches.map(|batch| (batch.offset(), batch.sequence())).collect();
        Some(Stretch { follows_loss: false, batches, has_gap: info.stored_offsets(offset, end) < end - offset, end })
    })
}

/// Returns the batches from `offset` to the end of its segment, unless that segment's summary does not list them or was
/// already `consulted`.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) async fn from_summary(
    log: &Arc<Log>,
    partition: &Partition,
    offset: Offset,
    consulted: &mut Option<SegmentUid>,
) -> Option<Stretch> {
    let evicted_record = partition.chain().evicted_record(offset);
    let (uid, base_offset, count) = if let Some(first) = evicted_record {
        let object = bucket::segment_at(log, partition, first).await.ok()?;
        (object.uid(partition.id), object.base_offset, object.count)
    } else {
        let chain = partition.chain();
        let (entry, _) = chain.locate(offset)?;
        (entry.uid(partition.id), entry.base_offset, entry.sealed_count?)
    };
    if consulted.replace(uid) == Some(uid) {
        return None;
    }
    let summary = summary_anywhere(log, partition, uid, count, Needs::Producers).await;
    let listed = summary.producer_batches().filter(|_| summary.end() == count)?.iter();
    let batches = listed.map(|batch| (base_offset + batch.index, batch.sequence));
    let batches = batches.filter(|(first, sequence)| *first + sequence.count() > offset).collect();
    let end = base_offset + count;
    let has_gap = partition.chain().gaps.iter().any(|gap| (base_offset..end).contains(&gap.from));
    Some(Stretch { follows_loss: base_offset > offset, batches, has_gap, end })
}

/// Reads some of the records from `offset` to `end`.
pub(crate) async fn from_records(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    offset: Offset,
    end: Offset,
) -> Result<Stretch, BrokerError> {
    let request = ReadRequest::batches(offset, end.since(offset), READ_BYTES);
    let without_batches = |follows_loss, end| Ok(Stretch { follows_loss, batches: Vec::new(), has_gap: false, end });
    match log.read(partition, request).await.map(|read| read.records) {
        Ok(read) if read.count == 0 => without_batches(true, end),
        Ok(read) => {
            let headers = read.buffers().flat_map(|chunk| kafka::batches(chunk));
            let batches =
                headers.filter_map(|(head, _)| Some((Offset(head.base_offset as u64), head.sequence?))).collect();
            Ok(Stretch { follows_loss: read.first_offset() > offset, batches, has_gap: false, end: read.next_offset })
        }
        // The caller skips the deleted records.
        Err(_) if offset < partition.offsets().log_start_offset => without_batches(false, offset),
        // Repair restores corrupt records or records a gap, and a later attempt gets past them.
        Err(error) => Err(error.into()),
    }
}

/// Returns a function that estimates when the log reached an offset between `start` and `end`, by interpolating between
/// the times at which their segments were opened. Record timestamps are not used, because clients choose them.
///
/// The producer budget evicts the producers with the oldest times first. If replayed batches counted as written now,
/// loading old producers from the log would evict the active ones.
fn write_times(log: &Log, partition: &Partition, start: Offset, end: Offset) -> impl Fn(Offset) -> Instant + use<> {
    let now = Instant::now();
    let now_ms = now_ms();
    let [start_ms, end_ms] = [start, end].map(|offset| {
        let opened_at_ms = log.context.metadata.view(|state| {
            let segments = &state.partition_by_id(partition.id)?.segments;
            segments.iter().rfind(|segment| segment.base_offset <= offset).map(|segment| segment.opened_at_ms)
        });
        opened_at_ms.unwrap_or(now_ms)
    });
    let end_age = Duration::from_millis(now_ms.saturating_sub(end_ms).min(RETRY_WINDOW_MS));
    let span = Duration::from_millis(end_ms.saturating_sub(start_ms).clamp(1, RETRY_WINDOW_MS));
    let records = end.0.saturating_sub(start.0).max(1);
    move |offset| {
        let fraction = end.0.saturating_sub(offset.0).min(records) as f64 / records as f64;
        now.checked_sub(end_age + span.mul_f64(fraction)).unwrap_or(now)
    }
}

/// Returns the offset at which to start replaying the log in order to see every batch that a producer may still retry.
/// The offset starts the oldest segment that was sealed within the retry window. The window is measured back from when
/// the last segment opened, if that is earlier than now, so that clock skew between nodes cannot exclude the last
/// sealed segment.
fn first_recent(log: &Log, partition: &Partition) -> Option<Offset> {
    log.context.metadata.view(|state| {
        let info = state.partition_by_id(partition.id)?;
        let since_ms = now_ms().min(info.last().opened_at_ms).saturating_sub(RETRY_WINDOW_MS);
        let is_recent = |phase: &Phase| matches!(phase, Phase::Sealed { at_ms, .. } if *at_ms >= since_ms);
        info.segments.iter().find(|segment| is_recent(&segment.phase)).map(|segment| segment.base_offset)
    })
}

/// Returns the sealed segments that a search covers, oldest first: the first offset of each, and an upper bound of its
/// timestamps.
pub(crate) fn searchable_segments(log: &Log, partition: &Partition) -> Vec<(Offset, i64)> {
    log.context.metadata.view(|state| {
        let Some(info) = state.partition_by_id(partition.id) else { return Vec::new() };
        let since_ms = now_ms().min(info.last().opened_at_ms).saturating_sub(SEARCH_WINDOW_MS);
        let is_recent = |phase: &Phase| matches!(phase, Phase::Sealed { at_ms, .. } if *at_ms >= since_ms);
        let recent = info.segments.iter().filter(|segment| is_recent(&segment.phase));
        recent.map(|segment| (segment.base_offset, segment.time_bound_ms())).collect()
    })
}

/// Returns the offset of the oldest evicted batch that a producer may still retry, or an earlier one. That needs the
/// bucket only if the metadata does not list those batches.
///
/// The retry window is measured back from now, unlike that of [`first_recent`]. If it were measured from the opening of
/// the last segment, it would not advance while producers are blocked. With an unreachable bucket, they would then wait
/// for the whole outage instead of at most one window.
async fn first_recent_evicted(log: &Log, partition: &Partition) -> Result<Option<Offset>, BrokerError> {
    let since_ms = now_ms().saturating_sub(RETRY_WINDOW_MS);
    let recent = log.context.metadata.view(|state| {
        let info = state.partition_by_id(partition.id)?;
        let offloaded = info.evicted().copied().filter(|_| info.segments[0].opened_at_ms >= since_ms)?;
        Some((offloaded, info.evicted_batches.as_ref().map(|listed| listed.first().map(|batch| batch.offset()))))
    });
    let offloaded = match recent.filter(|_| !injected_bugs::is_on(Bug::ReplaySkipsEvicted)) {
        None => return Ok(None),
        Some((_, Some(first_listed))) => return Ok(first_listed),
        Some((offloaded, None)) => offloaded,
    };
    let manifest = bucket::listing(log, partition, &offloaded).await?;
    let timeline = Timeline::of_sealed(manifest.segments.iter().map(SegmentObject::for_retention));
    let ended = timeline.seal_times(RETRY_WINDOW_MS, now_ms()).ended;
    let older = ended.partition_point(|(_, sealed_ms)| *sealed_ms < since_ms);
    Ok(manifest.segments.get(older).map(|segment| segment.base_offset))
}
