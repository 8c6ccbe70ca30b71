//! Counts how often each optional mechanism runs. A node does without one that fails, so no other check would notice
//! if the simulation stopped exercising it.

use std::cell::RefCell;

/// A mechanism whose uses are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mechanism {
    /// The shared journal has made a synced batch durable.
    Journal,
    /// A copy in the journal has replaced the fsync of a page-cache segment.
    JournalCopy,
    /// A synced write was too large for the journal.
    LargeWrite,
    /// The journal has recorded a range of a reused file.
    DurableRange,
    /// A read was served from the newest batches in memory.
    TailRead,
    /// A segment has overwritten an expired file.
    FileReuse,
    /// A batch of a synced segment was written without its fsync.
    DeferredFsync,
    /// A partition was handed over because a node was under pressure.
    MoveForPressure,
    /// A consumer was sent to another replica.
    Referral,
    /// A node has forwarded bytes from a producer with an old route.
    ForwardedProduce,
    /// A node has sent bytes to a consumer with an old route.
    ForwardedFetch,
}

/// All mechanisms, each with the name of what is counted.
pub const ALL: [(&str, Mechanism); 11] = [
    ("journaled batches", Mechanism::Journal),
    ("copies in the journal", Mechanism::JournalCopy),
    ("large synced writes", Mechanism::LargeWrite),
    ("ranges of reused files", Mechanism::DurableRange),
    ("reads of the tail", Mechanism::TailRead),
    ("reused files", Mechanism::FileReuse),
    ("deferred fsyncs", Mechanism::DeferredFsync),
    ("moves for pressure", Mechanism::MoveForPressure),
    ("referrals", Mechanism::Referral),
    ("bytes produced on old routes", Mechanism::ForwardedProduce),
    ("bytes fetched on old routes", Mechanism::ForwardedFetch),
];

thread_local! {
    static COUNTS: RefCell<[u64; ALL.len()]> = const { RefCell::new([0; ALL.len()]) };
}

/// Records `count` uses.
pub fn add(mechanism: Mechanism, count: u64) {
    COUNTS.with_borrow_mut(|counts| counts[mechanism as usize] += count);
}

/// Returns the uses by all nodes so far, in the order of [`ALL`].
pub fn counts() -> [u64; ALL.len()] {
    COUNTS.with_borrow(|counts| ALL.map(|(_, mechanism)| counts[mechanism as usize]))
}
