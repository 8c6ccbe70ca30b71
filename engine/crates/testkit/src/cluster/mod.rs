//! A cluster of real processes, and the operations that scenarios perform on it.

mod loopback;
mod network;
mod node;
mod secure;

use std::collections::HashSet;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use walrus_client::protocol::{ErrorCode, TopicSettings};
use walrus_client::{Client, ClientError};
use walrus_common::types::NodeId;
use walrus_faults::{DiskCache, cut_power};

pub use self::network::Network;
pub use self::node::Node;
pub use self::secure::{allow_all, client_config};
use crate::checker::{self, Log, Violation};
use crate::history::{Fetch, FetchResult, FinalState, History, Id, Outcome, decode, now};
use crate::secure::SecurityFiles;
use crate::{eventually, poll_until_timeout};

/// Extracts the node id from a Raft id, whose higher bits hold the generation.
const NODE_ID_MASK: u64 = 0xffff;
/// Records per fetch during the final check.
const FETCH_RECORDS: u64 = 10_000;
/// Maximum number of violations in a failure message.
const VIOLATIONS_SHOWN: usize = 10;

/// The result of checking one topic.
pub struct Verdict {
    /// Number of acknowledged records.
    pub acked: usize,
    /// Number of acknowledged records that no node has.
    pub missing: usize,
    /// A loss that was reported is not a violation.
    pub violations: Vec<Violation>,
    /// A human-readable summary.
    pub summary: String,
}

/// A test cluster. Dropping it kills the processes and, unless the test failed, deletes their data.
pub struct Cluster {
    nodes: Vec<Node>,
    dir: Option<TempDir>,
    /// `None` in open mode.
    security: Option<SecurityFiles>,
    lacks_anonymous_acls: bool,
}

impl Cluster {
    /// Starts `count` nodes and waits until they form a healthy cluster.
    pub fn start(count: u64) -> Self {
        Self::start_with(count, &[])
    }

    /// Like [`Cluster::start`], with additional flags for every node.
    pub fn start_with(count: u64, flags: &[&str]) -> Self {
        let mut cluster = Self::prepare_here(count, flags);
        cluster.start_all_fresh();
        cluster
    }

    /// Like [`Cluster::start_with`], on a network that can be partitioned.
    pub fn start_on(network: &Network, count: u64, flags: &[&str]) -> Self {
        let mut cluster = Self::prepare_on(network, count, flags);
        cluster.start_all_fresh();
        cluster
    }

    /// Sets up nodes on `network` without starting them.
    pub fn prepare_on(network: &Network, count: u64, flags: &[&str]) -> Self {
        let mut cluster = Self::prepare(count, flags, |id| network.link(id).address().to_string());
        cluster.nodes.iter_mut().for_each(|node| node.link_prefix = network.link(node.id).command_prefix());
        cluster
    }

    /// Sets up nodes on loopback addresses without starting them.
    pub fn prepare_here(count: u64, flags: &[&str]) -> Self {
        let prefix = loopback::prefix();
        Self::prepare(count, flags, |id| format!("{prefix}.{id}"))
    }

