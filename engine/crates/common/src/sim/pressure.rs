//! Makes the nodes report wrong pressures and free space. Safety must not depend on them, and partitions then move all
//! the time.

use std::cell::Cell;

use super::{elapsed, random};
use crate::disk_space::DiskSpace;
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

/// Returns the space that a node measures. With wrong reports, its disk is nearly full in one of six periods of 4 s.
pub fn space(node_id: NodeId) -> DiskSpace {
    const TOTAL_BYTES: u64 = 1 << 40;
    let choice = |seed: u64| random::mix(random::mix(!seed ^ node_id.0) ^ (elapsed().as_secs() / 4));
    let is_short = SEED.get().is_some_and(|seed| choice(seed).is_multiple_of(6));
    DiskSpace { total_bytes: TOTAL_BYTES, free_bytes: if is_short { 2 << 30 } else { TOTAL_BYTES } }
}
