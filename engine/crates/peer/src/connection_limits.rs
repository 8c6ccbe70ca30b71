//! Bounds the data connections that a node serves.
//!
//! Closing a data connection could interrupt a write, so a new one is refused instead. A host may hold only as many as
//! are still free, which leaves room for the other hosts however many it opens.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// The number of connections of each host.
#[derive(Debug, Clone)]
pub(crate) struct Shares(Arc<Mutex<Table>>);

#[derive(Debug)]
struct Table {
    free: usize,
    by_host: BTreeMap<IpAddr, usize>,
}

/// One connection's share, which is freed on drop.
#[derive(Debug)]
pub(crate) struct Share {
    host: IpAddr,
    table: Shares,
}

impl Shares {
    pub(crate) fn new(connections_max: usize) -> Self {
        Shares(Arc::new(Mutex::new(Table { free: connections_max, by_host: BTreeMap::new() })))
    }

    /// Returns `None` if `host` has too many connections.
    pub(crate) fn take(&self, host: IpAddr) -> Option<Share> {
        let mut table = self.0.lock();
        if table.by_host.get(&host).copied().unwrap_or(0) >= table.free {
            return None;
        }
        table.free -= 1;
        *table.by_host.entry(host).or_default() += 1;
        Some(Share { host, table: self.clone() })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut table = self.table.0.lock();
        table.free += 1;
        let held = table.by_host.get_mut(&self.host).expect("a share is counted");
        *held -= 1;
        if *held == 0 {
            table.by_host.remove(&self.host);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_host_leaves_room_for_the_next() {
        let shares = Shares::new(16);
        let flood = |host| std::iter::from_fn(|| shares.take([10, 0, 0, host].into())).collect::<Vec<_>>();
        assert_eq!([1, 2, 3].map(flood).map(|held| held.len()), [8, 4, 2]);
        let table = shares.0.lock();
        assert_eq!((table.free, table.by_host.len()), (16, 0));
    }
}
