//! The client workload. It uses all topics through all nodes and records a history.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::sleep;
use walrus_client::protocol::{Reply, Request, TopicSettings};
use walrus_common::sim;
use walrus_common::sim::{random, trace};
use walrus_common::types::{Durability, NodeId, PartitionId, split_partition};
use walrus_testkit::checker::Log;
use walrus_testkit::history::{History, Nanos};
use walrus_testkit::queue::WORKERS;

use crate::client::Client;
use crate::configure;
use crate::consume::{final_state, read_all, read_by_cursor, read_by_offset};
use crate::features::{Feature, Features};
use crate::groups::Group;
use crate::latecomers::Latecomers;
use crate::mirror::{self, Mirror};
use crate::plan::Plan;
use crate::produce::{append, produce_idempotently, produce_plainly, put};
use crate::transactions::{self, Clients, Queue};

const PRODUCERS: u32 = 3;
/// The id of the idempotent producer.
pub const IDEMPOTENT_PRODUCER: u32 = PRODUCERS + 2;
const READERS: u64 = 2;

/// A topic and its history.
#[derive(Debug)]
pub struct Topic {
    pub name: String,
    pub durability: Durability,
    pub replicas: u32,
    pub segment_entries: u64,
    pub segment_bytes: Option<u64>,
    pub has_retention: bool,
    /// True once producers have stopped choosing this topic.
    pub is_idle: Cell<bool>,
    /// The partition id, which is set at the end of the run.
    pub id: Cell<PartitionId>,
    pub history: RefCell<History>,
    /// The final contents, as read through each node.
    pub logs: RefCell<Vec<Log>>,
}

impl Topic {
    /// Creates a topic of the plan. They count from 1.
    fn new(number: usize, plan: &Plan) -> Self {
        let (durability, segment_entries) = plan.topics[number - 1];
        let segment_bytes = plan.segment_bytes;
        let has_retention = plan.features.has(Feature::Retention) && number == plan.topics.len();
        let (is_idle, id, history, logs) = Default::default();
        // Every second one is partition 1 of a topic with two partitions.
        let name = if number.is_multiple_of(2) { format!("t{number}/1") } else { format!("t{number}") };
        let replicas = plan.replicas();
        Topic { name, durability, replicas, segment_entries, segment_bytes, has_retention, is_idle, id, history, logs }
    }

    /// Counts an error reply or a lost connection.
    pub fn error(&self, code: &str) {
        *self.history.borrow_mut().errors.entry(code.to_owned()).or_default() += 1;
    }
}

/// State shared between the clients and the driver of the run.
pub struct Shared {
    pub features: Features,
    has_mirror: bool,
    pub has_group_extensions: bool,
    pub topics: Vec<Topic>,
    /// Number of nodes that have ever been started. Their ids count from 1.
    pub nodes: Cell<u64>,
    /// The nodes to which a client connects only if another node sends it there.
    pub avoided: RefCell<Vec<u64>>,
    /// The node being decommissioned, until it has been removed.
    pub leaving: Cell<Option<NodeId>>,
    /// Number of clients that are still running.
    pub working: Cell<usize>,
    /// Tells the clients to stop sending requests.
    pub stop: Cell<bool>,
    /// Starts the final read of all topics through every node.
    pub read_all: Cell<bool>,
    /// What the clients wait for after that, until they have finished.
    pub awaited: Cell<Option<&'static str>>,
}

impl Shared {
    pub fn new(plan: &Plan, nodes: u64) -> Self {
        let topics = (1..=plan.topics.len()).map(|number| Topic::new(number, plan)).collect();
        let awaited = Cell::new(Some("a node does not show all records"));
        let (leaving, working, stop, read_all) = Default::default();
        Shared {
            features: plan.features,
            has_mirror: plan.has_mirror,
            has_group_extensions: plan.has_group_extensions,
            topics,
            nodes: Cell::new(nodes),
            avoided: RefCell::default(),
            leaving,
            working,
            stop,
            read_all,
            awaited,
        }
    }

    /// Returns the numbers of acknowledged and of sent records, across all topics.
    pub fn acked_and_sent(&self) -> (usize, usize) {
        let histories = self.topics.iter().map(|topic| topic.history.borrow());
        histories.fold((0, 0), |(acked, sent), history| (acked + history.acked(), sent + history.sent.len()))
    }

    /// Returns the nodes through which clients reach the cluster.
    pub fn bootstrap_nodes(&self) -> Vec<u64> {
        (1..=self.nodes.get()).filter(|node| !self.avoided.borrow().contains(node)).collect()
    }

    pub fn any_node(&self) -> u64 {
        let nodes = self.bootstrap_nodes();
        nodes[(random::next() % nodes.len() as u64) as usize]
    }

    /// Returns the index of a random topic that is not idle. The first topic is never idle.
    pub fn any_busy_topic(&self) -> usize {
        let topic_index = self.any_topic();
        if self.topics[topic_index].is_idle.get() { 0 } else { topic_index }
    }

    /// Returns the index of a random topic.
    pub fn any_topic(&self) -> usize {
        (random::next() % self.topics.len() as u64) as usize
    }
}

pub fn now() -> Nanos {
    sim::elapsed().as_nanos() as Nanos
}

pub async fn pause(from_ms: u64, to_ms: u64) {
    sleep(Duration::from_millis(from_ms + random::next() % (to_ms - from_ms))).await;
}

