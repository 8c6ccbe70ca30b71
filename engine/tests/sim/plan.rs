//! The cluster and the topics of a run, derived from its seed.

use std::time::Duration;

use walrus_common::injected_bugs::Bug;
use walrus_common::types::{Durability, NodeId};
use walrus_store::format::DATA_START;

use crate::cluster::FOUNDERS;
use crate::disk::DiskFault;
use crate::faults::permanent::{KINDS, Kind};
use crate::faults::{FaultLimits, Rng};
use crate::features::{Feature, Features};

/// In some runs, the last node joins while faults are being injected.
const NODES: u64 = 4;
/// The size of a large cluster, which has five voters and two learners from the start.
const LARGE_NODES: u64 = 7;
/// One in this many seeds has a large cluster. They are slow.
const LARGE_EVERY: u64 = 25;
const TOPICS_MAX: u64 = 3;
/// The million seeds from this one on run the liveness mode.
pub const FIRST_LIVENESS_SEED: u64 = 1_000_000;

/// The ranges of an fsync's duration, in milliseconds, in the runs with a slow majority.
const SLOW_FSYNC_MS: [(u64, u64); 3] = [(300, 1500), (1500, 4000), (4000, 10_000)];

/// The node that gets a permanent fault. Every node coordinates some groups and transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    RaftLeader,
    Voter,
    Learner,
    PartitionLeader,
}

/// The faults of a run in the liveness mode.
#[derive(Debug, Clone)]
pub struct Liveness {
    /// One for each faulty node.
    pub faults: Vec<(Role, Kind)>,
    /// Instead of those faults, the disks of a majority or of all nodes take up to this many milliseconds per fsync.
    pub slow_fsync_ms: Option<u64>,
    /// Instead of those faults, all links are too slow for the load.
    pub has_full_links: bool,
    /// They begin at the moment at which random faults of all nodes end.
    pub follows_faults: bool,
    /// For the details of the faults.
    pub seed: u64,
}

/// A fault at the end of a run that lasts until a client is stuck.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastingFault {
    /// Every disk has this fault.
    Disks(DiskFault),
    /// Only two nodes run, and the topic needs three replicas.
    TooFewReplicas,
    /// Only one node runs.
    NoMajority,
}

const LASTING_FAULTS: [LastingFault; 5] = [
    LastingFault::Disks(DiskFault::Unreadable),
    LastingFault::Disks(DiskFault::Full),
    LastingFault::TooFewReplicas,
    LastingFault::Disks(DiskFault::Stalled),
    LastingFault::NoMajority,
];

/// The parameters of a run, other than its faults.
#[derive(Debug)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent choices")]
pub struct Plan {
    pub features: Features,
    /// One more topic is a mirror. The specifications do not describe holes, so their runs have none.
    pub has_mirror: bool,
    pub has_group_extensions: bool,
    /// The number of nodes that run before the first fault.
    pub first_nodes: u64,
    /// The durability and the records per segment of each topic.
    pub topics: Vec<(Durability, u64)>,
    /// The size limit of the topics' segments, if it is not the default.
    pub segment_bytes: Option<u64>,
    pub slowest: Duration,
    /// The rate of each node's clock.
    pub rates: Vec<f64>,
    /// True if clock drift stays within the bound that leases assume.
    pub clocks_in_bounds: bool,
    pub limits: FaultLimits,
    /// The machine that may lose its replicas at any time.
    pub fragile: NodeId,
    /// The last topic becomes idle after a while.
    pub has_idle_topic: bool,
    /// The node that is down in the final phase.
    pub away: Option<u64>,
    /// Disk I/O is delayed during that phase.
    pub disks_are_late: bool,
    pub lasting_fault: Option<LastingFault>,
    pub liveness: Option<Liveness>,
}

impl Plan {
    pub fn of_seed(seed: u64) -> Self {
        Plan::draw(seed, &mut Rng::new(seed))
    }

    pub fn is_large(&self) -> bool {
        self.first_nodes == LARGE_NODES
    }

    pub fn has_topic(&self, wanted: Durability) -> bool {
        self.topics.iter().any(|(durability, _)| *durability == wanted)
    }

