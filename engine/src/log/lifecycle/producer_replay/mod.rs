//! A leader reads in the log which numbered batches it must not store again, and whoever may lead next does so ahead.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::clock::now_ms;
use walrus_common::platform::exec;
use walrus_common::records::{RecordFormat, kafka};
use walrus_common::types::Offset;
use walrus_metadata::state::Phase;

use crate::error::BrokerError;
use crate::log::Log;
use crate::log::partition::producer_state::{Producers, RETRY_WINDOW};
use crate::log::partition::reader::{Limits, read};
use crate::log::partition::{Partition, Route, SegmentEntry};
use crate::log::read::{behind_damage, read_anywhere};

/// [`RETRY_WINDOW`] in milliseconds.
const REPEATED_MS: u64 = RETRY_WINDOW.as_secs() * 1000;
/// Bytes that are read at a time.
const READ_BYTES: usize = 1 << 20;
/// The end of a segment counts whatever its clock says: it may have been set forward.
const RECENT_BYTES: u64 = 64 << 20;

/// Reads the last segments up to the one that takes records now. Returns at once if somebody else has done so.
pub async fn learn(log: &Arc<Log>, topic: &Arc<Partition>) -> Result<(), BrokerError> {
    // One at a time: the others find what it has learned.
    let _learning = topic.learning.lock().await;
    let (route, open) = {
        let chain = topic.chain();
        (chain.route(), chain.opened())
    };
    // What another node has taken would be missing here: the caller will be told who it is.
    if route != Route::Here || topic.producers().follow(open) {
        return Ok(());
    }
    match read_sealed(log, topic, open.base_offset).await {
        // Not the caller's fault: another node leads, or has led in between. It tries again, and hears who does.
        Err(_) if topic.chain().route() != Route::Here || topic.chain().opened().number != open.number => return Ok(()),
        read => read?,
    }
    let mut producers = topic.producers();
    if injected_bugs::is_on(Bug::ProducersForgotten) {
        *producers = Producers::default();
    }
    tracing::debug!(topic = %topic.name, segment = open.number, producers = producers.count(), "loaded producer state");
    producers.finish_reading(open.number);
    Ok(())
}

/// To be called before records are deleted, if they alone say who has written them: the last batch may come again.
pub async fn learn_before_deletion(log: &Arc<Log>, topic: &Arc<Partition>) -> Result<(), BrokerError> {
    if is_numbered(log, topic, topic.bounds().1).await { learn(log, topic).await } else { Ok(()) }
}

/// Reads what other nodes have sealed, topic by topic, until the broker stops: a node that takes over has only the last
/// segment to read then, while producers wait.
pub async fn run(log: Arc<Log>) {
    tokio::select! {
        () = read_ahead_regularly(&log) => {}
        () = log.shutdown.stopping() => {}
    }
}

async fn read_ahead_regularly(log: &Arc<Log>) {
    // The open segment that each topic had at the last look.
    let mut before = HashMap::new();
    loop {
        tokio::time::sleep(Duration::from_millis(log.config.monitor_check_ms)).await;
        let mut now = HashMap::new();
        for topic in log.partitions.all() {
            let number = topic.chain().last().number;
            if before.get(&topic.id) != Some(&number)
                && let Err(rejection) = read_ahead(log, &topic).await
            {
                tracing::debug!(topic = %topic.name, %rejection, "it will be read by whoever leads next");
            }
            now.insert(topic.id, number);
        }
        before = now;
    }
}

async fn read_ahead(log: &Arc<Log>, topic: &Arc<Partition>) -> Result<(), BrokerError> {
    let _learning = topic.learning.lock().await;
    let (open, follows) = {
        let chain = topic.chain();
        (chain.opened(), matches!(chain.route(), Route::Node(_)))
    };
    if !follows || topic.producers().reaches(open) || !is_numbered(log, topic, open.base_offset).await {
        return Ok(());
    }
    let recent = first_recent(log, topic).await;
    let may_lead = {
        let chain = topic.chain();
        let is_old = |link: &SegmentEntry| {
            link.sealed_count.is_some() && recent.is_some_and(|recent| link.end_offset() <= recent)
        };
        // Other nodes would have to be asked for what is not here, and may take long.
        let has_copies = chain.segments.iter().all(|link| link.segment.is_some() || is_old(link));
        // Not while it goes over to the next segment itself: it may take batches there before this is done.
        has_copies && chain.opened().number == open.number && matches!(chain.route(), Route::Node(_))
    };
    if !may_lead {
        return Ok(());
    }
    // To the end, also if this node leads meanwhile: whoever has to learn then needs it, and goes on from there.
    read_sealed(log, topic, open.base_offset).await?;
    topic.producers().finish_reading(open.number - 1);
    Ok(())
}

