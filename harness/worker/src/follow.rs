//! Consumers that follow the end of the log during a load. They verify every record, and time it in an open loop.
//!
//! Producers wait while the slowest consumer is too far behind. Retention therefore never has a right to delete a
//! record that is still unread, and throughput counts only what the consumers can also read.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use walrus_drivers::{Consumer, DriverError, GroupMember, Session, Setup};

use super::read::{FETCH_WAIT, IDLE_TIMEOUT};
use crate::histogram::Latencies;
use crate::load::Schedule;
use crate::protocol::Load;
use crate::record::Assignment;
use crate::verify::{AckedSet, TopicVerifier, Verification};

/// Members of each consumer group.
const MEMBERS: usize = 2;
/// Maximum number of records by which a group may be behind in a partition.
const LAG_MAX: u64 = 4096;
/// Timeout for the groups to become stable.
const JOIN_TIMEOUT: Duration = Duration::from_mins(1);
/// Interval at which the consumers' state is polled before and after the load.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The state shared by all consumers. Without groups, one consumer per topic forms the only group.
#[derive(Debug)]
pub(super) struct Followers {
    assignment: Assignment,
    /// Prefix of the group ids, if there are groups. It is unique, because a killed worker's members linger.
    group_prefix: Option<String>,
    /// Indexed by group, then partition.
    partitions: Vec<Vec<Followed>>,
    /// The number of partitions that each consumer reads.
    assigned: Vec<AtomicUsize>,
    /// Records that all producers together may be ahead.
    lead_max: u64,
    /// Records that the producers have reserved with [`Self::may_send`].
    reserved: AtomicU64,
    pub(super) schedule: OnceLock<Schedule>,
    is_stopped: AtomicBool,
}

/// One group's progress in one partition.
#[derive(Debug)]
struct Followed {
    /// Contended only while a rebalance moves the partition.
    verifier: Mutex<TopicVerifier>,
    records: AtomicU64,
}