    /// Returns true if the specifications and their bounds describe the run.
    pub fn is_specified(&self) -> bool {
        self.features.is_specified() && !self.is_large() && self.liveness.is_none()
    }

    /// Returns the replication factor of the topics, which leaves a write quorum despite the permanent faults.
    pub fn replicas(&self) -> u32 {
        self.liveness.as_ref().map_or(3, |liveness| 2 * liveness.faults.len().max(1) as u32 + 1)
    }

    /// Returns what distinguishes the run, for its result line.
    pub fn describe(&self) -> String {
        let faults = self.liveness.iter().map(|liveness| {
            let after = if liveness.follows_faults { " after random faults" } else { "" };
            let slow = liveness.slow_fsync_ms.map(|ms| format!("fsyncs of {ms} ms"));
            let slow = slow.or(liveness.has_full_links.then(|| "full links".to_owned()));
            format!(", {} nodes, {}{after}", self.first_nodes, slow.unwrap_or_else(|| format!("{:?}", liveness.faults)))
        });
        format!("{:?}{}", self.features, faults.collect::<String>())
    }

    pub fn draw(seed: u64, rng: &mut Rng) -> Self {
        let features = Features::draw(seed, rng);
        match seed.checked_sub(FIRST_LIVENESS_SEED).filter(|number| *number < FIRST_LIVENESS_SEED) {
            Some(number) => Plan::draw_liveness(number, features, rng),
            None => Plan::draw_with(seed, features, rng),
        }
    }

    /// Each 48 consecutive seeds give every kind of fault, every range of slow fsyncs, and full links, to three, five and
    /// seven nodes.
    fn draw_liveness(number: u64, features: Features, rng: &mut Rng) -> Self {
        // These come with faults of their own, after which the other nodes would not be a majority that can serve.
        let features = features.without([Feature::Repair, Feature::Decommission, Feature::Tiering]);
        let cases = KINDS.len() + SLOW_FSYNC_MS.len() + 1;
        let case = number as usize % cases;
        let has_full_links = case == cases - 1;
        let first_nodes = [FOUNDERS, 5, LARGE_NODES][number as usize / cases % 3];
        let roles = [Role::RaftLeader, Role::PartitionLeader, Role::RaftLeader, Role::Voter, Role::Learner];
        let mut faults = Vec::from_iter(KINDS.get(case).map(|kind| (roles[rng.below(5) as usize], *kind)));
        let slow_range = case.checked_sub(KINDS.len()).and_then(|index| SLOW_FSYNC_MS.get(index).copied());
        let slow_fsync_ms = slow_range.map(|(from, to)| from + rng.below(to - from));
        if !faults.is_empty() && first_nodes > FOUNDERS && rng.below(2) == 0 {
            faults.push((roles[rng.below(5) as usize], KINDS[rng.below(KINDS.len() as u64) as usize]));
        }
        Plan {
            has_mirror: false,
            first_nodes,
            slowest: Duration::from_millis([4, 10][rng.below(2) as usize]),
            rates: (0..first_nodes).map(|_| 0.991 + rng.below(18) as f64 / 1000.0).collect(),
            clocks_in_bounds: true,
            // After a power failure, a recovery may have to wait for a faulty node's replica.
            limits: FaultLimits { power: false, blackouts: false, three_nodes: false, fixed_members: true, calm: 1 },
            fragile: NodeId::NONE,
            has_idle_topic: false,
            away: None,
            lasting_fault: None,
            liveness: Some(Liveness {
                faults,
                slow_fsync_ms,
                has_full_links,
                follows_faults: rng.below(3) == 0 && !has_full_links,
                seed: rng.below(u64::MAX),
            }),
            ..Plan::draw_with(number, features, rng)
        }
    }

