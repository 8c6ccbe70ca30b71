//! Divides the process's file descriptor limit among segment files, the node's other needs and client connections.
//!
//! ```text
//! limit   │ segment files: a quarter, at most 4,096 │ other files and peers │ clients: the rest, an eighth of it before login │
//! ```
//! Clients get a fixed share, so that too many connections cannot prevent the node from opening a file.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Maximum number of descriptors for segment files.
const FILES_MAX: u64 = 4096;
/// Maximum number of descriptors kept for clients that have not logged in.
const STRANGERS_MAX: usize = 4096;
/// Descriptors reserved for listeners, the journal, metadata, peers, the admin port and briefly opened files.
const NODE: u64 = 256;

/// Raises the soft limit to the hard limit. Shells and systemd keep it low for programs that use `select`, which Walrus
/// does not.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    // On failure the old limit stays in effect.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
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
    for_client_ports(limit).saturating_sub(for_strangers(limit)).max(1)
}

/// Returns how many of `limit` descriptors are kept for clients that have not logged in, which is at least one.
pub fn for_strangers(limit: u64) -> usize {
    (for_client_ports(limit) / 8).clamp(1, STRANGERS_MAX)
}

fn for_client_ports(limit: u64) -> usize {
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
        assert_eq!((for_clients(1024), for_strangers(1024)), (448, 64));
        assert!(for_clients(1 << 20) > 1_000_000);
    }
}