impl Followed {
    fn verifier(&self) -> MutexGuard<'_, TopicVerifier> {
        self.verifier.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Followers {
    pub(super) fn new(setup: &Setup, load: &Load) -> Followers {
        let assignment = Assignment::of(setup);
        let names = setup.partition_names();
        let groups = load.groups.max(u32::from(load.tail)) as usize;
        let consumers = if load.groups > 0 { MEMBERS } else { names.len() };
        let followed = |(topic, name): (usize, &String)| Followed {
            verifier: Mutex::new(TopicVerifier::live(assignment, topic, name)),
            records: AtomicU64::new(0),
        };
        let lag_max = setup.retention_bytes.map(|bytes| LAG_MAX.min(bytes / load.record_bytes.max as u64));
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Followers {
            assignment,
            group_prefix: (load.groups > 0).then(|| format!("{}-{}", setup.topics[0], now.as_millis())),
            partitions: (0..groups).map(|_| names.iter().enumerate().map(followed).collect()).collect(),
            assigned: (0..groups * consumers).map(|_| AtomicUsize::new(0)).collect(),
            lead_max: lag_max.map_or(u64::MAX, |records| records * names.len() as u64),
            reserved: AtomicU64::new(0),
            schedule: OnceLock::new(),
            is_stopped: AtomicBool::new(false),
        }
    }

    /// Returns the number of consumers. Each needs a thread that calls [`Self::run`].
    pub(super) fn consumers(&self) -> usize {
        self.assigned.len()
    }

    /// Reserves the right to send `records` more records, unless the consumers are too far behind. Producers write to
    /// the partitions in turn, so the partition with the fewest records read is the one that lags most.
    pub(super) fn may_send(&self, records: u64) -> bool {
        let slowest = self.partitions.iter().flatten().map(|followed| followed.records.load(Relaxed)).min();
        let Some(slowest) = slowest else { return true };
        let sent_max = (slowest * u64::from(self.assignment.topics)).saturating_add(self.lead_max);
        let reserve = |reserved: u64| Some(reserved + records).filter(|sent| *sent <= sent_max);
        self.reserved.fetch_update(Relaxed, Relaxed, reserve).is_ok()
    }

    /// Runs one consumer until [`Self::stop`], and returns its end-to-end latencies. A failure stops all consumers.
    pub(super) fn run(&self, session: &dyn Session, consumer: usize) -> Result<Latencies, DriverError> {
        self.consume(session, consumer).inspect_err(|_| self.stop())
    }

    fn consume(&self, session: &dyn Session, consumer: usize) -> Result<Latencies, DriverError> {
        let (group, mut member) = match &self.group_prefix {
            Some(prefix) => (consumer / MEMBERS, session.join(&format!("{prefix}-{}", consumer / MEMBERS))?),
            None => (0, Box::new(Alone(consumer, session.consumer(consumer, true)?)) as Box<dyn GroupMember>),
        };
        let mut latencies = Latencies::default();
        let mut has_records = false;
        while !self.is_stopped() {
            if !has_records {
                self.assigned[consumer].store(member.assigned(), Relaxed);
            }
            let records = member.fetch(FETCH_WAIT, &mut |topic, record| {
                let followed = &self.partitions[group][topic];
                let Some(header) = followed.verifier().accept(record) else { return };
                followed.records.fetch_add(1, Relaxed);
                let Some(schedule) = self.schedule.get() else { return };
                let topics = self.assignment.topics_of(header.producer);
                let slot = self.assignment.slot_of(topic);
                let number = header.sequence * topics + slot;
                if let Some(latency) = schedule.latency(header.producer, number, Instant::now()) {
                    latencies.record(latency);
                }
            })?;
            has_records |= records > 0;
        }
        Ok(latencies)
    }

    /// Waits until every consumer has its share of the partitions.
    pub(super) fn wait_ready(&self) -> Result<(), DriverError> {
        let deadline = Instant::now() + JOIN_TIMEOUT;
        loop {
            let assigned: Vec<usize> = self.assigned.iter().map(|count| count.load(Relaxed)).collect();
            if !assigned.contains(&0) && assigned.iter().sum::<usize>() == self.partitions.iter().flatten().count() {
                return Ok(());
            }
            if self.is_stopped() || Instant::now() > deadline {
                return Err(DriverError::System(format!("the consumers were not ready within {JOIN_TIMEOUT:?}")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until the consumers have reached the last acknowledged records, or no longer receive any.
    pub(super) fn catch_up(&self, acked_sets: &[AckedSet]) {
        let all = || self.partitions.iter().flatten();
        all().for_each(|followed| followed.verifier().learn(acked_sets));
        let mut seen = 0;
        let mut seen_at = Instant::now();
        while !self.is_stopped() && seen_at.elapsed() < IDLE_TIMEOUT && !all().all(|one| one.verifier().is_complete()) {
            std::thread::sleep(POLL_INTERVAL);
            let records = all().map(|followed| followed.records.load(Relaxed)).sum();
            if records > seen {
                seen = records;
                seen_at = Instant::now();
            }
        }
    }

    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Relaxed)
    }

    /// Returns the findings of all groups together. Call this after [`Self::catch_up`].
    pub(super) fn finish(self) -> Verification {
        let mut sum = Verification::default();
        for followed in self.partitions.into_iter().flatten() {
            sum.add(&followed.verifier.into_inner().unwrap_or_else(PoisonError::into_inner).finish());
        }
        sum
    }
}

/// A consumer of the topic with this index, outside of any group.
struct Alone<'a>(usize, Box<dyn Consumer + 'a>);

impl GroupMember for Alone<'_> {
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(usize, &[u8])) -> Result<usize, DriverError> {
        self.1.fetch(wait, &mut |record| sink(self.0, record))
    }

    fn assigned(&self) -> usize {
        1
    }
}