/// Creates the topics, runs the clients until they are stopped, and then reads all topics.
pub async fn run(
    shared: Rc<Shared>,
    keyed: Option<Rc<Clients>>,
    queue: Option<Rc<Queue>>,
    latecomers: Option<Rc<Latecomers>>,
    groups: Vec<Rc<Group>>,
) {
    for topic in &shared.topics {
        while !register(shared.any_node(), topic).await.unwrap_or(false) {
            pause(20, 50).await;
        }
        trace::note(
            "clients",
            format!("{}: {:?}, {} records per segment", topic.name, topic.durability, topic.segment_entries),
        );
    }
    configure::set_up(&shared).await;
    let mirror = if shared.has_mirror { Some(Mirror::start(&shared).await) } else { None };
    if let Some(queue) = &queue {
        queue.set_up().await;
        for _ in 0..WORKERS {
            let queue = Rc::clone(queue);
            tokio::task::spawn_local(async move { queue.work().await });
        }
    }
    match &keyed {
        Some(clients) => start_keyed_clients(&shared, clients),
        None => start_record_clients(&shared),
    }
    for group in &groups {
        group.start(&shared);
    }
    while !shared.read_all.get() {
        // The request may fail during a fault. It is repeated until the node has left.
        let _ = request_leave(&shared).await;
        pause(20, 30).await;
    }
    if let Some(queue) = &queue {
        queue.drain().await;
    }
    if let Some(latecomers) = &latecomers {
        latecomers.run().await;
    }
    if let Some(clients) = &keyed {
        let nodes: Vec<u64> = (1..=shared.nodes.get()).collect();
        clients.read_all(&nodes).await;
    }
    for topic in &shared.topics {
        for node in (1..=shared.nodes.get()).filter(|_| keyed.is_none()) {
            let log = read_all(node, topic).await;
            let (records, gaps) = (log.records.len(), log.gaps.len());
            trace::note("clients", format!("node {node} has {records} records of {}, {gaps} gaps", topic.name));
            topic.logs.borrow_mut().push(log);
        }
        let (id, final_state) = final_state(shared.any_node(), &topic.name).await;
        topic.id.set(id);
        topic.history.borrow_mut().final_state = final_state;
    }
    if shared.features.has(Feature::Transactions) {
        shared.awaited.set(Some("a transaction stays open"));
        transactions::wait_until_all_end(&shared).await;
    }
    // This follows the final read, because the last passes remove the traces that a faulty one has left.
    if shared.features.has(Feature::Compaction) {
        shared.awaited.set(Some("a setting cannot be changed"));
        configure::compact_everything(&shared).await;
    }
    if let Some(mirror) = mirror {
        shared.awaited.set(Some("the mirror cannot be written to or read"));
        mirror.check().await;
    }
    if shared.features.has(Feature::Tiering) {
        shared.awaited.set(Some("a setting cannot be changed"));
        // Every topic has now had a new setting. Its manifest makes the sweeper look again, and find any late write.
        for name in shared.topics.iter().map(|topic| &*topic.name).chain(shared.has_mirror.then_some(mirror::TOPIC)) {
            configure::enable_tiering(&shared, name, ("local.retention.ms", "2")).await;
        }
    }
    shared.awaited.set(None);
}

fn start_keyed_clients(shared: &Rc<Shared>, clients: &Rc<Clients>) {
    let has_transactions = shared.features.has(Feature::Transactions);
    for role in if has_transactions { clients.roles() } else { clients.roles_without_transactions() } {
        let clients = Rc::clone(clients);
        work(shared, async move { clients.run(role).await });
    }
    if shared.features.has(Feature::Settings) {
        work(shared, configure::change_occasionally(Rc::clone(shared)));
    }
}

fn start_record_clients(shared: &Rc<Shared>) {
    for producer in 1..=PRODUCERS {
        work(shared, put(Rc::clone(shared), producer));
    }
    work(shared, append(Rc::clone(shared), PRODUCERS + 1));
    work(shared, produce_idempotently(Rc::clone(shared), IDEMPOTENT_PRODUCER));
    work(shared, produce_plainly(Rc::clone(shared), IDEMPOTENT_PRODUCER + 1));
    match (shared.features.has(Feature::Settings), shared.features.has(Feature::Tiering)) {
        (true, false) => work(shared, configure::change_constantly(Rc::clone(shared))),
        (true, true) => work(shared, configure::change_occasionally(Rc::clone(shared))),
        (false, _) => {}
    }
    for reader in 0..READERS {
        work(shared, read_by_offset(Rc::clone(shared), reader));
    }
    for topic in 0..shared.topics.len() {
        work(shared, read_by_cursor(Rc::clone(shared), topic));
    }
}

pub fn work(shared: &Rc<Shared>, task: impl Future<Output = ()> + 'static) {
    shared.working.set(shared.working.get() + 1);
    let shared = Rc::clone(shared);
    tokio::task::spawn_local(async move {
        task.await;
        shared.working.set(shared.working.get() - 1);
    });
}

async fn request_leave(shared: &Shared) -> io::Result<()> {
    if shared.leaving.get().is_some() {
        let mut client = Client::connect(shared.any_node()).await?;
        // Check again: the node may have left and rejoined while we were connecting.
        if let Some(node_id) = shared.leaving.get() {
            client.call(&Request::Leave { node_id, lost: false }).await?;
        }
    }
    Ok(())
}

async fn register(node: u64, topic: &Topic) -> io::Result<bool> {
    let name = split_partition(&topic.name).0;
    let settings = TopicSettings {
        partitions: (name != topic.name).then_some(2),
        replicas: Some(topic.replicas),
        durability: Some(topic.durability),
        segment_entries: Some(topic.segment_entries),
        segment_bytes: topic.segment_bytes,
        ..TopicSettings::default()
    };
    let mut client = Client::connect(node).await?;
    let body = client.call(&Request::Register { topic: name, settings }).await?;
    Ok(matches!(Reply::parse(&body), Ok(Reply::Ok)))
}
