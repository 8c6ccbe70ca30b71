//! A producer for a cluster, which connects to nodes on demand and fails over between them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use walrus_client::{Client, ClientConfig, ClientError, Outcome, Pipeline, PipelineConfig};

use super::client::failed;
use crate::{Ack, DriverError, Producer};

/// Short, so that a dead node does not delay records for the others.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of connection rounds over all nodes before the producer fails, and the pause after each.
const ROUNDS: u32 = 600;
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// Timeout for draining a node's requests before a topic moves to another node.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum wait on one connection while others also have requests in flight.
const SHORT_WAIT: Duration = Duration::from_millis(1);

/// Which node receives a topic's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// Any one node, which forwards them to the leader.
    Any,
    /// The node that leads the topic, as `STATE` says.
    Leader,
}

/// Sends `PUT`s. A topic moves to another node only after its requests in flight have completed, which preserves order.
/// Records in flight on a failed connection are reported as unacknowledged and are never resent.
pub(super) struct RoutedProducer<'s> {
    nodes: Vec<ClientConfig>,
    config: PipelineConfig,
    topics: &'s [String],
    route: Route,
    /// The node for each topic, or `None` if it must be looked up.
    target: Vec<Option<usize>>,
    /// Topics whose node has rejected a record, so their leader may have changed.
    needs_reroute: Vec<bool>,
    connections: Vec<NodeConnection>,
    /// The node to try next.
    next: usize,
    /// Outcomes collected outside of `poll`, which the next `poll` returns.
    completed: Vec<Ack>,
}

/// The connection to one node.
#[derive(Default)]
struct NodeConnection {
    pipeline: Option<Pipeline>,
    /// Sequence numbers in flight, in order, as `(first, count)` ranges.
    in_flight: VecDeque<(u64, u64)>,
}

impl<'s> RoutedProducer<'s> {
    pub(super) fn new(
        nodes: &[ClientConfig],
        config: PipelineConfig,
        topics: &'s [String],
        route: Route,
        id: u32,
    ) -> Self {
        let nodes = nodes.iter().map(|node| ClientConfig { connect_timeout: CONNECT_TIMEOUT, ..node.clone() });
        let nodes: Vec<ClientConfig> = nodes.collect();
        RoutedProducer {
            connections: nodes.iter().map(|_| NodeConnection::default()).collect(),
            target: vec![None; topics.len()],
            needs_reroute: vec![false; topics.len()],
            next: id as usize % nodes.len(),
            nodes,
            config,
            topics,
            route,
            completed: Vec::new(),
        }
    }

    /// Returns the index of the node for this topic, connecting to it if necessary.
    fn connection(&mut self, topic: usize) -> Result<usize, DriverError> {
        if std::mem::take(&mut self.needs_reroute[topic])
            && let Some(node) = self.target[topic].take()
        {
            self.drain(node);
        }
        for round in 0..ROUNDS * self.nodes.len() as u32 {
            let node = match self.target[topic] {
                Some(node) => node,
                None => self.find(topic),
            };
            self.target[topic] = Some(node);
            if self.connections[node].pipeline.is_some() {
                return Ok(node);
            }
            match Pipeline::connect(&self.nodes[node], self.config) {
                Ok(pipeline) => {
                    self.connections[node].pipeline = Some(pipeline);
                    return Ok(node);
                }
                Err(_) => self.target[topic] = None,
            }
            self.next = (self.next + 1) % self.nodes.len();
            if (round + 1).is_multiple_of(self.nodes.len() as u32) {
                std::thread::sleep(ROUND_PAUSE);
            }
        }
        Err(DriverError::System("no node of the cluster accepts connections".into()))
    }

    /// Picks the node to send this topic's records to.
    fn find(&self, topic: usize) -> usize {
        let asked = &self.nodes[self.next];
        let leader = || {
            let state: serde_json::Value =
                serde_json::from_str(Client::with_config(asked.clone()).ok()?.state(&self.topics[topic]).ok()?).ok()?;
            let leader = (state["leader_node"].as_u64()?).checked_sub(1)? as usize;
            (leader < self.nodes.len()).then_some(leader)
        };
        if self.route == Route::Leader { leader().unwrap_or(self.next) } else { self.next }
    }

    /// Waits until nothing is in flight at this node.
    fn drain(&mut self, node: usize) {
        let mut acks = std::mem::take(&mut self.completed);
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while !self.connections[node].in_flight.is_empty() {
            if Instant::now() > deadline || self.connections[node].exchange(ROUND_PAUSE, &mut acks).is_err() {
                self.disconnect(node, &mut acks);
            }
        }
        self.completed = acks;
    }

