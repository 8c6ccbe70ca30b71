//! Runs the transactional clients on the simulated network.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use walrus_common::sim::random;
use walrus_testkit::history::Nanos;
use walrus_testkit::transactions::{self, Environment, Partition};

use crate::client::Client;
use crate::load::{Shared, now};
use crate::workload::Workload;

/// Shorter than many faults, so that requests are repeated while their first attempts are still in the network.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1200);

pub type Clients = transactions::Clients<Simulated>;

pub struct Simulated(Rc<Shared>);

/// Creates the clients of the run's topics.
pub fn clients(shared: &Rc<Shared>) -> Clients {
    let is_compacted = shared.workload == Workload::Compaction;
    let partitions =
        shared.topics.iter().map(|topic| Partition { name: topic.name.clone(), is_compacted, ..Partition::default() });
    Clients::new(Simulated(Rc::clone(shared)), partitions.collect())
}

impl Environment for Simulated {
    type Stream = Client;

    async fn connect(&self, node: u64) -> io::Result<Client> {
        Client::connect(node).await
    }

    async fn call(&self, client: &mut Client, frame: &[u8], length: fn([u8; 4]) -> u32) -> io::Result<Bytes> {
        client.send(frame).await?;
        timeout(REPLY_TIMEOUT, client.read_frame(length)).await?
    }

    fn send_later(&self, mut client: Client, frame: Vec<u8>, delay: Duration) {
        tokio::task::spawn_local(async move {
            sleep(delay).await;
            // The connection stays open until the reply, so that the node does not cancel the request.
            let _ = client.call_kafka(&frame).await;
        });
    }

    async fn sleep(&self, time: Duration) {
        sleep(time).await;
    }

    fn now(&self) -> Nanos {
        now()
    }

    fn random(&self) -> u64 {
        random::next()
    }

    fn nodes(&self) -> Vec<u64> {
        (1..=self.0.nodes.get()).collect()
    }

    fn is_stopped(&self) -> bool {
        self.0.stop.get()
    }
}
