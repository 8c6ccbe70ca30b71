//! The plan of one run, derived entirely from its seed.

use std::fmt;

use walrus_common::types::Durability;
use walrus_faults::DiskCache;

use crate::support::rng::Rng;

/// A cluster, its topics and a sequence of power cuts.
#[derive(Debug, Clone)]
pub struct Plan {
    pub seed: u64,
    pub nodes: u64,
    pub durability: Durability,
    pub segment_entries: u64,
    /// Number of write-only topics, in addition to the busy, idle and empty ones.
    pub more_topics: u64,
    /// The fsync interval for page-cache durability.
    pub flush_interval_ms: u64,
    /// Applied in order to the same data directories.
    pub cuts: Vec<Cut>,
}

#[derive(Debug, Clone, Copy)]
pub struct Cut {
    pub moment: Moment,
    pub target: Target,
    pub cache: DiskCache,
}

/// When the power is cut.
#[derive(Debug, Clone, Copy)]
pub enum Moment {
    /// After this many further records have been acknowledged.
    UnderLoad { records: u64 },
    /// This long after the nodes were restarted.
    StartingUp { after_ms: u64 },
    /// This long after `node` was restarted with an empty disk.
    Repairing { node: u64, after_ms: u64 },
}

/// Which nodes lose power.
#[derive(Debug, Clone, Copy)]
pub enum Target {
    All,
    One(u64),
}

impl Plan {
    /// Generates the plan for `seed`.
    pub fn draw(seed: u64) -> Self {
        let mut rng = Rng(seed);
        let nodes = rng.one_of(&[1, 3]);
        let cuts = 2 + rng.below(3);
        Plan {
            seed,
            nodes,
            durability: rng.one_of(&[Durability::Synced, Durability::PageCache]),
            segment_entries: rng.one_of(&[20, 300, 3_000, 1_000_000]),
            // With more than 64 topics, start-up replays the journal on a different code path.
            more_topics: rng.one_of(&[0, 5, 100]),
            flush_interval_ms: rng.one_of(&[100, 3_600_000]),
            cuts: (0..cuts).map(|number| Cut::draw(&mut rng, nodes, number == 0)).collect(),
        }
    }
}

impl Cut {
    fn draw(rng: &mut Rng, nodes: u64, first: bool) -> Self {
        let moment = match rng.below(3) {
            0 if !first => Moment::StartingUp { after_ms: rng.below(600) },
            // At most once per run, so that no second disk is lost before the first has been repaired.
            1 if first && nodes > 1 => Moment::Repairing { node: 1 + rng.below(nodes), after_ms: rng.below(2_000) },
            _ => Moment::UnderLoad { records: 50 + rng.below(2_000) },
        };
        let target = if nodes > 1 && rng.below(3) == 0 { Target::One(1 + rng.below(nodes)) } else { Target::All };
        let cache = if rng.below(2) == 0 { DiskCache::Lost } else { DiskCache::HalfWritten(rng.next()) };
        Cut { moment, target, cache }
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
        write!(f, ", fsync every {flush_interval_ms} ms, cuts")?;
        cuts.iter().try_for_each(|cut| {
            let (target, cache) = (cut.target, if cut.cache == DiskCache::Lost { "" } else { ", half written" });
            write!(f, " [{:?}, {target:?}{cache}]", cut.moment)
        })
    }
}
