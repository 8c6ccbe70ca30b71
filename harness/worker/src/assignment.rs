//! Decides which producer writes which record to which partition.
//!
//! Producer p of P owns the topics p, p+P, p+2P … of T. With more producers than topics, it owns topic p mod T. It
//! writes to its topics in turn, and visits the partitions of each in a fixed cycle.
//!
//! A producer's records have the *numbers* 0, 1, 2 …, and each has a *sequence* among those of its producer and
//! partition. **Invariant:** either follows from the other by arithmetic, so verification needs no memory per record.

use std::sync::Arc;

use walrus_drivers::{KeySkew, Setup};

use crate::record::Random;

/// A cycle for skewed keys has this many turns per partition, and at least [`TURNS_MIN`]. One turn is the precision
/// with which a partition gets its share.
const TURNS_PER_PARTITION: usize = 32;
const TURNS_MIN: usize = 256;

/// The producers, topics and partitions of a load. Partitions are counted through all topics.
#[derive(Debug, Clone)]
pub struct Assignment {
    producers: u32,
    topics: u32,
    cycle: Arc<Cycle>,
}

impl Assignment {
    /// Creates an assignment with `partitions` per topic. Without `skew`, they get equal shares.
    pub fn new(producers: u32, topics: u32, partitions: u32, skew: Option<KeySkew>) -> Assignment {
        let turns = skew.map_or_else(|| vec![1; partitions as usize], |skew| skewed_turns(partitions as usize, skew));
        let mut order = interleave(&turns);
        if let Some(records) = skew.and_then(|skew| skew.shift_records) {
            order = with_shifts(&order, turns.len(), records as usize);
        }
        Assignment { producers, topics, cycle: Arc::new(Cycle::new(&order, turns.len())) }
    }

    pub fn of(setup: &Setup) -> Assignment {
        Assignment::new(setup.producers, setup.topics.len() as u32, setup.partitions, setup.key_skew)
    }

    /// Returns the relative load of each partition in the long run, if all topics get the same.
    pub fn weights(&self) -> Vec<u64> {
        let of_topic: Vec<u64> = self.cycle.positions.iter().map(|turns| turns.len() as u64).collect();
        of_topic.repeat(self.topics as usize)
    }

    /// Returns where `producer` writes.
    pub fn route(&self, producer: u32) -> Route {
        let first_topic = producer % self.topics;
        Route {
            first_topic: first_topic as usize,
            topic_step: self.producers as usize,
            topics: u64::from((self.topics - first_topic).div_ceil(self.producers)),
            cycle: Arc::clone(&self.cycle),
        }
    }

    /// Returns the producers that write to `partition`.
    pub fn producers_of(&self, partition: usize) -> impl Iterator<Item = u32> + use<> {
        let topic = (partition / self.cycle.partitions()) as u32;
        (topic % self.producers..self.producers).step_by(self.topics as usize)
    }

    /// Returns the position of `producer` in [`Self::producers_of`] each of its partitions.
    pub fn place_of(&self, producer: u32) -> usize {
        (producer / self.topics) as usize
    }

    /// Returns the most producers that share a topic.
    pub fn producers_per_topic(&self) -> u64 {
        u64::from(self.producers.div_ceil(self.topics))
    }
}

/// The partitions of one producer, which it counts as *slots* from 0.
#[derive(Debug, Clone)]
pub struct Route {
    first_topic: usize,
    topic_step: usize,
    topics: u64,
    cycle: Arc<Cycle>,
}

impl Route {
    pub fn slots(&self) -> usize {
        self.topics as usize * self.cycle.partitions()
    }

    /// Returns the number of records after which the order of the slots repeats.
    pub fn period(&self) -> u64 {
        self.topics * self.cycle.len()
    }

    pub fn partition(&self, slot: usize) -> usize {
        let partitions = self.cycle.partitions();
        (self.first_topic + slot / partitions * self.topic_step) * partitions + slot % partitions
    }

    /// Returns the slot of one of the producer's partitions.
    pub fn slot_of(&self, partition: usize) -> usize {
        let partitions = self.cycle.partitions();
        partition / partitions / self.topic_step * partitions + partition % partitions
    }

    /// Returns the slot and the sequence of the record with this number.
    pub fn locate(&self, number: u64) -> (usize, u64) {
        let in_topic = number / self.topics;
        let (partition, rank) = self.cycle.turns[(in_topic % self.cycle.len()) as usize];
        let sequence = in_topic / self.cycle.len() * self.cycle.positions[partition].len() as u64 + rank;
        ((number % self.topics) as usize * self.cycle.partitions() + partition, sequence)
    }

    /// The inverse of [`Self::locate`]. Returns `u64::MAX` if no record can have this slot and sequence.
    pub fn number(&self, slot: usize, sequence: u64) -> u64 {
        let (topic, positions) = self.parts(slot);
        let Some(cycles) = sequence.checked_div(positions.len() as u64) else { return u64::MAX };
        let position = positions[(sequence % positions.len() as u64) as usize];
        let in_topic = cycles.saturating_mul(self.cycle.len()).saturating_add(position);
        in_topic.saturating_mul(self.topics).saturating_add(topic)
    }

    /// Returns how many of the records before `number` go to `slot`.
    pub fn count_before(&self, slot: usize, number: u64) -> u64 {
        let (topic, positions) = self.parts(slot);
        let in_topic = number.saturating_sub(topic).div_ceil(self.topics);
        let in_last_cycle = positions.partition_point(|position| *position < in_topic % self.cycle.len());
        in_topic / self.cycle.len() * positions.len() as u64 + in_last_cycle as u64
    }