    /// Sets up nodes without starting them. `host` maps a node id to its address.
    pub fn prepare(count: u64, flags: &[&str], host: impl Fn(u64) -> String) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let node = |id| Node::new(id, host(id), dir.path().join(format!("node{id}")), &flags);
        let nodes = (1..=count).map(node).collect();
        let mut cluster = Cluster { nodes, dir: Some(dir), security: None, lacks_anonymous_acls: false };
        cluster.set_secure(secure::is_default());
        cluster
    }

    /// Bootstraps the cluster: node 1 founds it, and the others join.
    pub fn start_all_fresh(&mut self) {
        self.start_joining(1, &[]);
        self.node_mut(1).wait_until_serving();
        for id in self.ids().into_iter().skip(1) {
            self.start_node(id);
        }
        self.wait_healthy();
    }

    /// Gives every node the same `--seeds`. Start the nodes with [`Node::start`] and no addresses to join.
    pub fn set_seeds(&mut self, seeds: &[u64]) {
        let seeds: Vec<String> = seeds.iter().map(|id| self.node(*id).peer_address()).collect();
        self.nodes.iter_mut().for_each(|node| node.flags.extend(["--seeds".to_owned(), seeds.join(",")]));
    }

    /// Starts or restarts a node, with all other nodes in `--join`.
    pub fn start_node(&mut self, id: u64) {
        let others: Vec<u64> = self.nodes.iter().map(|node| node.id).filter(|other| *other != id).collect();
        self.start_joining(id, &others);
    }

    /// Starts or restarts a node, with only `others` in `--join`.
    pub fn start_joining(&mut self, id: u64, others: &[u64]) {
        let join: Vec<String> = others.iter().map(|other| self.node(*other).peer_address()).collect();
        let node = self.node_mut(id);
        node.is_member = true;
        node.start(&join);
    }

    /// Kills a node and starts it with an empty disk.
    pub fn replace_disk(&mut self, id: u64) {
        self.node_mut(id).kill();
        self.node_mut(id).wipe();
        self.start_node(id);
    }

    /// Like [`Cluster::replace_disk`], and gives up the records that only the old disk has.
    pub fn give_up_disk(&mut self, id: u64) {
        self.node_mut(id).kill();
        self.node_mut(id).wipe();
        let mut client = self.client(self.other_than(&[id]));
        eventually(&format!("the disk of node {id} is declared lost"), || client.leave_lost(NodeId(id)).ok());
        self.start_node(id);
    }

    /// Cuts and restores the power of these nodes' machines simultaneously. The caller restarts the nodes.
    pub fn cut_power(&mut self, ids: &[u64], cache: DiskCache) {
        self.power_off(ids, cache);
        ids.iter().for_each(|id| self.power_on(*id));
    }

    /// Cuts the power of these nodes' machines simultaneously, until [`Cluster::power_on`].
    pub fn power_off(&self, ids: &[u64], cache: DiskCache) {
        let running = self.running().into_iter().filter(|id| ids.contains(id));
        running.for_each(|id| self.node(id).begin_kill());
        cut_power(ids.iter().map(|id| self.node(*id).machine()), cache).expect("the power can be cut");
    }

    /// Restores the power of a node's machine without starting the node.
    pub fn power_on(&mut self, id: u64) {
        let node = self.node_mut(id);
        if node.is_running() {
            node.wait();
        }
        node.machine_mut().restore().expect("the power comes back");
    }

    /// Decommissions a node and wipes its disk, so that it can join again.
    pub fn leave(&mut self, id: u64) {
        self.decommission(id);
        self.node_mut(id).wipe();
    }

    /// Decommissions a node, waits until it has been removed, and stops it.
    pub fn decommission(&mut self, id: u64) {
        let asked = self.other_than(&[id]);
        let mut client = self.client(asked);
        eventually(&format!("node {id} may leave"), || client.leave(NodeId(id)).ok());
        self.wait_fully_replicated(asked);
        eventually(&format!("node {id} is no longer a member"), || {
            let metrics = self.node(asked).metrics()?;
            let members = metrics["membership_config"]["membership"]["nodes"].as_object()?;
            let is_it = |raft_id: &String| raft_id.parse::<u64>().is_ok_and(|raft_id| raft_id & NODE_ID_MASK == id);
            (!members.keys().any(is_it)).then_some(())
        });
        let node = self.node_mut(id);
        node.stop();
        node.is_member = false;
    }

    /// Waits until node `asked` reports no under-replicated segments. There may be thousands to repair, so the timeout
    /// restarts whenever their number falls.
    pub fn wait_fully_replicated(&self, asked: u64) {
        let mut left = u64::MAX;
        while left > 0 {
            let fewer = || self.node(asked).under_replicated().filter(|now| *now < left);
            left = eventually("the number of under-replicated segments falls", fewer);
        }
    }

    /// Returns the ids of all members, running or not.
    pub fn ids(&self) -> Vec<u64> {
        self.nodes.iter().filter(|node| node.is_member).map(|node| node.id).collect()
    }

    pub fn running(&self) -> Vec<u64> {
        self.nodes.iter().filter(|node| node.is_running()).map(|node| node.id).collect()
    }

    pub fn node(&self, id: u64) -> &Node {
        &self.nodes[id as usize - 1]
    }

    pub fn node_mut(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[id as usize - 1]
    }

    /// Returns a running node that is not in `ids`.
    pub fn other_than(&self, ids: &[u64]) -> u64 {
        self.running().into_iter().find(|id| !ids.contains(id)).expect("another node runs")
    }

    pub fn client(&self, id: u64) -> Client {
        self.node(id).client()
    }

    /// Returns the client addresses of all nodes, running or not.
    pub fn addresses(&self) -> Vec<(u64, String)> {
        self.nodes.iter().map(|node| (node.id, node.client_address())).collect()
    }

    /// Waits until every running node is ready, knows a Raft leader and sees all members and enough voters.
    pub fn wait_healthy(&mut self) {
        let members = self.ids();
        for id in self.running() {
            let mut last = None;
            let healthy = poll_until_timeout(|| {
                self.nodes.iter_mut().for_each(Node::assert_alive);
                last = self.node(id).metrics();
                let metrics = last.as_ref()?;
                (is_ready(metrics) && is_complete(metrics, &members)).then_some(())
            });
            assert!(
                healthy.is_some(),
                "node {id} never became part of a healthy cluster of {members:?}; its metrics are {last:?}"
            );
        }
        self.allow_anonymous();
    }

    /// Returns the voters as node `asked` sees them, or nothing if it does not respond or they are changing.
    pub fn voters(&self, asked: u64) -> Vec<u64> {
        self.node(asked).metrics().as_ref().map_or_default(voters_of)
    }

    /// Returns the Raft leader once a majority of nodes agrees on it.
    pub fn raft_leader(&self) -> u64 {
        eventually("there is a Raft leader", || {
            let says = |id: &u64| Some(self.node(*id).metrics()?["current_leader"].as_u64()? & NODE_ID_MASK);
            let votes: Vec<u64> = self.running().iter().filter_map(says).collect();
            votes.iter().copied().find(|id| 2 * votes.iter().filter(|vote| *vote == id).count() > self.nodes.len())
        })
    }

    /// Returns a topic's `STATE` from node `id`, retrying on errors.
    pub fn state(&self, id: u64, topic: &str) -> Value {
        let mut client = self.client(id);
        eventually(&format!("node {id} answers STATE"), || serde_json::from_str(client.state(topic).ok()?).ok())
    }

    /// Returns the leader of the topic's open segment, as node `asked` sees it.
    pub fn leader(&self, asked: u64, topic: &str) -> u64 {
        self.state(asked, topic)["leader_node"].as_u64().expect("a node id")
    }

    /// Creates a topic with `key=value` settings.
    pub fn register(&self, topic: &str, settings: &[&str]) {
        self.register_at(self.running()[0], topic, settings);
    }

    /// Like [`Cluster::register`], through node `id`.
    pub fn register_at(&self, id: u64, topic: &str, settings: &[&str]) {
        let mut parsed = TopicSettings::default();
        settings.iter().for_each(|pair| parsed.set(pair).expect("a setting"));
        let mut client = self.client(id);
        eventually("the topic is registered", || match client.register(topic, parsed) {
            Ok(()) => Some(()),
            Err(error) => {
                assert!(error.code() != Some(ErrorCode::TopicExists), "{error}");
                None
            }
        });
    }

    /// Creates topics until one has a leader that satisfies `wanted`, and returns its name.
    pub fn register_led_by(&self, settings: &[&str], wanted: impl Fn(u64) -> bool) -> String {
        let topic = (0..100).map(|number| format!("topic-{number}")).find(|topic| {
            self.register(topic, settings);
            wanted(self.leader(self.running()[0], topic))
        });
        topic.expect("some topic gets a suitable leader")
    }

    /// Reads the topic through every running node and checks it against `history`. Panics on any violation.
    pub fn verify(&self, topic: &str, history: History) {
        let Verdict { violations, summary, .. } = self.verdict(topic, history);
        println!("{summary}");
        let shown: String =
            violations.iter().take(VIOLATIONS_SHOWN).map(|violation| format!("  {violation}\n")).collect();
        assert!(violations.is_empty(), "{topic}: {} violations:\n{shown}", violations.len());
    }

    /// Like [`Cluster::verify`], but returns the violations instead of panicking.
    pub fn verdict(&self, topic: &str, mut history: History) -> Verdict {
        let logs: Vec<Log> = self.running().into_iter().map(|id| self.read_all(id, topic, &mut history)).collect();
        history.final_state = self.final_state(topic);
        let violations = checker::check(&history, &logs);
        let stored: Vec<usize> = logs.iter().map(|log| log.records.len()).collect();
        let summary = format!(
            "{topic}: {} sent, {} acknowledged, stored {stored:?}, {} reads, longest pause {} ms, errors {:?}",
            history.sent.len(),
            history.acked(),
            history.fetches.len(),
            history.longest_pause_ms(),
            history.errors
        );
        let found: HashSet<Id> = logs.iter().flat_map(|log| log.records.iter().flatten().copied()).collect();
        let acked = history.sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Acked(_)));
        let missing = acked.filter(|sent| !found.contains(&sent.id)).count();
        Verdict { acked: history.acked(), missing, violations, summary }
    }

    /// Returns an error message if the topic reports any data loss.
    pub fn reported_loss(&self, topic: &str) -> Option<String> {
        let state = self.state(self.running()[0], topic);
        let (number, which) = (&state["losses"], &state["possible_loss"]);
        let none = number == 0 && which.as_array().is_none_or(Vec::is_empty);
        (!none).then(|| format!("{topic}: unexpectedly reports {number} losses: {which}"))
    }

    /// Returns the end of a topic, its cursors and its losses.
    pub fn final_state(&self, topic: &str) -> FinalState {
        let state = self.state(self.running()[0], topic);
        let number = |value: &Value| value.as_u64().expect("a number");
        let cursors = state["cursors"].as_object().expect("groups and positions");
        let lost = state["possible_loss"].as_array().expect("a list");
        FinalState {
            next_offset: number(&state["next_offset"]),
            cursors: cursors.iter().map(|(group, position)| (group.clone(), number(position))).collect(),
            lost: lost.iter().map(|loss| number(&loss["from"])..number(&loss["next"])).collect(),
        }
    }

    fn read_all(&self, id: u64, topic: &str, history: &mut History) -> Log {
        let mut client = self.client(id);
        let mut log = Log { node: id, ..Log::default() };
        let partition = &explicit_name(topic);
        let mut from = 0;
        loop {
            let sent_at = now();
            let (first, read) = eventually(&format!("node {id} shows {topic} from {from} on"), || {
                match client.fetch(partition, from, FETCH_RECORDS, 1 << 20, Duration::ZERO) {
                    Ok(fetched) => {
                        Some((fetched.first_offset(), fetched.records.iter().map(decode).collect::<Vec<_>>()))
                    }
                    Err(error) => {
                        assert!(
                            is_transient(&error) || pass_loss(&mut client, &error),
                            "node {id}, offset {from}: {error}"
                        );
                        None
                    }
                }
            });
            let done = read.is_empty();
            if first > from {
                log.gaps.push(from..first);
            }
            log.records.extend(read.iter().copied());
            let next = first + read.len() as u64;
            let answer = FetchResult::Records { first, records: read };
            history.fetches.push(Fetch { node: id, sent_at, completed_at: now(), from, answer });
            if done {
                return log;
            }
            from = next;
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.nodes.iter().for_each(|node| eprintln!("{}", node.log_tail()));
            // Keep the files for debugging.
            let dir = self.dir.take().map(TempDir::keep);
            eprintln!("the cluster's files are kept in {dir:?}");
        }
        self.nodes.clear();
    }
}

