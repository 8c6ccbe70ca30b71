//! Checks that a batch of seeds exercises every mechanism that its plans enable.

use std::fmt;

use walrus_common::sim::uses::{ALL, Mechanism, counts};
use walrus_common::types::Durability;

use crate::features::Feature;
use crate::plan::Plan;
use crate::run::has_false_pressures;

/// A mechanism must run in a batch if this many of its seeds enable it. Fewer can all miss it by chance.
const ENABLING_SEEDS_MIN: usize = 8;
/// The start of the line in which a seed's process reports its uses.
const PREFIX: &str = "uses: ";

/// The uses of each mechanism, in the order of [`ALL`].
#[derive(Default)]
pub struct Uses([u64; ALL.len()]);

impl Uses {
    pub fn of_this_run() -> Self {
        Uses(counts())
    }

    /// Adds the uses in the output of a seed that has passed.
    pub fn add_reported(&mut self, output: &str) {
        let line = output.lines().find_map(|line| line.strip_prefix(PREFIX)).expect("a seed reports its uses");
        for (total, item) in self.0.iter_mut().zip(line.split(", ")) {
            let (count, _) = item.split_once(' ').expect("a count and a name");
            *total += count.parse::<u64>().expect("a count");
        }
    }

    /// Returns false if a mechanism never ran although enough of the `seeds` enable it.
    pub fn check(&self, seeds: &[u64]) -> bool {
        let mut succeeded = true;
        for ((name, mechanism), count) in ALL.into_iter().zip(self.0) {
            let enabling = seeds.iter().filter(|seed| is_enabled(mechanism, **seed)).count();
            if count == 0 && enabling >= ENABLING_SEEDS_MIN {
                println!("simulation: FAILED: there were no {name}, although {enabling} seeds enable them");
                succeeded = false;
            }
        }
        succeeded
    }
}

impl fmt::Display for Uses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let items: Vec<String> = ALL.iter().zip(self.0).map(|((name, _), count)| format!("{count} {name}")).collect();
        write!(f, "{PREFIX}{}", items.join(", "))
    }
}

/// Returns true if the seed has the topics and the clients that lead to the mechanism.
fn is_enabled(mechanism: Mechanism, seed: u64) -> bool {
    let plan = Plan::of_seed(seed);
    let features = plan.features;
    let deletes_segments = features.has_any([Feature::Retention, Feature::Compaction, Feature::Tiering]);
    let has_group = features.has_any([Feature::ClassicGroup, Feature::ConsumerGroup, Feature::ShareGroup]);
    match mechanism {
        Mechanism::Journal | Mechanism::LargeWrite | Mechanism::TailRead => plan.has_topic(Durability::Synced),
        Mechanism::DurableRange => plan.has_topic(Durability::Synced) && deletes_segments,
        Mechanism::JournalCopy => plan.has_topic(Durability::PageCache),
        Mechanism::FileReuse => plan.has_topic(Durability::PageCache) && deletes_segments,
        Mechanism::DeferredFsync => plan.has_topic(Durability::PageCache) && has_group,
        Mechanism::MoveForPressure => has_false_pressures(seed),
        // Only these runs have the consumer that names a rack, and starts at any node.
        Mechanism::Referral | Mechanism::ForwardedFetch => features.is_keyed(),
        // Only these have the producer that stays with its node.
        Mechanism::ForwardedProduce => !features.is_keyed(),
    }
}
