//! From one segment to the next: because it is full, old, or failed.
//!
//! The leader stops assigning, waits until what is in flight is committed, and proposes to close the
//! segment there. From then on it neither assigns nor delivers in it, whatever it hears or does not
//! hear: it repeats the identical proposal until its metadata show what became of it. What cannot
//! be committed in time is left to a recovery. The [`crate::log::lifecycle::reconciler`] opens what comes next,
//! here or on another node.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use walrus_common::platform::clock::now_ms;
use walrus_metadata::MetadataError;
use walrus_metadata::state::{Closing, Command, Phase, Placement, SegmentAt};
use walrus_store::{Segment, StoreError};

use super::{disk_full, watchdog};
use crate::error::{BrokerError, ErrorKind};
use crate::log::Log;
use crate::log::partition::{AppendState, Partition};

/// Longest wait for what is in flight to be committed, before a recovery is asked for.
pub const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause before a proposal is repeated.
const REPEAT: Duration = Duration::from_millis(20);
/// Segments in one command.
const LIST_MAX: usize = 1000;

/// Starts the rollover of `segment`, unless it is under way or done. `failure` is what made the
/// segment unusable, if anything did.
pub fn start(log: &Arc<Log>, topic: &Arc<Partition>, segment: &Segment, failure: Option<&StoreError>) {
    if !stop_assigning(log, topic, segment, failure) {
        return;
    }
    if let Some(error) = failure {
        tracing::error!(topic = %topic.name, segment = segment.spec().uid.number, %error, "a segment failed and is being sealed");
    }
    let (log, topic, segment) = (Arc::clone(log), Arc::clone(topic), segment.clone());
    let failed = failure.is_some();
    tokio::spawn(async move {
        if failed {
            // Most failures are of one segment, and the next one takes records at once.
            disk_full::try_again(&log).await;
        }
        match close(&log, &topic, &segment).await {
            Ok(closing) => propose(&log, vec![(Arc::clone(&topic), closing)]).await,
            Err(at) => begin_seal(&log, vec![at]).await,
        }
    });
}

/// Closes the open segments of many topics that this node leads, with few commands; returns once the metadata show what
/// became of them. The Raft leader chooses who leads next.
pub async fn hand_over(log: &Arc<Log>, topics: Vec<Arc<Partition>>) {
    let mut closings = JoinSet::new();
    for topic in topics {
        let open = topic.chain().last().segment.clone();
        if let Some(segment) = open.filter(|segment| stop_assigning(log, &topic, segment, None)) {
            let log = Arc::clone(log);
            closings.spawn(async move { close(&log, &topic, &segment).await.map(|closing| (topic, closing)) });
        }
    }
    let (mut drained, mut stuck) = (Vec::new(), Vec::new());
    while let Some(closing) = closings.join_next().await {
        match closing {
            Ok(Ok(closing)) => drained.push(closing),
            Ok(Err(at)) => stuck.push(at),
            // A task that panicked has said so.
            Err(_) => {}
        }
    }
    while !drained.is_empty() {
        let some = drained.split_off(drained.len().saturating_sub(LIST_MAX));
        propose(log, some).await;
    }
    begin_seal(log, stuck).await;
}

/// From now on the topic waits for its next segment. False: it does so already, or is led elsewhere.
fn stop_assigning(log: &Log, topic: &Partition, segment: &Segment, failure: Option<&StoreError>) -> bool {
    topic.change(|chain| {
        let mine = chain.last().number == segment.spec().uid.number && chain.is_led();
        if mine {
            chain.writing = AppendState::RollingOver;
            chain.waits_for_disk = false;
            // Waiting for space could take for ever, so writers are told.
            if failure.is_some_and(StoreError::is_shortage) {
                disk_full::refuse_if_the_disk_does(log, chain);
            }
        }
        mine
    })
}

/// Waits for what is in flight, stops the cursors, and says how the segment is to be closed. `Err`:
/// only a recovery can find out where it ends.
async fn close(log: &Log, topic: &Partition, segment: &Segment) -> Result<Closing, SegmentAt> {
    let led = log.led.get(segment.spec().uid);
    // A disk that hangs now and then would hold up the next segment, too.
    let is_stuck = led.as_ref().is_some_and(|(_, leading)| leading.waiting(segment) >= Some(watchdog::STUCK_AFTER));
    segment.close();
    let at = SegmentAt { uid: segment.spec().uid, epoch: segment.spec().epoch };
    let count = drain(log, segment).await.ok_or(at)?;
    #[cfg(feature = "sim")]
    segment.took(walrus_common::sim::steps::Step::Close { count });
    // Delivered from now on would be delivered twice. (Of several that close it the last one may come when the next is open.)
    topic.change(|chain| chain.cursors_here &= chain.last().number != at.uid.number);
    Ok(Closing {
        segment: at,
        count,
        bytes: segment.size_bytes(),
        possible_loss: false,
        holders: None,
        next: Placement::default(),
        cursors: topic.cursors().final_positions().await,
        hands_over: is_stuck || log.shutdown.is_leaving(),
        ahead_ms: Some(segment.ahead_ms()),
        short: led.map_or_else(Vec::new, |(_, leading)| leading.short_of(segment, count)),
    })
}