    fn draw_with(seed: u64, features: Features, rng: &mut Rng) -> Self {
        let is_large = seed % LARGE_EVERY == LARGE_EVERY - 1;
        let is_keyed = features.is_keyed();
        let is_compacted = features.has(Feature::Compaction);
        let replaces_disk = features.has(Feature::Repair);
        // Any machine may lose power if all topics are synced, and in some runs that allow reported losses.
        let all_synced = rng.below(4) == 0;
        // A transaction needs several leaders at once, so few would complete between the usual faults.
        let calm = if is_keyed { 1 + rng.below(3) as u32 } else { 1 };
        let blackouts = is_keyed && !all_synced && rng.below(3) == 0;
        let power = all_synced || blackouts || rng.below(4) == 0;
        let three_nodes = rng.below(4) == 0 && !replaces_disk && !is_large;
        let limits = FaultLimits { power, blackouts, three_nodes, fixed_members: false, calm };
        // The fourth node may never start, and then has no disk to replace.
        let fragile = NodeId(1 + rng.below(if replaces_disk { FOUNDERS } else { NODES }));
        let mut durability =
            || if all_synced || rng.below(4) == 0 { Durability::Synced } else { Durability::PageCache };
        let durabilities: Vec<Durability> = (0..TOPICS_MAX).map(|_| durability()).collect();
        let count = (1 + rng.below(TOPICS_MAX) as usize).max(if is_keyed { 2 } else { 1 });
        // A transaction takes many round trips and writes few records.
        let (segment_entries, latencies_ms) = match (is_keyed, is_compacted) {
            (false, _) => ([20, 60, 200, 100_000], [4, 10, 30]),
            (true, false) => ([8, 20, 50, 100_000], [4, 10, 20]),
            (true, true) => ([8, 15, 20, 50], [4, 4, 10]),
        };
        let topics =
            durabilities.into_iter().take(count).map(|durability| (durability, segment_entries[rng.below(4) as usize]));
        let topics = topics.collect();
        // Without a small limit, every pass merges all its inputs into one output.
        let has_small_segments = is_compacted && (blackouts || rng.below(2) == 0);
        let segment_bytes = has_small_segments.then_some(DATA_START + 2048);
        let slowest = Duration::from_millis(latencies_ms[rng.below(3) as usize]);
        // Leases assume a clock drift of at most 1%. The safety of writes does not depend on that, but that of
        // transactions does.
        let clocks_in_bounds = rng.below(3) != 0 || is_keyed;
        let mut rate = || {
            let (small, wrong) = (rng.below(18), rng.below(4));
            if clocks_in_bounds { 0.991 + small as f64 / 1000.0 } else { [0.25, 0.6, 1.0, 3.0][wrong as usize] }
        };
        let first_nodes = if is_large { LARGE_NODES } else { FOUNDERS };
        let rates = (0..NODES.max(first_nodes)).map(|_| rate()).collect();
        let has_idle_topic = count > 1 && rng.below(2) == 0 && !is_keyed;
        let away = (rng.below(3) == 0 && !is_keyed).then(|| 1 + rng.below(FOUNDERS));
        let disks_are_late = rng.below(2) == 0;
        // The time limits of the check assume good clocks, and the specifications do not describe its topic.
        let has_lasting_fault = seed % 3 == 1 && clocks_in_bounds && !is_large && !features.is_specified();
        Plan {
            features,
            has_mirror: seed % 4 == 2 && !features.is_specified(),
            // A separate generator leaves the seed's other draws as they are.
            has_group_extensions: Rng::new(seed.rotate_left(32)).below(2) == 0,
            first_nodes,
            topics,
            segment_bytes,
            slowest,
            rates,
            clocks_in_bounds,
            limits,
            fragile,
            has_idle_topic,
            away,
            disks_are_late,
            lasting_fault: has_lasting_fault.then(|| LASTING_FAULTS[(seed / 3) as usize % LASTING_FAULTS.len()]),
            liveness: None,
        }
    }

