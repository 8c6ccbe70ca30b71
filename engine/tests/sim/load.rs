//! What clients do while things go wrong: they work on all topics through all nodes, and write everything down.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::sleep;
use walrus_client::protocol::error_code::Retry;
use walrus_client::protocol::{ErrorCode, Reply, Request, TopicSettings};
use walrus_common::sim;
use walrus_common::sim::{random, trace};
use walrus_common::types::{Durability, split_partition};

use crate::checker::Log;
use crate::client::Client;
use crate::consume::{read_all, read_by_cursor, read_by_offset, settled};
use crate::history::{History, Nanos, Outcome};
use crate::produce::{append, put};
use crate::{configure, numbered};

const PRODUCERS: u32 = 3;
/// The one that numbers its batches.
pub const NUMBERED: u32 = PRODUCERS + 2;
const READERS: u64 = 2;

/// A topic, and everything that happened to it.
#[derive(Debug)]
pub struct Topic {
    pub name: String,
    pub durability: Durability,
    pub segment_entries: u64,
    /// Nobody writes to it any more.
    pub rests: Cell<bool>,
    /// Its id, once all is over.
    pub id: Cell<u64>,
    pub history: RefCell<History>,
    /// What each node shows when all is over.
    pub logs: RefCell<Vec<Log>>,
}

impl Topic {
    pub fn new(number: usize, durability: Durability, segment_entries: u64) -> Self {
        let (rests, id, history, logs) = Default::default();
        // Every other one is a partition of a topic that has two.
        let name = if number.is_multiple_of(2) { format!("t{number}/1") } else { format!("t{number}") };
        Topic { name, durability, segment_entries, rests, id, history, logs }
    }

    /// A client was told this, or lost its connection.
    pub fn error(&self, code: &str) {
        *self.history.borrow_mut().errors.entry(code.to_owned()).or_default() += 1;
    }
}

/// What the clients and the driver share.
pub struct Shared {
    pub topics: Vec<Topic>,
    /// Nodes that have ever been started: 1 to this.
    pub nodes: Cell<u64>,
    /// The node that is to leave, until it has left.
    pub leaving: Cell<Option<u64>>,
    /// Clients still at work.
    pub working: Cell<usize>,
    /// No new requests.
    pub stop: Cell<bool>,
    /// Everything is well again: read all topics on every node.
    pub read_all: Cell<bool>,
    /// That is done.
    pub all_read: Cell<bool>,
}

impl Shared {
    pub fn new(topics: Vec<Topic>, nodes: u64) -> Self {
        let (leaving, working, stop, read_all, all_read) = Default::default();
        Shared { topics, nodes: Cell::new(nodes), leaving, working, stop, read_all, all_read }
    }

    /// Records that were acknowledged and records that were sent, in all topics.
    pub fn acked_and_sent(&self) -> (usize, usize) {
        let histories = self.topics.iter().map(|topic| topic.history.borrow());
        histories.fold((0, 0), |(acked, sent), history| (acked + history.acked(), sent + history.sent.len()))
    }

    pub fn any_node(&self) -> u64 {
        1 + random::next() % self.nodes.get()
    }

    /// The place of a topic that still takes records. (The first one always does.)
    pub fn any_busy_topic(&self) -> usize {
        let place = self.any_topic();
        if self.topics[place].rests.get() { 0 } else { place }
    }

    /// The place of a topic.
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

/// The outcome that an `ERR` code promises.
pub fn outcome_of(code: ErrorCode) -> Outcome {
    match code.retry() {
        Retry::MayRepeat => Outcome::Unknown,
        Retry::Safe | Retry::Useless => Outcome::Refused,
    }
}

/// Registers the topics, works until it is told to stop, and reads everything at the end.
pub async fn run(shared: Rc<Shared>) {
    for topic in &shared.topics {
        while !register(shared.any_node(), topic).await.unwrap_or(false) {
            pause(20, 50).await;
        }
        trace::note(
            "clients",
            format!("{}: {:?}, {} records a segment", topic.name, topic.durability, topic.segment_entries),
        );
    }
    for producer in 1..=PRODUCERS {
        work(&shared, put(Rc::clone(&shared), producer));
    }
    work(&shared, append(Rc::clone(&shared), PRODUCERS + 1));
    work(&shared, numbered::produce(Rc::clone(&shared), NUMBERED));
    work(&shared, configure::run(Rc::clone(&shared)));
    for reader in 0..READERS {
        work(&shared, read_by_offset(Rc::clone(&shared), reader));
    }
    for topic in 0..shared.topics.len() {
        work(&shared, read_by_cursor(Rc::clone(&shared), topic));
    }
    while !shared.read_all.get() {
        // The cluster may have other worries: it is told again.
        let _ = tell_to_leave(&shared).await;
        pause(20, 30).await;
    }
    for topic in &shared.topics {
        for node in 1..=shared.nodes.get() {
            let log = read_all(node, topic).await;
            let (records, gaps) = (log.records.len(), log.gaps.len());
            trace::note("clients", format!("node {node} has {records} records of {}, {gaps} gaps", topic.name));
            topic.logs.borrow_mut().push(log);
        }
        let (id, settled) = settled(shared.any_node(), &topic.name).await;
        topic.id.set(id);
        topic.history.borrow_mut().settled = settled;
    }
    shared.all_read.set(true);
}

fn work(shared: &Rc<Shared>, task: impl Future<Output = ()> + 'static) {
    shared.working.set(shared.working.get() + 1);
    let shared = Rc::clone(shared);
    tokio::task::spawn_local(async move {
        task.await;
        shared.working.set(shared.working.get() - 1);
    });
}

async fn tell_to_leave(shared: &Shared) -> io::Result<()> {
    if shared.leaving.get().is_some() {
        let mut client = Client::connect(shared.any_node()).await?;
        // It may have left meanwhile, and be back as another one.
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
        replicas: Some(3),
        durability: Some(topic.durability),
        segment_entries: Some(topic.segment_entries),
        ..TopicSettings::default()
    };
    let mut client = Client::connect(node).await?;
    let body = client.call(&Request::Register { topic: name, settings }).await?;
    Ok(matches!(Reply::parse(&body), Ok(Reply::Ok)))
}
