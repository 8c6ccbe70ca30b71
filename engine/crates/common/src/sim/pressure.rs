//! Makes the nodes report wrong pressures. Safety must not depend on them, and partitions then move all the time.

use std::cell::Cell;

use super::{elapsed, random};
use crate::types::{NodeId, Pressure};

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Turns the wrong reports on.
pub fn falsify(seed: u64) {
    SEED.set(Some(seed));
}

/// Returns what a node reports. A wrong value stays for a second, so it is stale too after the move that it has caused.
pub fn reported(node_id: NodeId, actual: Pressure) -> Pressure {
    let Some(seed) = SEED.get() else { return actual };
    let choice = random::mix(random::mix(seed ^ node_id.0) ^ elapsed().as_secs());
    [Pressure::default(), Pressure::MAX, actual][(choice % 3) as usize]
}
