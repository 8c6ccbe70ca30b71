//! Runs the transactional clients over TCP, each on its own thread.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use walrus_testkit::checker::transactions::{Violation, check};
use walrus_testkit::cluster::Cluster;
use walrus_testkit::frames::{alter_request, call};
use walrus_testkit::history::{Nanos, now};
use walrus_testkit::transactions::{COMPACTION_SETTINGS, Clients, Decision, Environment, Partition};
use walrus_testkit::{WAIT_TIMEOUT, eventually};

use super::kafka_client::connect;
use super::load::REPLY_TIMEOUT;
use super::rng::Rng;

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
        let environment = Blocking { nodes: cluster.addresses(), rng: Mutex::new(Rng(now())), stop: Arc::clone(&stop) };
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

/// An environment whose futures block their thread.
struct Blocking {
    nodes: Vec<(u64, String)>,
    rng: Mutex<Rng>,
    stop: Arc<AtomicBool>,
}

fn block_on(future: impl Future<Output = ()>) {
    assert_eq!(pin!(future).poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(()));
}

fn exchange(stream: &mut TcpStream, frame: &[u8], length: fn([u8; 4]) -> u32) -> io::Result<Bytes> {
    stream.write_all(frame)?;
    let mut prefix = [0; 4];
    stream.read_exact(&mut prefix)?;
    let mut body = vec![0; length(prefix) as usize];
    stream.read_exact(&mut body)?;
    Ok(body.into())
}

impl Environment for Blocking {
    type Stream = TcpStream;

    async fn connect(&self, node: u64) -> io::Result<TcpStream> {
        let (_, address) = self.nodes.iter().find(|(id, _)| *id == node).expect("a node of the cluster");
        let stream = connect(address)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(stream)
    }

    async fn call(&self, stream: &mut TcpStream, frame: &[u8], length: fn([u8; 4]) -> u32) -> io::Result<Bytes> {
        exchange(stream, frame, length)
    }

    fn send_later(&self, mut stream: TcpStream, frame: Vec<u8>, delay: Duration) {
        std::thread::spawn(move || {
            std::thread::sleep(delay);
            exchange(&mut stream, &frame, u32::from_be_bytes)
        });
    }

    async fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }

    fn now(&self) -> Nanos {
        now()
    }

    fn random(&self) -> u64 {
        self.rng.lock().next()
    }

    fn nodes(&self) -> Vec<u64> {
        self.nodes.iter().map(|(id, _)| *id).collect()
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}
