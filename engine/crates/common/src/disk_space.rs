//! The free space of a node's disk, and what follows from it for placement.

use serde::{Deserialize, Serialize};

use crate::types::Pressure;

/// The reserve is this fraction of the file system, up to the default size of a segment.
const RESERVE_DIVISOR: u64 = 20;
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// Space is ample while it exceeds this fraction of the used space: until the disk is 80% full.
const AMPLE_DIVISOR: u64 = 4;
/// A report is outdated once the free space has changed by this fraction. Reports are therefore rare while there is
/// plenty, and precise when it matters.
const CHANGE_DIVISOR: u64 = 8;
/// Smaller changes never count, or a full disk would be reported for every block.
const CHANGE_BYTES_MIN: u64 = 1 << 20;

/// The size of the file system that holds a node's segments, and the part that neither they nor other tenants use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskSpace {
    pub total_bytes: u64,
    /// Includes the [reserve](DiskSpace::reserve_bytes).
    pub free_bytes: u64,
}

impl DiskSpace {
    /// Returns the free bytes that are kept for compaction and the coordinators. Producers cannot use them.
    pub fn reserve_bytes(self) -> u64 {
        (self.total_bytes / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX)
    }

    /// Returns the pressure from a lack of space. It rises from 0 to 100 while the free space falls from four times the
    /// reserve to twice the reserve, so that a hot partition has left before a write fails.
    pub fn pressure(self) -> Pressure {
        let reserve = self.reserve_bytes();
        Pressure::of((4 * reserve).saturating_sub(self.free_bytes), 2 * reserve)
    }

    /// Returns the space that is left after this many more `bytes` are stored.
    #[must_use]
    pub fn after(self, bytes: u64) -> Self {
        DiskSpace { free_bytes: self.free_bytes.saturating_sub(bytes), ..self }
    }

    /// Returns true if a copy of this size would leave the disk well short of pressure, and with space for another one.
    pub fn has_room_for(self, bytes: u64) -> bool {
        self.after(bytes).pressure().leaves_room() && self.free_bytes >= 2 * bytes + self.reserve_bytes()
    }

    /// Returns true if the disk should take a copy that could as well stay where it is. The files of other tenants count.
    pub fn is_ample_for(self, bytes: u64) -> bool {
        let used_bytes = self.total_bytes.saturating_sub(self.free_bytes);
        self.free_bytes > used_bytes / AMPLE_DIVISOR + 2 * bytes
    }

    /// Returns the least space that a disk can have while this is its last report.
    ///
    /// Placement goes by this. Otherwise all nodes could leave a copy to one that then finds that it lacks room.
    #[must_use]
    pub fn lower_bound(self) -> Self {
        self.after(self.free_bytes / CHANGE_DIVISOR)
    }

    /// Returns true if placement should learn of this measurement, given the last one that it knows.
    pub fn outdates(self, reported: DiskSpace) -> bool {
        let grade = |space: Self| (space.has_room_for(0), space.pressure().is_high());
        let differs = |now: u64, then: u64| now.abs_diff(then) > (then / CHANGE_DIVISOR).max(CHANGE_BYTES_MIN);
        // ZFS and Btrfs report a size that varies slightly, so it gets the same tolerance.
        grade(self) != grade(reported)
            || differs(self.free_bytes, reported.free_bytes)
            || differs(self.total_bytes, reported.total_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn disk(total_bytes: u64, free_bytes: u64) -> DiskSpace {
        DiskSpace { total_bytes, free_bytes }
    }

    #[test]
    fn the_reserve_is_a_twentieth_of_the_disk_up_to_one_gibibyte() {
        assert_eq!([200 << 20, 20 * GIB, 4 << 40].map(|total| disk(total, 0).reserve_bytes()), [10 << 20, GIB, GIB]);
    }

    #[test]
    fn the_pressure_rises_between_a_fifth_and_a_tenth_of_a_small_disk_and_from_4_gib_on_a_large_one() {
        assert_eq!([200, 150, 100, 0].map(|free| disk(1000, free).pressure().percent()), [0, 50, 100, 100]);
        assert_eq!([4, 3, 2].map(|free| disk(1000 * GIB, free * GIB).pressure().percent()), [0, 50, 100]);
        assert_eq!([50, 51].map(|bytes| disk(1000, 200).has_room_for(bytes)), [true, false]);
        assert_eq!([225, 226].map(|bytes| disk(1000, 500).has_room_for(bytes)), [true, false]);
    }

    #[test]
    fn a_disk_that_fills_is_reported_a_few_dozen_times_and_at_once_when_it_loses_its_room() {
        let mut reported = disk(1000 * GIB, 1000 * GIB);
        let mut reports = 0;
        for free_bytes in (2 * GIB..1000 * GIB).rev().step_by(10 << 20) {
            let measured = DiskSpace { free_bytes, ..reported };
            if measured.outdates(reported) {
                reported = measured;
                reports += 1;
            }
            assert_eq!(reported.has_room_for(0), measured.has_room_for(0));
            assert!(reported.lower_bound().free_bytes <= free_bytes);
        }
        assert!((30..60).contains(&reports), "{reports}");
        assert!(disk(2000 * GIB, reported.free_bytes).outdates(reported), "the volume has grown");
    }
}