/// Does the last batch before `end` bear numbers?
async fn is_numbered(log: &Log, topic: &Arc<Partition>, end: Offset) -> bool {
    if end <= topic.bounds().0 {
        return false;
    }
    let limits = Limits {
        offset: end - 1,
        max_records: 1,
        max_bytes: 1,
        reply_bytes_max: usize::MAX,
        form: RecordFormat::Kafka,
    };
    let last = read(&log.read_budget, topic, limits).await.unwrap_or_default();
    last.chunks.iter().flat_map(|chunk| kafka::batches(chunk)).any(|(head, _)| head.stamp.is_some())
}

/// Brings the partition's producer table up to `end`, where a segment begins. The table is updated in place, so that
/// the budget covers it meanwhile. The caller holds `topic.learning`.
async fn read_sealed(log: &Arc<Log>, topic: &Arc<Partition>, end: Offset) -> Result<(), BrokerError> {
    let recent = first_recent(log, topic).await.unwrap_or(end);
    // If the start of the log is recent, the deleted records before it may be recent too.
    let fresh_start = if recent <= topic.bounds().0 { Offset::default() } else { recent };
    let mut offset = topic.resume_producers(recent).unwrap_or(fresh_start);
    let written_at = write_times(log, topic, offset.max(topic.bounds().0), end);
    loop {
        // Records can be deleted at any time, also those in the middle of a segment.
        let log_start = topic.bounds().0.min(end);
        if offset < log_start {
            topic.producers().note_deletion();
            offset = log_start;
        }
        if offset >= end {
            return Ok(());
        }
        let (max_records, max_bytes, form) = (end.since(offset), READ_BYTES, RecordFormat::Kafka);
        let limits = Limits { offset, max_records, max_bytes, reply_bytes_max: usize::MAX, form };
        let read = match read_anywhere(log, topic, limits).await {
            Ok(read) => read,
            Err(_) if offset < topic.bounds().0 => continue,
            Err(error) => {
                // Nobody has it any more; what follows counts.
                offset = behind_damage(log, topic, &error, offset).await.ok_or(error)?;
                topic.producers().note_loss();
                continue;
            }
        };
        let (mut producers, mut added) = (topic.producers(), 0);
        if read.count == 0 || read.first_offset() > offset {
            producers.note_loss();
        }
        for (head, _) in read.chunks.iter().flat_map(|chunk| kafka::batches(chunk)) {
            if let Some(stamp) = head.stamp {
                let first = Offset(head.base_offset as u64);
                added += usize::from(producers.note(stamp, first, head.span(), written_at(first + head.span())));
            }
        }
        drop(producers);
        log.producer_budget.charge(added, &log.partitions);
        if read.count == 0 {
            return Ok(());
        }
        offset = read.next_offset;
    }
}

/// Returns a function that estimates when the log reached an offset between `start` and `end`, by interpolating between
/// the times at which their segments were opened. Record timestamps are not used, because clients choose them.
///
/// Eviction is ordered by these times, so that loading old producers from the log does not evict active ones.
fn write_times(log: &Log, topic: &Partition, start: Offset, end: Offset) -> impl Fn(Offset) -> Instant + use<> {
    let (now, now_ms) = (Instant::now(), now_ms());
    let [start_ms, end_ms] = [start, end].map(|offset| {
        let opened_at_ms = log.metadata.view(|state| {
            let segments = &state.partition_by_id(topic.id)?.1.segments;
            segments.iter().rfind(|segment| segment.base_offset <= offset).map(|segment| segment.opened_at_ms)
        });
        opened_at_ms.unwrap_or(now_ms)
    });
    let end_age = Duration::from_millis(now_ms.saturating_sub(end_ms).min(REPEATED_MS));
    let span = Duration::from_millis(end_ms.saturating_sub(start_ms).clamp(1, REPEATED_MS));
    let records = end.0.saturating_sub(start.0).max(1);
    move |offset| {
        let fraction = end.0.saturating_sub(offset.0).min(records) as f64 / records as f64;
        now.checked_sub(end_age + span.mul_f64(fraction)).unwrap_or(now)
    }
}

/// From where on batches may come again. It lies in the first segment that was sealed so recently; the last one that was
/// sealed always counts, since the clocks of its leader and of this node may differ by more than that.
async fn first_recent(log: &Log, topic: &Partition) -> Option<Offset> {
    let (number, base_offset) = log.metadata.view(|state| {
        let (_, info) = state.partition_by_id(topic.id)?;
        let since_ms = now_ms().min(info.last().opened_at_ms).saturating_sub(REPEATED_MS);
        let is_recent = |phase: &Phase| matches!(phase, Phase::Sealed { at_ms, .. } if *at_ms >= since_ms);
        let segment = info.segments.iter().find(|segment| is_recent(&segment.phase))?;
        Some((segment.number, segment.base_offset))
    })?;
    // Of a copy elsewhere everything is read.
    let Some(segment) = topic.segment(number) else { return Some(base_offset) };
    let first = exec::spawn_blocking(move || segment.first_recent(REPEATED_MS, RECENT_BYTES)).await;
    Some(base_offset + first.ok().and_then(Result::ok).unwrap_or_default())
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