/// The final count, once everything that was assigned is committed.
async fn drain(log: &Log, segment: &Segment) -> Option<u64> {
    // Closed, so this is the final length, if everything up to it is committed.
    let assigned = segment.next_index();
    if !segment.has_other_replicas() {
        // Records that could not be written were never acknowledged, and no other node has them.
        let _ = segment.wait_local_end(assigned).await;
        return Some(segment.local_end());
    }
    let drained = tokio::time::timeout(DRAIN_TIMEOUT, segment.wait_committed(assigned)).await;
    if let Some((_, leading)) = log.led.get(segment.spec().uid) {
        leading.hurry();
    }
    match drained {
        Ok(Ok(())) if segment.failure().is_none() && log.lease.is_valid() => Some(assigned),
        _ => None,
    }
}

/// Proposes the closings until the metadata show the segments closed, or being recovered; in smaller
/// commands if they are too large for one.
async fn propose(log: &Log, mut closings: Vec<(Arc<Partition>, Closing)>) {
    let stopped = log.shutdown.stopped();
    tokio::pin!(stopped);
    let mut most = closings.len();
    loop {
        closings.retain(|(_, closing)| is_open(log, closing.segment));
        if closings.is_empty() {
            return;
        }
        let list = closings.iter().take(most).map(|(_, closing)| closing.clone()).collect();
        let proposal = log.metadata.propose(Command::SealAndOpen { closings: list, at_ms: now_ms() });
        let outcome = tokio::select! {
            outcome = proposal => outcome,
            () = &mut stopped => return,
        };
        match outcome {
            Ok(_) => {}
            Err(error) if may_pass(&error) => tokio::time::sleep(REPEAT).await,
            Err(MetadataError::TooLarge { .. }) if most > 1 => most /= 2,
            // Rather deliver some records again than take no more.
            Err(MetadataError::TooLarge { .. }) if !closings[0].1.cursors.is_empty() => closings[0].1.cursors.clear(),
            Err(error) => return refuse(&closings, &error.into()),
        }
    }
}

fn refuse(closings: &[(Arc<Partition>, Closing)], rejection: &BrokerError) {
    for (topic, _) in closings {
        if rejection.kind != ErrorKind::NotReady {
            tracing::error!(topic = %topic.name, error = %rejection, "the topic takes no more records");
        }
        topic.change(|chain| chain.writing = AppendState::Refusing(rejection.clone()));
    }
}

/// Does this node's metadata show the segment open, at this epoch?
fn is_open(log: &Log, at: SegmentAt) -> bool {
    log.metadata.view(|state| {
        state.partition_by_id(at.uid.partition_id).is_some_and(|(_, topic)| {
            let last = topic.last();
            last.number == at.uid.number && last.epoch == at.epoch && last.phase == Phase::Open
        })
    })
}

/// Will the same proposal perhaps be taken later?
fn may_pass(error: &MetadataError) -> bool {
    matches!(
        error,
        MetadataError::NoLeader | MetadataError::Unknown | MetadataError::TooFewNodes { .. } | MetadataError::Full
    )
}

/// Has segments recovered, by whomever the Raft leader names: asks until the metadata show that it
/// has happened.
pub async fn begin_seal(log: &Log, mut segments: Vec<SegmentAt>) {
    let stopped = log.shutdown.stopped();
    tokio::pin!(stopped);
    loop {
        // A newer epoch is another recovery's business.
        segments.retain(|at| is_last(log, *at));
        let some: Vec<SegmentAt> = segments.iter().copied().take(LIST_MAX).collect();
        if some.is_empty() {
            return;
        }
        let proposal = log.metadata.propose(Command::BeginSeal { segments: some, recoverers: Vec::new() });
        let outcome = tokio::select! {
            outcome = proposal => outcome,
            () = &mut stopped => return,
        };
        match outcome {
            Ok(_) => {}
            Err(error) if may_pass(&error) => tokio::time::sleep(REPEAT).await,
            Err(error) => return tracing::error!(%error, "segments of an earlier run cannot be recovered"),
        }
    }
}

fn is_last(log: &Log, at: SegmentAt) -> bool {
    log.metadata.view(|state| {
        state
            .partition_by_id(at.uid.partition_id)
            .is_some_and(|(_, topic)| topic.last().number == at.uid.number && topic.last().epoch == at.epoch)
    })
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use walrus_common::types::TopicSettings;

    use super::*;
    use crate::node::test_nodes::{RECORDS, Running, eventually};

    /// As when many writers hear at once that the disk is full.
    #[test]
    fn who_closes_a_segment_late_leaves_the_cursors_of_the_next_one_alone() {
        let dir = tempfile::tempdir().expect("temp dir");
        let node = Running::start(1, dir.path(), &[]);
        node.client().register("t", TopicSettings::default()).expect("is registered");
        let topic = node.log().partitions.get("t").expect("is there");
        let first = topic.chain().last().segment.clone().expect("is open");
        (0..RECORDS).for_each(|_| node.client().put("t", b"a record").expect("is taken"));
        eventually("the next one is led", || (topic.chain().last().number == 2 && topic.is_led_here()).then_some(()));
        node.runtime.block_on(close(node.log(), &topic, &first)).expect("is closed");
        assert!(topic.chain().cursors_here);
    }
}
