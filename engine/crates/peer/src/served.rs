//! Bounds the control connections that a node serves.
//!
//! A new connection never waits for an old one, or idle connections could keep a node out of the cluster. The least
//! recently used one is closed instead, which is harmless: its owner reconnects on demand.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The connections that are being served.
#[derive(Clone)]
pub(crate) struct Served(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    connections_max: usize,
    next_number: u64,
    by_number: BTreeMap<u64, Arc<Usage>>,
}

#[derive(Default)]
struct Usage {
    /// `None` until the first request, so that unused connections are closed first.
    last: Mutex<Option<Instant>>,
    evicted: Notify,
}

/// One connection's place in the table, which is freed on drop.
pub(crate) struct Entry {
    number: u64,
    usage: Arc<Usage>,
    table: Served,
}

impl Served {
    pub(crate) fn new(connections_max: usize) -> Self {
        Served(Arc::new(Mutex::new(Table { connections_max, ..Table::default() })))
    }

    /// Adds a connection, evicting another if the table is full.
    pub(crate) fn insert(&self) -> Entry {
        let mut table = self.0.lock();
        if table.by_number.len() >= table.connections_max {
            let idlest = table.by_number.iter().min_by_key(|(_, usage)| *usage.last.lock());
            let number = *idlest.expect("the table is full").0;
            table.by_number.remove(&number).expect("it was just found").evicted.notify_one();
        }
        let number = table.next_number;
        let usage = Arc::<Usage>::default();
        table.next_number += 1;
        table.by_number.insert(number, Arc::clone(&usage));
        Entry { number, usage, table: self.clone() }
    }
}

impl Entry {
    /// Records that a request has arrived.
    pub(crate) fn used(&self) {
        *self.usage.last.lock() = Some(Instant::now());
    }

    /// Completes when the connection must be closed.
    pub(crate) async fn evicted(&self) {
        self.usage.evicted.notified().await;
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.table.0.lock().by_number.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unused_connections_evict_each_other_and_not_one_in_use() {
        const CONNECTIONS_MAX: usize = 8;
        let served = Served::new(CONNECTIONS_MAX);
        let busy = served.insert();
        busy.used();
        let unused: Vec<Entry> = (0..2 * CONNECTIONS_MAX).map(|_| served.insert()).collect();
        unused[0].evicted().await;
        let table = served.0.lock();
        assert!(table.by_number.len() == CONNECTIONS_MAX && table.by_number.contains_key(&busy.number));
    }
}
