//! Decides which producer writes which record to which partition.
//!
//! Producer p of P owns the topics p, p+P, p+2P … of T. With more producers than topics, it owns topic p mod T. It
//! writes to its topics in turn, and visits the partitions of each in a fixed cycle. A *turn* of the cycle takes one
//! record. A *sticky* producer takes several in each turn after the first cycle, which opens every partition early.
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
        Assignment { producers, topics, cycle: Arc::new(Cycle::new(&order, turns.len(), 1)) }
    }

    /// Creates an assignment whose producers stay with a partition for so many `records`. The order is shuffled,
    /// because neighbouring partitions often have the same consumer.
    pub fn sticky(producers: u32, topics: u32, partitions: u32, records: u64) -> Assignment {
        let mut order: Vec<usize> = (0..partitions as usize).collect();
        order.sort_by_key(|partition| Random::new(*partition as u64).next());
        Assignment { producers, topics, cycle: Arc::new(Cycle::new(&order, order.len(), records)) }
    }

    pub fn of(setup: &Setup) -> Assignment {
        let topics = setup.topics.len() as u32;
        match setup.sticky_records {
            Some(records) => Assignment::sticky(setup.producers, topics, setup.partitions, records),
            None => Assignment::new(setup.producers, topics, setup.partitions, setup.key_skew),
        }
    }

    /// Returns the relative load of each partition in the long run, if all topics get the same.
    pub fn weights(&self) -> Vec<u64> {
        let of_topic: Vec<u64> = self.cycle.positions.iter().map(|turns| turns.len() as u64).collect();
        of_topic.repeat(self.topics as usize)
    }

    /// Returns where `producer` writes.
    pub fn route(&self, producer: u32) -> Route {
        let first_topic = producer % self.topics;
        // Sticky producers that started together would all write to the same partition at any time.
        let spread = if self.cycle.turn_records > 1 { self.cycle.partitions() } else { 0 };
        Route {
            first_partition: self.place_of(producer) * spread / self.producers_per_topic() as usize,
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
    /// The partition of the first slot in each topic.
    first_partition: usize,
    first_topic: usize,
    topic_step: usize,
    topics: u64,
    cycle: Arc<Cycle>,
}

impl Route {
    pub fn slots(&self) -> usize {
        self.topics as usize * self.cycle.partitions()
    }

    /// Returns the number of records in the first cycle, after which the order of the slots repeats.
    pub fn period(&self) -> u64 {
        self.topics * self.cycle.len()
    }

    pub fn partition(&self, slot: usize) -> usize {
        let partitions = self.cycle.partitions();
        (self.first_topic + slot / partitions * self.topic_step) * partitions
            + (slot + self.first_partition) % partitions
    }

    /// Returns the slot of one of the producer's partitions.
    pub fn slot_of(&self, partition: usize) -> usize {
        let partitions = self.cycle.partitions();
        partition / partitions / self.topic_step * partitions
            + (partition + partitions - self.first_partition) % partitions
    }

    /// Returns the slot and the sequence of the record with this number.
    pub fn locate(&self, number: u64) -> (usize, u64) {
        let (turn, in_turn) = self.cycle.turn_of(number / self.topics, self.cycle.len());
        let (partition, rank) = self.cycle.turns[(turn % self.cycle.len()) as usize];
        let per_cycle = self.cycle.positions[partition].len() as u64;
        let sequence = self.cycle.records_in(turn / self.cycle.len() * per_cycle + rank, per_cycle) + in_turn;
        ((number % self.topics) as usize * self.cycle.partitions() + partition, sequence)
    }

    /// The inverse of [`Self::locate`]. Returns `u64::MAX` if no record can have this slot and sequence.
    pub fn number(&self, slot: usize, sequence: u64) -> u64 {
        let (topic, positions) = self.parts(slot);
        let per_cycle = positions.len() as u64;
        let (own_turn, in_turn) = self.cycle.turn_of(sequence, per_cycle);
        let Some(cycles) = own_turn.checked_div(per_cycle) else { return u64::MAX };
        let turn = cycles.saturating_mul(self.cycle.len()).saturating_add(positions[(own_turn % per_cycle) as usize]);
        let in_topic = self.cycle.records_in(turn, self.cycle.len()).saturating_add(in_turn);
        in_topic.saturating_mul(self.topics).saturating_add(topic)
    }

    /// Returns how many of the records before `number` go to `slot`.
    pub fn count_before(&self, slot: usize, number: u64) -> u64 {
        let (topic, positions) = self.parts(slot);
        let in_topic = number.saturating_sub(topic).div_ceil(self.topics);
        let (turn, in_turn) = self.cycle.turn_of(in_topic, self.cycle.len());
        let current = turn % self.cycle.len();

        let per_cycle = positions.len() as u64;
        let in_last_cycle = positions.partition_point(|position| *position < current);
        let in_current = if positions.get(in_last_cycle) == Some(&current) { in_turn } else { 0 };
        self.cycle.records_in(turn / self.cycle.len() * per_cycle + in_last_cycle as u64, per_cycle) + in_current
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
    /// The records of each turn after the first cycle.
    turn_records: u64,
}

impl Cycle {
    /// Creates the cycle that visits the partitions in this order.
    fn new(order: &[usize], partitions: usize, turn_records: u64) -> Cycle {
        let mut turns = Vec::with_capacity(order.len());
        let mut positions = vec![Vec::new(); partitions];
        for (position, &partition) in (0..).zip(order) {
            turns.push((partition, positions[partition].len() as u64));
            positions[partition].push(position);
        }
        Cycle { turns, positions, turn_records }
    }

    /// Returns the records in the first `turns` of a topic or a partition that has `per_cycle` turns in a cycle.
    fn records_in(&self, turns: u64, per_cycle: u64) -> u64 {
        turns.saturating_sub(per_cycle).saturating_mul(self.turn_records).saturating_add(turns.min(per_cycle))
    }

    /// The inverse of [`Self::records_in`]. Returns the turn of a record, and how many records of that turn precede it.
    fn turn_of(&self, record: u64, per_cycle: u64) -> (u64, u64) {
        let later = record.saturating_sub(per_cycle);
        (record.min(per_cycle) + later / self.turn_records, later % self.turn_records)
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
            let skewed = skews.map(|skew| Assignment::new(producers, topics, partitions, skew));
            for assignment in skewed.into_iter().chain([Assignment::sticky(producers, topics, partitions, 3)]) {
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

    #[test]
    fn sticky_producers_open_every_partition_and_then_stay_with_different_ones() {
        let assignment = Assignment::sticky(2, 1, 4, 3);
        let [first, second] = [0, 1].map(|producer| {
            let route = assignment.route(producer);
            (0..16).map(|number| route.partition(route.locate(number).0)).collect::<Vec<_>>()
        });
        let (opened, later) = first.split_at(4);
        assert!((0..4).all(|partition| opened.contains(&partition)));
        assert_eq!(later, opened.iter().flat_map(|partition| [*partition; 3]).collect::<Vec<_>>());
        assert!(first.iter().zip(&second).all(|(one, other)| one != other));
    }

    fn check_route(assignment: &Assignment, producer: u32) {
        let route = assignment.route(producer);
        let mut sent = vec![0; route.slots()];
        for number in 0..8 * route.period() {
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
