//! Transactional producers and `read_committed` consumers that record a [`History`]. The same clients run in the
//! simulation and against real processes; only their [`Environment`] differs.
//!
//! The records have few keys, and some are tombstones, so any of the partitions may be compacted.

mod consumer;
mod history;
mod producer;
mod racks;
pub(crate) mod records;

use kafka_protocol::protocol::StrBytes;
use parking_lot::{Mutex, MutexGuard};

pub use self::history::{Decision, History, OffsetRead, Partition, Protocol, Read, Rejection, Transaction, Write};
pub use self::racks::rack_of;
use crate::environment::Environment;
use crate::route::{Route, Target};

/// One of the concurrent clients.
#[derive(Debug, Clone, Copy)]
pub enum Role {
    /// A producer with the transactional id of this number. It commits offsets for the group of the same number.
    Transactional(usize),
    /// Takes over that transactional id now and then.
    Rival(usize),
    /// The idempotent producer with this number. It has no transactions.
    Plain(usize),
    /// Reads the partition with this index, in both protocols.
    Consumer(usize),
    /// Reads all partitions from followers, if the nodes are in the racks of [`rack_of`].
    RackConsumer,
}

/// The settings of a compacted topic whose passes are frequent, and whose tombstones expire during a run.
pub const COMPACTION_SETTINGS: [(&str, &str); 3] =
    [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.01"), ("delete.retention.ms", "600")];

/// Number of transactional ids, and of groups.
const IDS: usize = 3;

/// Returns the name of a transactional id, which is also that of its group.
fn id_name(id: usize) -> StrBytes {
    StrBytes::from_string(format!("id-{id}"))
}

/// The clients of one run.
pub struct Clients<E> {
    pub(crate) environment: E,
    /// The names in [`History::partitions`].
    pub(crate) partitions: Vec<String>,
    history: Mutex<History>,
}

impl<E: Environment> Clients<E> {
    /// Creates the clients of partitions that exist and are empty.
    pub fn new(environment: E, partitions: Vec<Partition>) -> Self {
        let names = partitions.iter().map(|partition| partition.name.clone()).collect();
        Clients { environment, partitions: names, history: Mutex::new(History { partitions, ..History::default() }) }
    }

    /// Returns the roles, all of which the caller must [run](Clients::run) concurrently.
    pub fn roles(&self) -> Vec<Role> {
        let consumers = (0..self.partitions.len()).map(Role::Consumer);
        (0..IDS)
            .map(Role::Transactional)
            .chain([Role::Rival(0), Role::Plain(0), Role::RackConsumer])
            .chain(consumers)
            .collect()
    }

    /// Like [`Clients::roles`], with idempotent producers in place of the transactional ones.
    pub fn roles_without_transactions(&self) -> Vec<Role> {
        let consumers = (0..self.partitions.len()).map(Role::Consumer);
        (0..IDS).map(Role::Plain).chain([Role::RackConsumer]).chain(consumers).collect()
    }

    /// Runs one client until the environment stops it. Call [`Clients::read_all`] when all have stopped.
    pub async fn run(&self, role: Role) {
        match role {
            Role::Transactional(id) => drop(producer::transact(self, id, false).await),
            Role::Rival(id) => drop(producer::transact(self, id, true).await),
            Role::Plain(number) => drop(producer::produce_plainly(self, number).await),
            Role::Consumer(partition) => consumer::follow(self, partition).await,
            Role::RackConsumer => racks::roam(self).await,
        }
    }

    /// Waits for the open transactions to time out, then reads all partitions through `nodes`, and all offsets. It
    /// retries until they answer.
    pub async fn read_all(&self, nodes: &[u64]) {
        consumer::read_all(self, nodes).await;
    }

    /// Locks the history.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    fn route(&self, target: Target) -> Route<E> {
        Route::new(self.environment.clone(), target)
    }
}
