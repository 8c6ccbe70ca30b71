//! The coordinator's task that has dead records copied to their group's dead-letter topic. A record is *dead* if a
//! member has rejected it or it has used up its deliveries. Its copy is called a *dead letter*.
//!
//! *Invariant:* a record is finished only after its dead letter is committed. A letter may be written twice, but is
//! never dropped: a record whose copy fails stays dead, and is tried again.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Semaphore;
use tokio::time::sleep;
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::types::{Offset, PartitionId};
use walrus_context::budget::WeakTable;
use walrus_coordinators::groups::share::{DeadRecords, Key};
use walrus_coordinators::groups::{Coordinator, GroupError};
use walrus_partitions::failures::Attempt;

use super::letter::Copied;
use super::peers::{Request, Response, ask_leader};
use crate::Broker;

/// Pause after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Pause before dead records that lie behind an open transaction are tried again.
const TRANSACTION_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of concurrent copies that a node asks for, which limits their memory.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) const COPIES_MAX: usize = 8;

struct Copies {
    all: Semaphore,
    /// Limits each group to one copy at a time. Otherwise a group whose dead-letter topic has no leader would hold all
    /// permits of `all` while it waits.
    by_group: WeakTable<Semaphore>,
}

/// Runs until the broker stops.
pub async fn run(broker: Arc<Broker>) {
    let copies = Copies { all: Semaphore::new(COPIES_MAX), by_group: WeakTable::default() };
    let mut running = HashSet::new();
    // Each share partition has a job of its own, so that one unusable topic does not hold up the other groups.
    let mut jobs = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            () = broker.context.shutdown.stopping() => return,
            Some(key) = jobs.next() => drop(running.remove(&key)),
            () = broker.groups.dead_records_added() => {}
            // Poll as well. A replay sends its notification before it installs the new state, so the check that the
            // notification triggers may find no dead records yet.
            () = sleep(RETRY_DELAY) => {}
        }
        for key in broker.groups.partitions_with_dead_records() {
            if running.insert(key.clone()) {
                jobs.push(drain(&broker, &copies, key));
            }
        }
    }
}

/// Works on a share partition until it has no dead record, or another node coordinates it. Returns `key`.
async fn drain(broker: &Broker, copies: &Copies, key: (String, PartitionId)) -> (String, PartitionId) {
    let (group, id) = &key;
    let attempt = Attempt::Deliver { group: group.clone() };
    let draining = async {
        let coordinator = broker.groups.of(group)?;
        while let Some(error) = copy_all(broker, copies, &coordinator, group, *id).await? {
            coordinator.count_failed_dead_letter(group, *id);
            if let Some(partition) = broker.log.partitions().by_id(*id) {
                broker.log.failures().record(&partition, attempt.clone(), &error);
            }
            sleep(RETRY_DELAY).await;
        }
        Ok::<(), GroupError>(())
    };
    let drained = draining.await;
    broker.log.failures().end(*id, &attempt);
    if drained.is_err() {
        sleep(RETRY_DELAY).await;
    }
    key
}

/// Tries each dead record once, and returns the first error.
async fn copy_all(
    broker: &Broker,
    copies: &Copies,
    coordinator: &Coordinator,
    group: &str,
    id: PartitionId,
) -> Result<Option<String>, GroupError> {
    let mut from = Offset(0);
    let mut first_error = None;
    while let Some(dead) = coordinator.dead_records(group, id, from).await? {
        if injected_bugs::is_on(Bug::FinishedBeforeDeadLetter) {
            let offsets: Vec<_> = dead.runs.iter().map(|(run, _)| run.offsets.clone()).collect();
            coordinator.finish_dead(group, id, &offsets).await?;
        }
        let Copied { finished, end, error } = copy(broker, copies, dead).await;
        coordinator.finish_dead(group, id, &finished).await?;
        first_error = first_error.or(error);
        if end <= from {
            if first_error.is_none() {
                // The remaining records are behind an open transaction. Pause, or the next job for this partition would
                // retry them at once in a busy loop.
                sleep(TRANSACTION_POLL_INTERVAL).await;
            }
            break;
        }
        from = end;
    }
    Ok(first_error)
}

async fn copy(broker: &Broker, copies: &Copies, dead: DeadRecords) -> Copied {
    if dead.settings.get(Key::DEAD_LETTER_TOPIC).is_empty() {
        return Copied::default();
    }
    let Some(partition) = broker.log.partitions().by_id(dead.partition_id) else {
        return Copied::failed("the partition does not exist".to_owned());
    };
    let of_group = copies.by_group.get(&dead.group, || Semaphore::new(1));
    let _turn = of_group.acquire().await;
    let _permit = copies.all.acquire().await;
    match ask_leader(broker, &partition, &Request::Copy(dead), &[]).await {
        Response::Copied(copied) => copied,
        _ => Copied::failed("the partition has no leader that can read the records".to_owned()),
    }
}
