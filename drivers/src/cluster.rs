//! The nodes of a cluster, which the events of a case act on one at a time. Their ids count from 1.

use std::time::Duration;

use crate::process::{ChildProcess, Launch};
use crate::{DriverError, Process, Setup};

/// A running cluster. Queries go to a node that is up, and fail if none knows the answer yet.
pub trait Cluster {
    fn nodes(&mut self) -> &mut Nodes;
    /// Returns the Raft leader, which Kafka calls the active controller.
    fn controller(&self) -> Result<u32, DriverError>;
    /// Returns the leader of a topic's first partition.
    fn leader_of(&self, topic: &str) -> Result<u32, DriverError>;
    /// Returns the nodes that store the new records of a topic's first partition.
    fn replicas_of(&self, topic: &str) -> Result<Vec<u32>, DriverError>;
    /// Returns the number of entries that the metadata's Raft log has had.
    fn raft_entries(&self) -> Result<u64, DriverError>;
    /// Returns true if every node that is up serves as a member.
    fn has_joined(&self) -> bool;

    /// Begins to move the partitions to the setup's `replica_sets`, as an operator would. Each node fetches old records
    /// with at most `bytes_per_s`. Returns false, and does nothing, if the cluster places its replicas by itself.
    fn reassign(&self, _setup: &Setup, _bytes_per_s: u64) -> Result<bool, DriverError> {
        Ok(false)
    }

    /// Returns false until those moves have ended. Then gives each partition to its first replica.
    fn finish_reassignment(&self) -> Result<bool, DriverError> {
        Ok(true)
    }

    /// Returns the first leader of `topics` that is not the controller, whose loss takes longer. Returns the controller
    /// if it leads all of them.
    fn ordinary_leader(&self, topics: &[String]) -> Result<u32, DriverError> {
        let controller = self.controller()?;
        let mut leaders = topics.iter().map(|topic| self.leader_of(topic));
        leaders.find(|leader| !matches!(leader, Ok(node) if *node == controller)).unwrap_or(Ok(controller))
    }
}

/// The processes of a cluster, and what is needed to start them again.
#[derive(Debug, Default)]
pub struct Nodes(Vec<Node>);

#[derive(Debug)]
struct Node {
    launch: Launch,
    endpoint: String,
    state: State,
}

#[derive(Debug)]
enum State {
    /// Prepared, but not yet part of the cluster.
    Spare,
    Up(ChildProcess),
    Frozen(ChildProcess),
    Down,
}

impl Node {
    /// Marks a node that has a process as down, and returns the process.
    fn take_process(&mut self) -> Option<ChildProcess> {
        match std::mem::replace(&mut self.state, State::Down) {
            State::Up(child) | State::Frozen(child) => Some(child),
            other => {
                self.state = other;
                None
            }
        }
    }
}

impl Nodes {
    /// Appends a node. Without a process, it is a spare.
    pub(crate) fn push(&mut self, launch: Launch, endpoint: String, process: Option<ChildProcess>) {
        self.0.push(Node { launch, endpoint, state: process.map_or(State::Spare, State::Up) });
    }

    /// Returns the id and the client address of each node that is up.
    pub(crate) fn up(&self) -> impl Iterator<Item = (u32, &str)> {
        let up = (1..).zip(&self.0).filter(|(_, node)| matches!(node.state, State::Up(_)));
        up.map(|(id, node)| (id, node.endpoint.as_str()))
    }

    /// Returns their addresses with commas between them.
    pub(crate) fn bootstrap(&self) -> String {
        self.up().map(|(_, endpoint)| endpoint).collect::<Vec<_>>().join(",")
    }

    pub(crate) fn processes(&self) -> Vec<Process> {
        let process = |node: &Node| match &node.state {
            State::Up(child) | State::Frozen(child) => Some(child.process()),
            State::Spare | State::Down => None,
        };
        self.0.iter().filter_map(process).collect()
    }

    pub(crate) fn signal_all(&mut self, signal: libc::c_int) -> Result<(), DriverError> {
        let send = |node: &mut Node| match &mut node.state {
            State::Up(child) | State::Frozen(child) => child.signal(signal),
            State::Spare | State::Down => Ok(()),
        };
        // A lost host must not keep the signal from the nodes after it.
        let results: Vec<_> = self.0.iter_mut().map(send).collect();
        results.into_iter().collect()
    }

    /// Waits until `is_ready` accepts the address of each node that is up. Fails with the log of a node that exits.
    pub(crate) fn wait_ready(
        &mut self,
        timeout: Duration,
        mut is_ready: impl FnMut(&str) -> bool,
    ) -> Result<(), DriverError> {
        for node in &mut self.0 {
            if let State::Up(child) = &mut node.state {
                child.wait_ready(timeout, || is_ready(&node.endpoint))?;
            }
        }
        Ok(())
    }

    /// Fails with the log of a node that should be up, but has exited.
    pub fn check_running(&mut self) -> Result<(), DriverError> {
        self.0.iter_mut().try_for_each(|node| match &mut node.state {
            State::Up(child) => child.check_running(),
            _ => Ok(()),
        })
    }

    /// Starts `count` of the setup's spare nodes, without waiting for them.
    pub fn add(&mut self, count: u32) -> Result<(), DriverError> {
        for _ in 0..count {
            let spare = self.0.iter_mut().find(|node| matches!(node.state, State::Spare));
            let node = spare.ok_or_else(|| DriverError::System("the cluster has no spare node".into()))?;
            node.state = State::Up(node.launch.spawn()?);
        }
        Ok(())
    }

    /// Sends SIGKILL to a node that is up, and waits for its exit.
    pub fn kill(&mut self, id: u32) -> Result<(), DriverError> {
        self.take_up(id)?.kill()
    }

    /// Sends SIGSTOP to a node that is up. Its connections stay open, and its kernel goes on receiving requests.
    pub fn freeze(&mut self, id: u32) -> Result<(), DriverError> {
        let mut child = self.take_up(id)?;
        child.signal(libc::SIGSTOP)?;
        self.0[id as usize - 1].state = State::Frozen(child);
        Ok(())
    }

    /// Sends SIGCONT to all frozen nodes.
    pub fn resume(&mut self) -> Result<(), DriverError> {
        for node in self.0.iter_mut().filter(|node| matches!(node.state, State::Frozen(_))) {
            let mut child = node.take_process().expect("a frozen node has a process");
            child.signal(libc::SIGCONT)?;
            node.state = State::Up(child);
        }
        Ok(())
    }

    fn take_up(&mut self, id: u32) -> Result<ChildProcess, DriverError> {
        let node = id.checked_sub(1).and_then(|index| self.0.get_mut(index as usize));
        let process = node.filter(|node| matches!(node.state, State::Up(_))).and_then(Node::take_process);
        process.ok_or_else(|| DriverError::System(format!("node {id} is not up")))
    }

    pub(crate) fn kill_all(&mut self) -> Result<(), DriverError> {
        self.0.iter_mut().filter_map(Node::take_process).try_for_each(|mut child| child.kill())
    }

    pub(crate) fn stop_all(&mut self, grace: Duration) -> Result<(), DriverError> {
        self.0.iter_mut().filter_map(Node::take_process).try_for_each(|mut child| child.stop(grace))
    }

    /// Starts the nodes that are down. It does not wait in between, because none is ready without a majority.
    pub(crate) fn restart(&mut self) -> Result<(), DriverError> {
        for node in self.0.iter_mut().filter(|node| matches!(node.state, State::Down)) {
            node.state = State::Up(node.launch.spawn()?);
        }
        Ok(())
    }
}
