//! Runs the transactional clients, and optionally a share group, over TCP, each on its own thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::queue::{Queue, WORKERS};
use walrus_testkit::transactions::{COMPACTION_SETTINGS, Clients, Decision, Partition};
use walrus_testkit::{WAIT_TIMEOUT, checker, eventually};

use super::environment::{Blocking, block_on};
use super::kafka_client::configure;
use super::load::REPLY_TIMEOUT;

/// Transactional producers and `read_committed` consumers that run until [`TransactionalLoad::finish`].
pub struct TransactionalLoad {
    clients: Arc<Clients<Blocking>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
    queue: Option<Arc<Queue<Blocking>>>,
    workers: Vec<JoinHandle<()>>,
    allows_redeliveries: bool,
}

impl TransactionalLoad {
    /// Starts the clients of these empty partitions. It first turns on compaction for the topics `compacted`, which
    /// must be among them. Passes start only every `--monitor-check-ms`.
    pub fn start(cluster: &Cluster, partitions: &[&str], compacted: &[&str]) -> Self {
        compacted.iter().for_each(|topic| configure(cluster, topic, &COMPACTION_SETTINGS));
        let partition = |name: &&str| Partition {
            name: (*name).to_owned(),
            is_compacted: compacted.contains(name),
            ..Partition::default()
        };
        let partitions = partitions.iter().map(partition);
        let stop = Arc::<AtomicBool>::default();
        let environment = Blocking::new(cluster.addresses(), REPLY_TIMEOUT, Arc::clone(&stop));
        let clients = Arc::new(Clients::new(environment, partitions.collect()));
        let spawn = |role| {
            let clients = Arc::clone(&clients);
            std::thread::spawn(move || block_on(clients.run(role)))
        };
        let threads = clients.roles().into_iter().map(spawn).collect();
        TransactionalLoad { clients, stop, threads, queue: None, workers: Vec::new(), allows_redeliveries: false }
    }

    /// Declares whether power failures may take locks and acknowledgements back, as they can for page-cache topics.
    pub fn allowing_redeliveries(mut self, is_allowed: bool) -> Self {
        self.allows_redeliveries = is_allowed;
        self
    }

    /// Adds a share group that consumes all partitions from their start.
    pub fn with_share_group(mut self, group: &str) -> Self {
        let queue = Arc::new(Queue::fed_by(&self.clients, group));
        block_on(queue.set_up());
        for _ in 0..WORKERS {
            let queue = Arc::clone(&queue);
            self.workers.push(std::thread::spawn(move || block_on(queue.work())));
        }
        self.queue = Some(queue);
        self
    }

    /// Waits until the share group has accepted `count` further records.
    pub fn wait_accepted(&self, count: usize) {
        let queue = self.queue.as_ref().expect("the load has a share group");
        let wanted = queue.history().accepted() + count;
        eventually("records are accepted", || queue.history().accepted() >= wanted);
    }

    /// Waits until `count` further transactions are committed.
    pub fn wait_committed(&self, count: usize) {
        let committed = || self.clients.history().confirmed(Decision::Commit);
        let wanted = committed() + count;
        eventually("transactions are committed", || (committed() >= wanted).then_some(()));
    }

    /// Waits until a consumer has seen that compaction removes records.
    pub fn wait_compacted(&self) {
        eventually("records are compacted away", || (self.clients.history().compacted_away() > 0).then_some(()));
    }

    /// Like [`TransactionalLoad::finish`], but panics on any violation.
    pub fn verify(self, cluster: &Cluster) {
        let violations = self.finish(cluster);
        assert!(violations.is_empty(), "{violations:#?}");
    }

    /// Stops the clients, and returns the violations in their history. All members must be running.
    pub fn finish(mut self, cluster: &Cluster) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().expect("a client has failed"));
        let names: Vec<String> = self.clients.history().partitions.iter().map(|it| it.name.clone()).collect();
        if names.iter().any(|name| cluster.reported_loss(name).is_some()) {
            let accept = || cluster.client(cluster.running()[0]).accept_loss().is_ok();
            eventually("readers may pass the lost records", accept);
        }
        if let Some(queue) = &self.queue {
            block_on(queue.drain());
        }
        self.workers.drain(..).for_each(|thread| thread.join().expect("a worker has failed"));
        let clients = Arc::clone(&self.clients);
        let nodes = cluster.ids();
        let (done, is_done) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            block_on(clients.read_all(&nodes));
            done.send(())
        });
        is_done.recv_timeout(2 * WAIT_TIMEOUT).expect("every partition and every offset can be read");
        let mut history = self.clients.history();
        history.partitions.iter_mut().for_each(|partition| partition.lost = cluster.final_state(&partition.name).lost);
        println!("{}", history.summary());
        let mut violations: Vec<_> = checker::transactions::check(&history).iter().map(ToString::to_string).collect();
        if let Some(queue) = &self.queue {
            println!("{}", queue.history().summary());
            let mut found = checker::queue::check(&queue.history(), &history);
            let allowed = found.extract_if(.., |it| self.allows_redeliveries && it.redelivered().is_some());
            println!("{} redeliveries after power failures", allowed.count());
            violations.extend(found.iter().map(ToString::to_string));
        }
        violations
    }
}

impl Drop for TransactionalLoad {
    fn drop(&mut self) {
        self.queue.iter().for_each(|queue| queue.close());
        self.stop.store(true, Ordering::Relaxed);
    }
}