    /// Returns which of the producer's topics a slot belongs to, and its positions in the cycle.
    fn parts(&self, slot: usize) -> (u64, &[u64]) {
        let partitions = self.cycle.partitions();
        ((slot / partitions) as u64, &self.cycle.positions[slot % partitions])
    }
}

/// The order in which a producer visits the partitions of a topic.
#[derive(Debug)]
struct Cycle {
    /// The partition of each turn, and how many earlier turns it has.
    turns: Vec<(usize, u64)>,
    /// The turns of each partition, in ascending order. A partition without a key has none.
    positions: Vec<Vec<u64>>,
}

impl Cycle {
    /// Creates the cycle that visits the partitions in this order.
    fn new(order: &[usize], partitions: usize) -> Cycle {
        let mut turns = Vec::with_capacity(order.len());
        let mut positions = vec![Vec::new(); partitions];
        for (position, &partition) in (0..).zip(order) {
            turns.push((partition, positions[partition].len() as u64));
            positions[partition].push(position);
        }
        Cycle { turns, positions }
    }

    fn len(&self) -> u64 {
        self.turns.len() as u64
    }

    fn partitions(&self) -> usize {
        self.positions.len()
    }
}

/// Gives each partition its number of turns, at even distances, so that a hot one gets no long run of records.
fn interleave(turns_by_partition: &[u64]) -> Vec<usize> {
    let of_partition = |(partition, &count): (usize, &u64)| (0..count).map(move |rank| (partition, rank));
    let mut turns: Vec<(usize, u64)> = turns_by_partition.iter().enumerate().flat_map(of_partition).collect();
    let time = |&(partition, rank): &(usize, u64)| (rank as f64 + 0.5) / turns_by_partition[partition] as f64;
    turns.sort_by(|a, b| time(a).total_cmp(&time(b)));
    turns.into_iter().map(|(partition, _)| partition).collect()
}

/// Repeats `order` for so many `records`, then shifted by one partition, and so on until each has been the hottest.
fn with_shifts(order: &[usize], partitions: usize, records: usize) -> Vec<usize> {
    let shifted = |shift| order.iter().cycle().take(records).map(move |partition| (partition + shift) % partitions);
    (0..partitions).flat_map(shifted).collect()
}

/// Hashes the keys to the partitions, and returns each partition's turns in a cycle. By Zipf's law, the key of rank r
/// has the weight 1 / r^exponent.
fn skewed_turns(partitions: usize, skew: KeySkew) -> Vec<u64> {
    let mut weights = vec![0.0; partitions];
    for rank in 1..=skew.keys {
        let partition = Random::new(rank.into()).next() % partitions as u64;
        weights[partition as usize] += f64::from(rank).powf(-skew.exponent);
    }

    let turns = (partitions * TURNS_PER_PARTITION).max(TURNS_MIN) as f64;
    let total: f64 = weights.iter().sum();
    weights.iter().map(|weight| (weight / total * turns).round() as u64).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_record_has_one_place_and_the_place_leads_back_to_it() {
        let skew = |keys, exponent, shift_records| Some(KeySkew { keys, exponent, shift_records });
        let skews = [None, skew(1, 0.0, None), skew(50, 1.2, None), skew(50, 1.2, Some(70))];
        for (producers, topics, partitions) in [(10, 10, 1), (3, 10, 1), (64, 10, 1), (2, 1, 16), (2, 5, 3)] {
            for skew in skews {
                let assignment = Assignment::new(producers, topics, partitions, skew);
                (0..producers).for_each(|producer| check_route(&assignment, producer));

                let partitions = 0..(topics * partitions) as usize;
                let writers: usize = partitions.map(|partition| assignment.producers_of(partition).count()).sum();
                assert_eq!(writers, (0..producers).map(|producer| assignment.route(producer).slots()).sum::<usize>());
            }
        }
    }

    #[test]
    fn a_shift_passes_the_load_to_the_next_partition() {
        let assignment = Assignment::new(1, 1, 3, Some(KeySkew { keys: 1, exponent: 0.0, shift_records: Some(2) }));
        let slot = |number| assignment.route(0).locate(number).0;
        let shifts: Vec<usize> = (0..7).map(|number| (slot(number) + 3 - slot(0)) % 3).collect();
        assert_eq!(shifts, [0, 0, 1, 1, 2, 2, 0]);
        assert_eq!(assignment.weights(), [2, 2, 2]);
    }

    fn check_route(assignment: &Assignment, producer: u32) {
        let route = assignment.route(producer);
        let mut sent = vec![0; route.slots()];
        for number in 0..3 * route.period() {
            assert!((0..route.slots()).all(|slot| route.count_before(slot, number) == sent[slot]));
            let (slot, sequence) = route.locate(number);
            assert_eq!((sequence, route.number(slot, sequence)), (sent[slot], number));
            sent[slot] += 1;

            let partition = route.partition(slot);
            assert_eq!(route.slot_of(partition), slot);
            assert_eq!(assignment.producers_of(partition).nth(assignment.place_of(producer)), Some(producer));
        }
    }

    #[test]
    fn the_hottest_partition_gets_at_least_the_share_of_the_hottest_key() {
        let hottest = |keys, exponent| {
            let turns = skewed_turns(8, KeySkew { keys, exponent, shift_records: None });
            turns.iter().copied().max().unwrap_or(0) as f64 / turns.iter().sum::<u64>() as f64
        };
        assert!(hottest(100_000, 0.0) < 0.135);
        // The first key has 1 / ζ(2) of the records.
        assert!((0.6..0.9).contains(&hottest(100_000, 2.0)));
    }
}
