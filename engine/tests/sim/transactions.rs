//! Runs the transactional clients on the simulated network.

use std::rc::Rc;
use std::time::Duration;

use kafka_protocol::messages::ListTransactionsRequest;
use walrus_testkit::transactions::{self, Partition};

use crate::client::Client;
use crate::environment::Simulated;
use crate::features::Feature;
use crate::load::{Shared, Topic, pause};

/// Shorter than many faults, so that requests are repeated while their first attempts are still in the network.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1200);

pub type Clients = transactions::Clients<Simulated>;
pub type Queue = walrus_testkit::queue::Queue<Simulated>;

/// Creates the clients of the run's topics.
pub fn clients(shared: &Rc<Shared>) -> Clients {
    let is_compacted = shared.features.has(Feature::Compaction);
    let partition = |topic: &Topic| Partition {
        name: topic.name.clone(),
        is_compacted,
        has_retention: topic.has_retention,
        ..Partition::default()
    };
    let environment = Simulated { reply_timeout: REPLY_TIMEOUT, ..Simulated::new(shared) };
    Clients::new(environment, shared.topics.iter().map(partition).collect())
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
