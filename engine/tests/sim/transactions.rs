//! Runs the transactional clients on the simulated network.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::ListTransactionsRequest;
use tokio::time::{sleep, timeout};
use walrus_common::sim::random;
use walrus_testkit::history::Nanos;
use walrus_testkit::transactions::{self, Environment, Partition};

use crate::client::Client;
use crate::features::Feature;
use crate::load::{Shared, Topic, now, pause};

/// Shorter than many faults, so that requests are repeated while their first attempts are still in the network.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1200);

pub type Clients = transactions::Clients<Simulated>;

pub struct Simulated(Rc<Shared>);

/// Creates the clients of the run's topics.
pub fn clients(shared: &Rc<Shared>) -> Clients {
    let is_compacted = shared.features.has(Feature::Compaction);
    let partition = |topic: &Topic| Partition {
        name: topic.name.clone(),
        is_compacted,
        has_retention: topic.has_retention,
        ..Partition::default()
    };
    Clients::new(Simulated(Rc::clone(shared)), shared.topics.iter().map(partition).collect())
}

/// Waits until no coordinator has an unfinished transaction. The last stable offsets do not reveal one without records.
pub async fn wait_until_all_end(shared: &Shared) {
    let states = ["Ongoing", "PrepareCommit", "PrepareAbort"];
    let request = ListTransactionsRequest::default().with_state_filters(states.map(Into::into).into());
    for node in 1..=shared.nodes.get() {
        let list = async || Client::connect(node).await?.request(&request, 0).await;
        while !list().await.is_ok_and(|listed| listed.error_code == 0 && listed.transaction_states.is_empty()) {
            pause(50, 100).await;
        }
    }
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
