//! A share group (KIP-932) whose workers record a [`History`]. It consumes what the producers of
//! [`crate::transactions`] write, and like them runs both in the simulation and against real processes.

mod admin;
mod history;
mod member;
mod worker;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kafka_protocol::protocol::StrBytes;
use parking_lot::{Mutex, MutexGuard};

pub use self::history::{Acknowledgement, Action, DeadLetter, Delivery, History, Outcome, Place, StartOffset};
pub use self::member::{Actions, Member};
use crate::environment::Environment;
use crate::route::{Route, Target};
use crate::transactions::Clients;

/// Number of concurrent calls of [`Queue::work`] in a load.
pub const WORKERS: usize = 3;
/// Low enough that faults alone exhaust some records.
pub const DELIVERY_LIMIT: i16 = 4;
/// The lock duration in a load. Some faults are shorter, and some are longer.
const LOCK_DURATION: Duration = Duration::from_millis(1500);

/// A share group and its dead-letter topic.
pub struct Queue<E> {
    environment: E,
    group: StrBytes,
    /// The names in the text protocol, in the order of the producers' history.
    partitions: Vec<String>,
    history: Mutex<History>,
    is_closed: AtomicBool,
}

impl<E: Environment> Queue<E> {
    /// Describes a group that does not exist yet. Call [`Queue::set_up`] next.
    pub fn new(environment: E, group: &str, partitions: Vec<String>, lock_duration: Duration) -> Self {
        Queue {
            environment,
            group: StrBytes::from_string(group.to_owned()),
            partitions,
            history: Mutex::new(History { lock_duration, ..History::default() }),
            is_closed: AtomicBool::new(false),
        }
    }

    /// Like [`Queue::new`], for a load on the partitions of `clients`.
    pub fn fed_by(clients: &Clients<E>, group: &str) -> Self {
        Queue::new(clients.environment.clone(), group, clients.partitions.clone(), LOCK_DURATION)
    }

    /// Runs one worker until the queue is closed. Once the environment is stopped, it accepts all that it receives.
    pub async fn work(&self) {
        while self.is_open() {
            worker::run(self).await;
        }
    }

    /// Tells the workers to exit.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Locks the history.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Relaxed)
    }

    fn route(&self, target: Target) -> Route<E> {
        Route::new(self.environment.clone(), target)
    }

    fn coordinator(&self) -> Route<E> {
        self.route(Target::GroupCoordinator(self.group.clone()))
    }
}

/// Returns the name of a group's dead-letter topic.
pub fn dead_letter_topic(group: &str) -> String {
    format!("dlq.{group}")
}
