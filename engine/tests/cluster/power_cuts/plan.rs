//! What happens in one run: everything is drawn from its seed.

use std::fmt;

use walrus_common::types::Durability;
use walrus_faults::DiskCache;

use crate::support::dice::Dice;

/// A cluster, its topics, and how it loses its power.
#[derive(Debug, Clone)]
pub struct Plan {
    pub seed: u64,
    pub nodes: u64,
    pub durability: Durability,
    pub segment_entries: u64,
    /// Topics beside the one that is read all the time.
    pub more_topics: u64,
    /// How often the page-cache tier is flushed.
    pub flush_interval_ms: u64,
    /// All on the same data.
    pub cuts: Vec<Cut>,
}

/// A power cut.
#[derive(Debug, Clone, Copy)]
pub struct Cut {
    pub moment: Moment,
    pub who: Who,
    pub cache: DiskCache,
}

/// When it comes.
#[derive(Debug, Clone, Copy)]
pub enum Moment {
    /// After so many more records were acknowledged.
    UnderLoad { records: u64 },
    /// So long after the nodes were started again.
    StartingUp { after_ms: u64 },
    /// So long after a node came back with an empty disk.
    Repairing { node: u64, after_ms: u64 },
}

/// Whom it hits.
#[derive(Debug, Clone, Copy)]
pub enum Who {
    All,
    One(u64),
}

impl Plan {
    /// What this seed stands for.
    pub fn draw(seed: u64) -> Self {
        let mut dice = Dice(seed);
        let nodes = dice.one_of(&[1, 3]);
        let cuts = 2 + dice.below(3);
        Plan {
            seed,
            nodes,
            durability: dice.one_of(&[Durability::Synced, Durability::PageCache]),
            segment_entries: dice.one_of(&[20, 300, 3_000, 1_000_000]),
            // Beyond 64 a start replays the journal in another way.
            more_topics: dice.one_of(&[0, 5, 100]),
            flush_interval_ms: dice.one_of(&[100, 3_600_000]),
            cuts: (0..cuts).map(|number| Cut::draw(&mut dice, nodes, number == 0)).collect(),
        }
    }
}

impl Cut {
    fn draw(dice: &mut Dice, nodes: u64, first: bool) -> Self {
        let moment = match dice.below(3) {
            0 if !first => Moment::StartingUp { after_ms: dice.below(600) },
            // Once at most, so that no second disk is lost before the first one is filled again.
            1 if first && nodes > 1 => Moment::Repairing { node: 1 + dice.below(nodes), after_ms: dice.below(2_000) },
            _ => Moment::UnderLoad { records: 50 + dice.below(2_000) },
        };
        let who = if nodes > 1 && dice.below(3) == 0 { Who::One(1 + dice.below(nodes)) } else { Who::All };
        let cache = if dice.below(2) == 0 { DiskCache::Lost } else { DiskCache::HalfWritten(dice.next()) };
        Cut { moment, who, cache }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plan { seed, nodes, durability, segment_entries, more_topics, flush_interval_ms, cuts } = self;
        write!(
            f,
            "seed {seed}: nodes {nodes}, {durability}, segments of {segment_entries}, topics {}",
            more_topics + 1
        )?;
        write!(f, ", flushed every {flush_interval_ms} ms, cuts")?;
        cuts.iter().try_for_each(|cut| {
            let (who, cache) = (cut.who, if cut.cache == DiskCache::Lost { "" } else { ", half written" });
            write!(f, " [{:?}, {who:?}{cache}]", cut.moment)
        })
    }
}