    /// Closes a failed connection, reports its records as unacknowledged, and reroutes its topics.
    fn disconnect(&mut self, node: usize, acks: &mut Vec<Ack>) {
        let connection = &mut self.connections[node];
        connection.pipeline = None;
        acks.extend(connection.in_flight.drain(..).map(|(first_sequence, count)| Ack {
            first_sequence,
            count,
            ok: false,
        }));
        self.target.iter_mut().filter(|target| **target == Some(node)).for_each(|target| *target = None);
        self.next = (node + 1) % self.nodes.len();
    }

    fn write_out(&mut self, acks: &mut Vec<Ack>) {
        for node in 0..self.connections.len() {
            let pipeline = self.connections[node].pipeline.as_mut().filter(|pipeline| pipeline.unsent_bytes() > 0);
            if pipeline.is_some_and(|pipeline| pipeline.flush().is_err()) {
                self.disconnect(node, acks);
            }
        }
    }

    /// Collects responses. Waits for up to `wait` if one connection is busy, or briefly on each if several are.
    fn receive(&mut self, wait: Duration, acks: &mut Vec<Ack>) {
        let busy: Vec<usize> =
            (0..self.connections.len()).filter(|node| !self.connections[*node].in_flight.is_empty()).collect();
        let wait = if busy.len() > 1 { wait.min(SHORT_WAIT) } else { wait };
        for node in busy {
            match self.connections[node].receive(wait, acks) {
                Ok(false) => {}
                // A rejection may mean that the leader has changed.
                Ok(true) => {
                    let here =
                        self.needs_reroute.iter_mut().zip(&self.target).filter(|(_, target)| **target == Some(node));
                    here.for_each(|(needs_reroute, _)| *needs_reroute = true);
                }
                Err(_) => self.disconnect(node, acks),
            }
        }
    }
}

impl NodeConnection {
    /// Writes the buffered requests and collects responses.
    fn exchange(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<bool, ClientError> {
        self.pipeline.as_mut().map_or(Ok(()), Pipeline::flush)?;
        self.receive(wait, acks)
    }

    /// Collects responses. Returns true if a record was rejected.
    fn receive(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<bool, ClientError> {
        let NodeConnection { pipeline, in_flight } = self;
        let Some(pipeline) = pipeline else { return Ok(false) };
        let mut rejected = false;
        pipeline.recv_replies(wait, |outcome| match outcome {
            Outcome::Ok(count) => complete(in_flight, count, true, acks),
            Outcome::Err { .. } => {
                rejected = true;
                complete(in_flight, 1, false, acks);
            }
        })?;
        Ok(rejected)
    }
}

/// Reports the outcome of the oldest `requests` records.
fn complete(in_flight: &mut VecDeque<(u64, u64)>, mut requests: u64, ok: bool, acks: &mut Vec<Ack>) {
    while requests > 0
        && let Some((first, count)) = in_flight.front_mut()
    {
        let taken = requests.min(*count);
        acks.push(Ack { first_sequence: *first, count: taken, ok });
        *first += taken;
        *count -= taken;
        requests -= taken;
        if *count == 0 {
            in_flight.pop_front();
        }
    }
}

impl Producer for RoutedProducer<'_> {
    fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        loop {
            let node = self.connection(topic)?;
            let connection = &mut self.connections[node];
            let Some(pipeline) = &mut connection.pipeline else { continue };
            match pipeline.push_put(&self.topics[topic], record) {
                Ok(()) => {}
                Err(error @ ClientError::BadRequest(_)) => return Err(failed(error)),
                // The record was not pushed, but earlier ones could not be written.
                Err(_) => {
                    let mut acks = std::mem::take(&mut self.completed);
                    self.disconnect(node, &mut acks);
                    self.completed = acks;
                    continue;
                }
            }
            match connection.in_flight.back_mut() {
                Some((first, count)) if *first + *count == sequence_number => *count += 1,
                _ => connection.in_flight.push_back((sequence_number, 1)),
            }
            return Ok(());
        }
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        let deadline = Instant::now() + wait;
        acks.append(&mut self.completed);
        loop {
            self.write_out(acks);
            let left = deadline.saturating_duration_since(Instant::now());
            self.receive(left, acks);
            if !acks.is_empty() || left.is_zero() {
                return Ok(());
            }
            if self.connections.iter().all(|connection| connection.in_flight.is_empty()) {
                std::thread::sleep(left);
            }
        }
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        let mut acks = std::mem::take(&mut self.completed);
        self.write_out(&mut acks);
        self.completed = acks;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_complete_in_order_across_ranges() {
        let mut in_flight = VecDeque::from([(0, 3), (7, 2)]);
        let mut acks = Vec::new();
        complete(&mut in_flight, 4, true, &mut acks);
        complete(&mut in_flight, 1, false, &mut acks);
        let outcomes: Vec<_> = acks.iter().map(|ack| (ack.first_sequence, ack.count, ack.ok)).collect();
        assert_eq!(outcomes, [(0, 3, true), (7, 1, true), (8, 1, false)]);
        assert!(in_flight.is_empty());
    }
}
