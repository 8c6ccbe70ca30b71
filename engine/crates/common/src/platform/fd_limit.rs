//! Descriptors of the process: segment files, other nodes and clients share what the system allows.
//!
//! ```text
//! limit   │ segment files: a quarter, at most 4,096 │ everything else of the node │ clients: the rest │
//! ```
//! Clients get a fixed share, so that no number of them keeps the node from opening a file.

/// Most descriptors that are kept for segment files.
const FILES_MAX: u64 = 4096;
/// Listeners, the journal, metadata, other nodes, the admin port, and files that are open for a moment.
const NODE: u64 = 256;
/// What is assumed where the system does not say.
const UNKNOWN: u64 = 256;

/// Raises the soft limit to the hard one: shells and systemd set the soft one low for programs that use
/// `select`, and this is none.
pub fn raise_limit() {
    if let Some(limit) = limits().filter(|limit| limit.rlim_cur < limit.rlim_max) {
        let raised = libc::rlimit { rlim_cur: limit.rlim_max, ..limit };
        // SAFETY: reads `raised`. A refusal leaves the old limit in place, which then counts.
        unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised) };
    }
}

/// How many descriptors the process may have open.
pub fn limit() -> u64 {
    limits().map_or(UNKNOWN, |limit| limit.rlim_cur)
}

fn limits() -> Option<libc::rlimit> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: fills in `limit`.
    let done = unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) };
    (done == 0).then_some(limit)
}

/// How many segment files may be kept open, of `limit` descriptors.
pub fn for_files(limit: u64) -> usize {
    (limit / 4).clamp(8, FILES_MAX) as usize
}

/// How many clients may be connected, of `limit` descriptors; at least one.
pub fn for_clients(limit: u64) -> usize {
    let taken = for_files(limit) as u64 + NODE.min(limit / 4);
    usize::try_from(limit.saturating_sub(taken).max(1)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_room_for_files_under_any_limit() {
        for limit in [0, 20, 256, 1024, 20_000, 1 << 20, u64::MAX] {
            let (files, clients) = (for_files(limit) as u64, for_clients(limit) as u64);
            assert!(clients >= 1 && files >= 8);
            assert!(limit < 20 || clients < limit - files, "{limit}: {files} files, {clients} clients");
        }
        assert_eq!(for_clients(1024), 512);
        assert!(for_clients(1 << 20) > 1_000_000);
    }
}
