//! Ports for servers that are about to start.

use std::hash::{BuildHasher, RandomState};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use walrus_ssh::Program;

use crate::{DriverError, Setup};

/// The lowest port that is tried.
const LOWEST: u16 = 10_000;
/// Minimum number of ports to try, even if the ephemeral range starts lower.
const TRIED_MIN: u16 = 1_000;
/// Start of the ephemeral port range on most machines.
const EPHEMERAL_USUAL: u16 = 32_768;

/// Returns `count` distinct ports that are currently free.
///
/// They are below the ephemeral range (`ip_local_port_range`). The kernel could assign an ephemeral port to an outgoing
/// connection, such as one of another node, before the server listens on it.
pub fn free_ports(count: usize) -> Result<Vec<u16>, DriverError> {
    // Start at a random port, so that concurrent runs rarely collide. Go on from there, because a suspended server may
    // hold earlier ports in another network namespace, where the test below does not see it.
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(RandomState::new().hash_one(LOWEST)));
    let span = first_ephemeral_port().saturating_sub(LOWEST).max(TRIED_MIN);
    let start = (NEXT.fetch_add(count as u64, Ordering::Relaxed) % u64::from(span)) as u16;
    let candidates = (0..span).map(|step| LOWEST + ((u32::from(start) + u32::from(step)) % u32::from(span)) as u16);
    // All are held until the last one is found, so that they differ.
    let free = candidates.filter_map(|port| Some((port, TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?)));
    let (ports, _held): (Vec<u16>, Vec<TcpListener>) = free.take(count).unzip();
    if ports.len() < count {
        return Err(DriverError::Unavailable {
            cause: format!("of the ports from {LOWEST} to {}, fewer than {count} are free", LOWEST + span - 1),
            remedy: "stop what listens there (`ss -ltnp`)".into(),
        });
    }
    Ok(ports)
}

/// Returns one free port. See [`free_ports`].
pub fn free_port() -> Result<u16, DriverError> {
    Ok(free_ports(1)?[0])
}

/// Returns two ports for each node of a cluster, which are currently free on all its hosts.
pub(crate) fn two_for_each_node(setup: &Setup) -> Result<Vec<u16>, DriverError> {
    // The second file is missing on a host without IPv6.
    let list_sockets = Program::new(["sh", "-c", "cat /proc/net/tcp /proc/net/tcp6 2> /dev/null; true"]);
    let mut sockets = Vec::new();
    for listed in walrus_ssh::in_parallel(&setup.ssh_hosts(), |host| host.output(&list_sockets)) {
        sockets.extend(listed?);
    }
    let local_port = |line: &String| u16::from_str_radix(line.split_whitespace().nth(1)?.split_once(':')?.1, 16).ok();
    let taken: Vec<u16> = sockets.iter().filter_map(local_port).collect();

    for _ in 0..TRIED_MIN {
        let ports = free_ports(2 * setup.all_nodes() as usize)?;
        if !ports.iter().any(|port| taken.contains(port)) {
            return Ok(ports);
        }
    }
    Err(DriverError::Unavailable {
        cause: format!("too few ports from {LOWEST} up are free on the brokers' hosts"),
        remedy: "stop what listens there (`ss -ltnp`)".into(),
    })
}

fn first_ephemeral_port() -> u16 {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range");
    range.ok().and_then(|range| range.split_whitespace().next()?.parse().ok()).unwrap_or(EPHEMERAL_USUAL)
}
