//! Starts the background jobs. The `match` below has an arm for each kind, so none can be forgotten.

use std::sync::Arc;

use tokio::task::JoinHandle;
use walrus_broker::Broker;
use walrus_broker::share_groups::dead_letters::DeadLettersJob;
use walrus_context::jobs::{Job, JobKind, OnDemand, Pace};
use walrus_coordinators::groups::expiry::GroupCleanupJob;
use walrus_coordinators::transactions::TransactionCleanupJob;
use walrus_lifecycle::balancer::BalanceJob;
use walrus_lifecycle::decommission::DecommissionJob;
use walrus_lifecycle::repair::RepairJob;
use walrus_lifecycle::repair::mover::MoveJob;
use walrus_lifecycle::retention::RetentionJob;
use walrus_lifecycle::scrub::ScrubJob;
use walrus_lifecycle::space_report::SpaceReportJob;
use walrus_lifecycle::tiering::offload::{OffloadJob, SweepJob};
use walrus_partitions::claim::ClaimReleaseJob;
use walrus_partitions::compaction::CompactionJob;
use walrus_partitions::cursors::expiry::CursorExpiryJob;

use super::certificates::CertificatesJob;
use super::signing_keys::SigningKeysJob;
use super::supervisor::Supervisor;

/// Maximum number of tasks at once, for the jobs that have no rounds.
const ON_DEMAND_TASKS_MAX: usize = 8;

/// Spawns one task for each job. They end when the node stops serving clients.
pub(super) fn start(broker: &Arc<Broker>, supervisor: &Supervisor) -> Vec<JoinHandle<()>> {
    let start = |&kind: &JobKind| {
        let job = create(kind, Arc::clone(broker));
        let context = Arc::clone(&broker.context);
        supervisor.spawn(async move {
            tokio::select! {
                biased;
                () = context.shutdown.stopping() => {}
                () = context.jobs.run(kind, job) => {}
            }
        })
    };
    JobKind::ALL.iter().map(start).collect()
}

fn create(kind: JobKind, broker: Arc<Broker>) -> Box<dyn Job> {
    let log = Arc::clone(&broker.log);
    match kind {
        JobKind::Retention => Box::new(RetentionJob::new(log)),
        JobKind::Compaction => Box::new(CompactionJob::new(Arc::clone(&broker.cleaner))),
        JobKind::ClaimRelease => Box::new(ClaimReleaseJob::new(log)),
        JobKind::Offload => Box::new(OffloadJob::new(log)),
        JobKind::Sweep => Box::new(SweepJob::new(log)),
        JobKind::Repair => Box::new(RepairJob::new(log)),
        JobKind::Move => Box::new(MoveJob::new(log)),
        JobKind::Decommission => Box::new(DecommissionJob::new(log)),
        JobKind::Scrub => Box::new(ScrubJob::new(log)),
        JobKind::Balance => Box::new(BalanceJob::new(log)),
        JobKind::SpaceReport => Box::new(SpaceReportJob::new(log)),
        JobKind::CursorExpiry => Box::new(CursorExpiryJob::new(log)),
        JobKind::GroupCleanup => Box::new(GroupCleanupJob::new(Arc::clone(&broker.groups))),
        JobKind::TransactionCleanup => Box::new(TransactionCleanupJob::new(Arc::clone(&broker.transactions))),
        JobKind::DeadLetters => Box::new(DeadLettersJob::new(broker)),
        JobKind::Certificates => Box::new(CertificatesJob::new(&broker)),
        JobKind::SigningKeys => Box::new(SigningKeysJob::new(broker)),
        JobKind::Removal | JobKind::Checkpoint => {
            Box::new(OnDemand(Pace::every(broker.context.check_interval(), ON_DEMAND_TASKS_MAX)))
        }
    }
}