/// Returns true for errors that are expected while a cluster recovers.
pub fn is_transient(error: &ClientError) -> bool {
    let passing = [ErrorCode::NotReady, ErrorCode::Timeout, ErrorCode::Overloaded];
    error.code().is_none_or(|code| passing.contains(&code))
}

/// Accepts all losses, as an operator would, if a read has stopped at lost records. Returns true if it has.
pub fn pass_loss(client: &mut Client, error: &ClientError) -> bool {
    let is_lost = error.code() == Some(ErrorCode::Corrupt) && error.to_string().contains("cluster accept-loss");
    if is_lost {
        // After a failure, the next read stops again.
        let _ = client.accept_loss();
    }
    is_lost
}

/// Returns a partition's name with its index, which `FETCH` needs if the topic has several.
pub fn explicit_name(partition: &str) -> String {
    let (topic, index) = walrus_common::types::split_partition(partition);
    format!("{topic}/{index}")
}

fn is_ready(metrics: &Value) -> bool {
    metrics["walrus"]["ready"] == true && metrics["current_leader"].is_u64()
}

/// Returns true if the Raft group includes all `members`, and the right number of them and no other nodes vote.
fn is_complete(metrics: &Value, members: &[u64]) -> bool {
    let seats = match members.len() {
        4 => 3,
        all => all.min(5),
    };
    let Some(group) = metrics["membership_config"]["membership"]["nodes"].as_object() else { return false };
    let group: Vec<u64> = group.keys().filter_map(|id| Some(id.parse::<u64>().ok()? & NODE_ID_MASK)).collect();
    let voters = voters_of(metrics);
    voters.len() == seats && voters.iter().all(|id| members.contains(id)) && members.iter().all(|id| group.contains(id))
}

/// Returns the node ids of the voters, or nothing during a membership change.
fn voters_of(metrics: &Value) -> Vec<u64> {
    let configs = &metrics["membership_config"]["membership"]["configs"];
    let Some([config]) = configs.as_array().map(Vec::as_slice) else { return Vec::new() };
    let ids = config.as_array().map_or_default(Vec::as_slice);
    let mut voters: Vec<u64> = ids.iter().filter_map(|id| Some(id.as_u64()? & NODE_ID_MASK)).collect();
    voters.sort_unstable();
    voters
}
