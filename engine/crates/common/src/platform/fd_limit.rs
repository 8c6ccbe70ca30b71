//! Divides the process's file descriptor limit among segment files, the node's other needs and client connections.
//!
//! ```text
//! limit   │ segment files: a quarter, at most 4,096 │ the node: 256 │ incoming connections: the rest │
//! rest    │ before login: an eighth, at most 4,096 │ from peers: an eighth, at most 8,192 │ clients   │
//! ```
//! Clients get a fixed share, so that too many connections cannot prevent the node from opening a file.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Maximum number of descriptors for segment files.
const FILES_MAX: u64 = 4096;
/// Maximum number of descriptors kept for connections that have not logged in.
const STRANGERS_MAX: usize = 4096;
/// Maximum number of descriptors kept for connections from other nodes.
const PEERS_MAX: usize = 8192;
/// Descriptors reserved for listeners, the journal, metadata, outgoing connections, the admin port and other files.
const NODE: u64 = 256;

/// Raises the soft limit to the hard limit. Shells and systemd keep it low for programs that use `select`, which Walrus
/// does not.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let current = limit.maximum.into_iter().chain(super::os::open_files_max()).min();
    // On failure the old limit stays in effect.
    let _ = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
}

/// Returns the maximum number of descriptors that the process may have open.
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns how many of `limit` descriptors may be used for segment files.
pub fn for_files(limit: u64) -> usize {
    (limit / 4).clamp(8, FILES_MAX) as usize
}

/// Returns how many of `limit` descriptors may be used for clients that have logged in, which is at least one.
pub fn for_clients(limit: u64) -> usize {
    for_connections(limit).saturating_sub(for_strangers(limit) + for_peers(limit)).max(1)
}

/// Returns how many of `limit` descriptors are kept for connections from other nodes.
pub fn for_peers(limit: u64) -> usize {
    (for_connections(limit) / 8).min(PEERS_MAX)
}

/// Returns how many of `limit` descriptors all client ports together keep for connections that have not logged in.
pub fn for_client_strangers(limit: u64) -> usize {
    for_strangers(limit) / 2
}

/// Returns the same for the admin port, and for the peer port. It is at least one.
pub fn for_port_strangers(limit: u64) -> usize {
    for_strangers(limit) / 4
}

fn for_strangers(limit: u64) -> usize {
    (for_connections(limit) / 8).clamp(4, STRANGERS_MAX)
}

fn for_connections(limit: u64) -> usize {
    let taken = for_files(limit) as u64 + NODE.min(limit / 4);
    usize::try_from(limit.saturating_sub(taken)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_descriptors_for_files_under_any_limit() {
        for limit in [0, 20, 256, 1024, 20_000, 1 << 20, u64::MAX] {
            let (files, clients) = (for_files(limit) as u64, for_clients(limit) as u64);
            assert!(clients >= 1 && files >= 8);
            assert!(limit < 20 || clients < limit - files, "{limit}: {files} files, {clients} clients");
        }
        assert_eq!((for_clients(1024), for_strangers(1024), for_peers(1024)), (384, 64, 64));
        assert!(for_clients(1 << 20) > 1_000_000);
    }
}
