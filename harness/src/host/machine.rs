//! The counters of a whole machine.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use walrus_worker::meminfo;

use super::proc::{Device, DeviceUse, MachineCpu};
use super::sockets;

/// Bytes in both directions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    pub sent: u64,
    pub received: u64,
}

impl Traffic {
    /// Returns the growth since `before`.
    #[must_use]
    pub fn since(self, before: Option<&Traffic>) -> Traffic {
        let before = before.copied().unwrap_or_default();
        Traffic { sent: self.sent.saturating_sub(before.sent), received: self.received.saturating_sub(before.received) }
    }
}

/// One reading. Only its difference from another one of the same machine has a meaning.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct MachineUse {
    /// The time by the machine's own clock.
    pub at: Duration,
    pub cpu: MachineCpu,
    /// Memory that is not available to a new program.
    pub memory_bytes: u64,
    pub dirty_bytes: u64,
    pub device: Option<DeviceUse>,
    /// See [`Device::counts_every_flush`].
    pub is_flush_counted: bool,
    /// By the name of the interface, without loopback.
    pub interfaces: HashMap<String, Traffic>,
    /// The payload of TCP by peer, or `None` if the kernel does not tell.
    pub peers: Option<HashMap<Ipv4Addr, Traffic>>,
}

impl MachineUse {
    /// Reads this machine, and the device that holds `dir`.
    pub(super) fn read(dir: &Path) -> MachineUse {
        static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);
        let device = Device::of(dir);
        let interfaces = std::fs::read_to_string("/proc/net/dev").unwrap_or_default();
        MachineUse {
            at: STARTED.elapsed(),
            cpu: MachineCpu::read(),
            memory_bytes: meminfo::bytes("MemTotal").saturating_sub(meminfo::bytes("MemAvailable")),
            dirty_bytes: meminfo::dirty_bytes(),
            is_flush_counted: device.as_ref().is_some_and(Device::counts_every_flush),
            device: device.as_ref().map(Device::read),
            interfaces: interfaces.lines().filter_map(parse_interface).filter(|(name, _)| name != "lo").collect(),
            peers: sockets::traffic_by_peer().ok(),
        }
    }
}

fn parse_interface(line: &str) -> Option<(String, Traffic)> {
    let (name, numbers) = line.split_once(':')?;
    let number = |place: usize| numbers.split_whitespace().nth(place)?.parse().ok();
    Some((name.trim().to_owned(), Traffic { sent: number(8)?, received: number(0)? }))
}
