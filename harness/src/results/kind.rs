//! The kinds of case.

use serde::{Deserialize, Serialize};

/// What a case measures and when it ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Closed loop that writes a fixed volume below the kernel's throttling point.
    Burst,
    /// Closed loop at the speed of the disk, beside a quiet topic, and measured after a ramp.
    Sustained,
    /// Closed loop at the speed at which consumer groups keep up, measured after a ramp.
    Saturation,
    /// Closed loop over the profile's `timed_s`, after a ramp of any `extra_warmup_s`.
    Timed,
    /// Closed loop at the speed of the nodes' own disks or links, measured after a ramp of `extra_warmup_s`.
    Capacity,
    /// The same without a ramp, on disks that may fill up. The result is the volume that was stored.
    Fill,
    /// Open loop in which events kill or freeze a node, with latency measured at the acknowledgement.
    Failover,
    /// Open loop over the profile's `open_s`, with latency measured at consumers that follow the end of the log.
    Tail,
    /// Like `Tail` without consumers, with latency measured at the acknowledgement.
    Ack,
    /// Open loop in which the groups pause until they are `lag_bytes` behind, and that ends when they have caught up.
    CatchUp,
    /// Like `Tail` over `sustained_s`, while another topic is read from its start and from the device.
    Backlog,
    /// Reads the records back after evicting their files from the page cache.
    ReadCold,
    /// Reads the records for the first time, from the page cache.
    ReadWarm,
    /// Closed loop of transactions, over twice the profile's `timed_s`.
    Transactions,
    /// Compacts the records after they have been written.
    Compaction,
    /// Drains a backlog through a share group, for at most the profile's `timed_s`.
    Queue,
    /// Like `Timed`, on new servers. The result is their peak memory, or that they did not survive `memory_bytes`.
    Footprint,
    /// Like `Tail`, on new servers. The result is what the device writes per day.
    Wear,
    /// A few records on new servers. The result is what they use once all clients have left.
    Idle,
}

impl Kind {
    /// Returns true if the records are offered at a fixed rate.
    pub fn has_rate(self) -> bool {
        matches!(self, Kind::Failover | Kind::CatchUp) || self.is_steady()
    }

    /// Returns true if a fixed rate is timed for a round after a warm-up, so that a system can be said to hold it.
    pub fn is_steady(self) -> bool {
        self == Kind::Ack || self.is_end_to_end()
    }

    /// Returns true if latency is measured at consumers, and not at the acknowledgement.
    pub fn is_end_to_end(self) -> bool {
        matches!(self, Kind::Tail | Kind::Backlog | Kind::Wear)
    }

    /// Returns whether a case of this kind must have `key` or must not. Returns `None` if it may.
    pub fn needs(self, key: &str) -> Option<bool> {
        match key {
            "rate_per_s" => Some(self.has_rate()),
            "transactional_ids" => Some(self == Kind::Transactions),
            "workers" | "poll_records" => Some(self == Kind::Queue),
            "backlog_records" => Some(matches!(self, Kind::Queue | Kind::Compaction)),
            "lag_bytes" => Some(self == Kind::CatchUp),
            "round_s" if self.is_read() || matches!(self, Kind::Compaction | Kind::CatchUp) => Some(false),
            "round_s" if self.is_throttled() || self == Kind::Idle => Some(true),
            "disk_bytes" if self == Kind::Fill => Some(true),
            _ => None,
        }
    }

    /// Returns true for a closed loop that is measured once its retention is full.
    pub fn has_ramp(self) -> bool {
        matches!(self, Kind::Sustained | Kind::Saturation)
    }

    /// Returns true for a closed loop that the nodes' own disks or links limit.
    pub fn is_throttled(self) -> bool {
        matches!(self, Kind::Capacity | Kind::Fill)
    }

    /// Returns true if the result is an amount of memory or of writes, to which a server's earlier runs would add.
    pub fn is_of_size(self) -> bool {
        matches!(self, Kind::Footprint | Kind::Wear | Kind::Idle)
    }

    /// Returns true if the result depends on the speed of the code, so that a JVM has to be warmed up.
    pub fn needs_warm_up(self) -> bool {
        !self.is_throttled() && !self.is_of_size()
    }

    /// Returns true if only the reading of the records is measured.
    pub fn is_read(self) -> bool {
        matches!(self, Kind::ReadCold | Kind::ReadWarm)
    }
}
