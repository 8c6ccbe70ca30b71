//! The features that a seed combines. Each is drawn independently, because most faults sit where two of them meet.
//! Running all of them in every seed would be slow, and would hide the faults that need a quiet cluster.

use std::fmt;

use crate::faults::Rng;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// Transactional producers.
    Transactions,
    /// All topics are compacted, with frequent passes and tombstones that expire.
    Compaction,
    /// The last topic keeps only a few segments.
    Retention,
    /// A consumer group with the classic protocol.
    ClassicGroup,
    /// A consumer group with the protocol of KIP-848.
    ConsumerGroup,
    /// A disk is replaced as the faults end, and must be filled under load.
    Repair,
    /// A node is decommissioned during the faults, and must leave and join again under load.
    Decommission,
    /// An admin client keeps changing the settings of topics.
    Settings,
    /// All topics are offloaded to a bucket with faults of its own, and keep little on the disks.
    Tiering,
    /// A share group with a dead-letter topic consumes all topics. Only runs with keyed records have it.
    ShareGroup,
}

/// Each feature, and the percentage of seeds that draw it.
const SHARES: [(Feature, u64); 10] = [
    (Feature::Transactions, 35),
    (Feature::Compaction, 35),
    (Feature::Retention, 20),
    (Feature::ClassicGroup, 25),
    (Feature::ConsumerGroup, 25),
    (Feature::Repair, 30),
    (Feature::Decommission, 25),
    (Feature::Settings, 50),
    (Feature::Tiering, 20),
    (Feature::ShareGroup, 35),
];

/// A set of features.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Features(u16);

impl Features {
    /// Tiering and share groups have a separate generator, so that a seed has the same plan with and without them.
    pub fn draw(seed: u64, rng: &mut Rng) -> Self {
        let mut separate = Rng::new(!seed);
        let mut features = Features(0);
        for (feature, percent) in SHARES {
            let is_drawn = match feature {
                Feature::Tiering => separate.below(100) < percent,
                Feature::ShareGroup => separate.below(100) < percent && features.is_keyed(),
                _ => rng.below(100) < percent,
            };
            features.0 |= Features::of(is_drawn.then_some(feature)).0;
        }
        features
    }

    pub fn of(features: impl IntoIterator<Item = Feature>) -> Self {
        Features(features.into_iter().fold(0, |bits, feature| bits | (1 << feature as u8)))
    }

    pub fn without(self, features: impl IntoIterator<Item = Feature>) -> Self {
        Features(self.0 & !Features::of(features).0)
    }

    pub fn has(self, feature: Feature) -> bool {
        self.has_any([feature])
    }

    pub fn has_any(self, features: impl IntoIterator<Item = Feature>) -> bool {
        self.0 & Features::of(features).0 != 0
    }

    /// Returns true if the load consists of Kafka producers of keyed records and of `read_committed` consumers.
    /// Otherwise it consists of text clients and an idempotent producer, whose checker needs every record of the log.
    pub fn is_keyed(self) -> bool {
        self.has_any([Feature::Transactions, Feature::Compaction, Feature::Retention])
    }

    /// Returns true if the specifications describe the run. They have no segments that are trimmed, evicted or replaced,
    /// which also rules out the logs of coordinators.
    pub fn is_specified(self) -> bool {
        !self.is_keyed() && !self.has_any([Feature::ClassicGroup, Feature::ConsumerGroup, Feature::Tiering])
    }
}

impl fmt::Debug for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(SHARES.iter().map(|(feature, _)| feature).filter(|it| self.has(**it))).finish()
    }
}
