//! Consumers that follow the end of the log during a load. They verify every record, and time it in an open loop.
//!
//! In a closed loop or with retention, producers wait while the slowest consumer is too far behind. Throughput therefore
//! counts only what the consumers can also read, and retention never has a right to delete a record that is still unread.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use walrus_drivers::{Consumer, DriverError, GroupMember, Session, Setup};

use super::read::{FETCH_WAIT, IDLE_TIMEOUT};
use crate::assignment::{Assignment, Route};
use crate::histogram::Latencies;
use crate::load::Schedule;
use crate::protocol::Load;
use crate::verify::{AckedSet, TopicVerifier, Verification};

/// A group may be behind by this many of the producers' windows, so that they do not wait for consumers that keep up.
const LAG_WINDOWS: u64 = 4;
/// It may always be behind by this many bytes in each partition, if the retention allows that.
const LAG_BYTES_MIN: u64 = 4 << 20;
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
    /// Records by which a producer may be ahead in a partition, if there is a limit.
    lead_max: Option<u64>,
    pub(super) schedule: OnceLock<Schedule>,
    is_paused: AtomicBool,
    is_stopped: AtomicBool,
}

/// One group's progress in one partition.
#[derive(Debug)]
struct Followed {
    /// Contended only while a rebalance moves the partition.
    verifier: Mutex<TopicVerifier>,
    /// For each producer of the partition, the sequence after the last record that was read.
    reached: Vec<AtomicU64>,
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
        let consumers = if load.groups > 0 { load.members as usize } else { names.len() };
        let followed = |(topic, name): (usize, &String)| Followed {
            verifier: Mutex::new(TopicVerifier::live(&assignment, topic, name)),
            reached: assignment.producers_of(topic).map(|_| AtomicU64::new(0)).collect(),
        };

        let producers = assignment.producers_per_topic();
        let lag_bytes =
            LAG_BYTES_MIN.max(LAG_WINDOWS * setup.in_flight_bytes * producers / u64::from(setup.partitions));
        // The other half of the retention covers the records that a producer sends between two checks.
        let lag_bytes = setup.retention_bytes.map_or(lag_bytes, |bytes| lag_bytes.min(bytes / 2));
        let has_limit = groups > 0 && (load.rate_per_s.is_none() || setup.retention_bytes.is_some());

        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Followers {
            group_prefix: (load.groups > 0).then(|| format!("{}-{}", setup.topics[0], now.as_millis())),
            partitions: (0..groups).map(|_| names.iter().enumerate().map(followed).collect()).collect(),
            assigned: (0..groups * consumers).map(|_| AtomicUsize::new(0)).collect(),
            lead_max: has_limit.then(|| lag_bytes / producers / load.record_bytes.max as u64),
            assignment,
            schedule: OnceLock::new(),
            is_paused: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
        }
    }

    /// Returns the number of consumers. Each needs a thread that calls [`Self::run`].
    pub(super) fn consumers(&self) -> usize {
        self.assigned.len()
    }

    /// Returns false if any group is too far behind `producer`, which has sent `sent` records along `route`.
    pub(super) fn may_send(&self, producer: u32, route: &Route, sent: u64) -> bool {
        let Some(lead_max) = self.lead_max else { return true };
        let place = self.assignment.place_of(producer);
        (0..route.slots()).all(|slot| {
            let needed = route.count_before(slot, sent).saturating_sub(lead_max);
            self.partitions.iter().all(|group| group[route.partition(slot)].reached[place].load(Relaxed) >= needed)
        })
    }

    /// Runs one consumer until [`Self::stop`], and returns its end-to-end latencies. A failure stops all consumers.
    pub(super) fn run(&self, session: &dyn Session, consumer: usize) -> Result<Latencies, DriverError> {
        self.consume(session, consumer).inspect_err(|_| self.stop())
    }

    fn consume(&self, session: &dyn Session, consumer: usize) -> Result<Latencies, DriverError> {
        let (group, mut member) = match &self.group_prefix {
            Some(prefix) => {
                let group = consumer % self.partitions.len();
                (group, session.join(&format!("{prefix}-{group}"))?)
            }
            None => (0, Box::new(Alone(consumer, session.consumer(consumer, true)?)) as Box<dyn GroupMember>),
        };
        let mut latencies = Latencies::default();
        let mut has_records = false;
        let mut is_paused = false;
        while !self.is_stopped() {
            if is_paused != self.is_paused.load(Relaxed) {
                is_paused = !is_paused;
                member.set_paused(is_paused)?;
            }
            if !has_records {
                self.assigned[consumer].store(member.assigned(), Relaxed);
            }
            let records = member.fetch(FETCH_WAIT, &mut |topic, record| {
                let followed = &self.partitions[group][topic];
                let Some((header, number)) = followed.verifier().accept(record) else { return };
                followed.reached[self.assignment.place_of(header.producer)].fetch_max(header.sequence + 1, Relaxed);
                let Some(schedule) = self.schedule.get() else { return };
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
        self.set_paused(false);
        let all = || self.partitions.iter().flatten();
        all().for_each(|followed| followed.verifier().learn(acked_sets));
        let mut seen = 0;
        let mut seen_at = Instant::now();
        while !self.is_stopped() && seen_at.elapsed() < IDLE_TIMEOUT && !all().all(|one| one.verifier().is_complete()) {
            std::thread::sleep(POLL_INTERVAL);
            let records = self.read_records().sum();
            if records > seen {
                seen = records;
                seen_at = Instant::now();
            }
        }
    }

    /// Returns the number of records that each group has read.
    pub(super) fn read_records(&self) -> impl Iterator<Item = u64> {
        let of_partition =
            |followed: &Followed| followed.reached.iter().map(|reached| reached.load(Relaxed)).sum::<u64>();
        self.partitions.iter().map(move |group| group.iter().map(of_partition).sum())
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Relaxed);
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
