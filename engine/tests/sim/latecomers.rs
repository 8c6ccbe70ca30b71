//! A share group that starts after the faults, and reads all topics while the bucket is slower than its locks.
//!
//! Responses are no longer lost, so every delivery that the coordinator counts must reach a worker (Q7).

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use walrus_testkit::checker::queue::{Violation, check, check_counts};
use walrus_testkit::queue::WORKERS;
use walrus_testkit::transactions::History;

use crate::bucket::SimBucket;
use crate::environment::Simulated;
use crate::load::Shared;
use crate::transactions::Queue;

const LOCK_DURATION: Duration = Duration::from_secs(1);
/// How long the bucket is slow.
const SLOW_PERIOD: Duration = Duration::from_secs(5);
/// A worker that gave up on a request could lose its response.
const REPLY_TIMEOUT: Duration = Duration::from_mins(1);

pub struct Latecomers {
    queue: Queue,
    bucket: Arc<SimBucket>,
}

impl Latecomers {
    pub fn new(shared: &Rc<Shared>, bucket: Arc<SimBucket>) -> Self {
        let mut environment = Simulated::new(shared);
        environment.reply_timeout = REPLY_TIMEOUT;
        let partitions = shared.topics.iter().map(|topic| topic.name.clone()).collect();
        Latecomers { queue: Queue::new(environment, "latecomers", partitions, LOCK_DURATION), bucket }
    }

    /// Returns once the group has finished all records.
    pub async fn run(self: &Rc<Self>) {
        self.queue.set_up().await;
        self.bucket.slow_down(SLOW_PERIOD, 2 * LOCK_DURATION);
        for _ in 0..WORKERS {
            let latecomers = Rc::clone(self);
            tokio::task::spawn_local(async move { latecomers.queue.work().await });
        }
        self.queue.drain().await;
    }

    /// `log` is the history of the producers and of the ordinary consumers.
    pub fn violations(&self, log: &History) -> Vec<Violation> {
        let history = self.queue.history();
        [check(&history, log), check_counts(&history)].concat()
    }
}
