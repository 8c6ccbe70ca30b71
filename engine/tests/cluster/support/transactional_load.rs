//! Runs the transactional clients over TCP, each on its own thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use walrus_testkit::checker::transactions::{Violation, check};
use walrus_testkit::cluster::Cluster;
use walrus_testkit::frames::{alter_request, call};
use walrus_testkit::transactions::{COMPACTION_SETTINGS, Clients, Decision, Partition};
use walrus_testkit::{WAIT_TIMEOUT, eventually};

use super::environment::{Blocking, block_on};
use super::kafka_client::connect;
use super::load::REPLY_TIMEOUT;

/// Transactional producers and `read_committed` consumers that run until [`TransactionalLoad::finish`].
pub struct TransactionalLoad {
    clients: Arc<Clients<Blocking>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl TransactionalLoad {
    /// Starts the clients of these empty partitions. It first turns on compaction for the topic `compacted`, which must
    /// be one of them. Passes start only every `--monitor-check-ms`.
    pub fn start(cluster: &Cluster, partitions: &[&str], compacted: &str) -> Self {
        for (setting, value) in COMPACTION_SETTINGS {
            let request = alter_request(compacted, setting, Some(value));
            eventually("the setting is changed", || {
                let response = call(&mut connect(&cluster.addresses()[0].1).ok()?, &request, 0).ok()?;
                (response.responses[0].error_code == 0).then_some(())
            });
        }
        let partition = |name: &&str| Partition {
            name: (*name).to_owned(),
            is_compacted: *name == compacted,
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
        TransactionalLoad { threads: clients.roles().into_iter().map(spawn).collect(), clients, stop }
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

    /// Stops the clients and checks their history. All nodes must be running.
    pub fn finish(mut self, cluster: &Cluster) -> Vec<Violation> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().expect("a client has failed"));
        let (clients, (done, is_done)) = (Arc::clone(&self.clients), std::sync::mpsc::channel());
        std::thread::spawn(move || {
            block_on(clients.read_all());
            done.send(())
        });
        is_done.recv_timeout(2 * WAIT_TIMEOUT).expect("every partition and every offset can be read");
        let mut history = self.clients.history();
        history.partitions.iter_mut().for_each(|partition| partition.lost = cluster.final_state(&partition.name).lost);
        println!("{}", history.summary());
        check(&history)
    }
}

impl Drop for TransactionalLoad {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