    /// Returns true if the run has the features that an injected bug needs, and no others, which would only slow the
    /// search down. Also leaves out the runs whose faults or checks are unlikely to reveal the bug.
    pub fn suits(&self, bug: Bug) -> bool {
        if let Some(liveness) = &self.liveness {
            if bug == Bug::SlowMajorityGivesUp {
                return liveness.slow_fsync_ms >= Some(1500);
            }
            if bug == Bug::FullLinkTakenForFailure {
                return liveness.has_full_links;
            }
            let is_half_broken =
                |kind: &Kind| matches!(kind, Kind::Inbound(_) | Kind::Outbound(_) | Kind::SmallPackets);
            return liveness.faults.iter().any(|(role, kind)| {
                is_half_broken(kind) && (*role == Role::RaftLeader) == (bug == Bug::ExcludedLeaderFollowed)
            });
        }
        let needed: &[Feature] = match bug {
            Bug::BatchAfterMarker
            | Bug::DelayedEndAccepted
            | Bug::FollowerRejectsOffset
            | Bug::EmptyAbortKeepsEpoch
            | Bug::LookupCrossesGap
            | Bug::LookupStopsAtSegment
            | Bug::MarkerInAnySegment
            | Bug::RecoveryAdvancesStable
            | Bug::RewriteOmitsPending
            | Bug::VerificationOutlivesSegment => &[Feature::Transactions],
            Bug::CompactsUnsynced
            | Bug::IncompletePassRecorded
            | Bug::ProducerHeaderRemoved
            | Bug::ReadMixesChains
            | Bug::SwappedNewestFirst => &[Feature::Transactions, Feature::Compaction],
            Bug::CompactionStarvesRepair => &[Feature::Compaction, Feature::Repair],
            Bug::DecommissionUnchecked => &[Feature::Settings, Feature::Decommission],
            Bug::UnfetchedReplicaListed => &[Feature::Settings, Feature::Repair],
            Bug::BucketErrorSkips
            | Bug::EvictedUnverified
            | Bug::ForeignPassIgnored
            | Bug::ForeignTokenIgnored
            | Bug::SealTimeTrusted
            | Bug::SweepIgnoresAttempts => &[Feature::Tiering],
            // All replicas must lose an offloaded record. Blackouts cause that, and only keyed runs have them.
            Bug::LossIgnoresBucket => &[Feature::Transactions, Feature::Tiering],
            // With retention, three idempotent producers write and repeat their requests.
            Bug::ReplaySkipsEvicted => &[Feature::Retention, Feature::Settings, Feature::Tiering],
            Bug::AbortedRecordAcquired => &[Feature::Transactions, Feature::ShareGroup],
            Bug::UnsentRecordsStayLocked => &[Feature::Retention, Feature::Tiering, Feature::ShareGroup],
            // A share group needs keyed records. Retention brings them without another coordinator.
            Bug::CheckpointOmitsUnfinished
            | Bug::CloseIgnoresToken
            | Bug::FinishedBeforeDeadLetter
            | Bug::RepliedBeforeCommit
            | Bug::ReturnIgnoresToken => &[Feature::Retention, Feature::ShareGroup],
            Bug::FailureNeverEnds | Bug::FailureNotReported | Bug::RangeNotRecorded => {
                &[Feature::Retention, Feature::Settings]
            }
            _ => &[Feature::Settings],
        };
        let can_show = match bug {
            Bug::CompactsUnsynced | Bug::LookupCrossesGap | Bug::LossIgnoresBucket => self.limits.blackouts,
            // Only with two replicas does one response tell where the segment ends.
            Bug::CopiedBeforeAllReplied => self.away.is_some() && !self.limits.three_nodes,
            Bug::CopiesSharePosition | Bug::CrashForgotten => self.has_topic(Durability::PageCache),
            Bug::RangeNotRecorded => self.has_topic(Durability::Synced),
            Bug::JournalNotReplayed => self.limits.power && self.has_topic(Durability::Synced),
            Bug::HighWatermarkByLeaseOnly
            | Bug::LeaseFromReply
            | Bug::LeasesForgotten
            | Bug::UnsentRecordsStayLocked => self.clocks_in_bounds,
            Bug::DecommissionUnchecked | Bug::UnfetchedReplicaListed => !self.limits.power,
            Bug::FailureNeverEnds | Bug::FailureNotReported => self.lasting_fault.is_some(),
            _ => true,
        };
        can_show && !self.is_large() && self.features == Features::of(needed.iter().copied())
    }
}
