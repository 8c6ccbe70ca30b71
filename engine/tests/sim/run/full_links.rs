//! The liveness mode with links that are too slow for the load.
//!
//! **Invariant:** while every node and link makes progress, and none is much slower than its peers, no segment is
//! recovered, no node loses its lease, the Raft leader stays, and no write fails. An excluded node gets no lease, so
//! this also rules out exclusions.
//!
//! Afterwards, only the links of one leader stay slow, and another node must take over.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use walrus_client::protocol::{Reply, Request};
use walrus_common::sim::{bandwidth, trace};
use walrus_common::types::{NodeId, TopicSettings};
use walrus_metadata::state::Phase;

use super::{PROGRESS_TIMEOUT, Run};
use crate::client::Client;
use crate::faults::Rng;
use crate::load::{Shared, pause};

/// The size of a loud topic's records. One takes a link longer than the watchdog waits for a silent follower.
const RECORD_BYTES: usize = 600_000;
/// A producer sends this many records together, and must get this many such writes acknowledged.
const RECORDS_PER_WRITE: usize = 2;
const AWAITED_WRITES: u64 = 2;
/// The slowest speed of the links, in bytes per second. The fastest is twice that.
const SPEED_MIN: u64 = 150_000;
/// How long all links are full. It exceeds the request timeout and the idle timeout of a stream.
const FULL_TIME: Duration = Duration::from_secs(12);
/// The time in which a leader with slow links must be replaced. It includes the pause between two tests of the links.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(45);

/// A topic whose producer writes as fast as it can.
struct Loud {
    topic: String,
    acknowledged: Cell<u64>,
    failed: Cell<u64>,
    is_running: Cell<bool>,
}

impl Run {
    pub(super) fn check_full_links(&mut self, rng: &mut Rng) -> Result<(), Vec<String>> {
        let speed = SPEED_MIN + rng.below(SPEED_MIN);
        let new = |index| {
            let topic = format!("loud-{index}");
            Rc::new(Loud { topic, acknowledged: Cell::new(0), failed: Cell::new(0), is_running: Cell::new(true) })
        };
        let topics: Vec<Rc<Loud>> = (0..=rng.below(3)).map(new).collect();

        self.wait_until_stable()?;
        trace::note("links", format!("all carry {speed} B/s"));
        self.limit_links(|_, _| Some(speed));
        for loud in &topics {
            self.start_client(&loud.topic, produce(Rc::clone(&self.shared), Rc::clone(loud)));
        }
        self.watch_full_links(&topics, speed)?;

        let loud = &topics[0];
        let slow = self.leader_of(loud);
        trace::note("links", format!("only those of {slow:?} stay slow"));
        self.limit_links(|from, to| [Some(from), Some(to)].contains(&slow).then_some(speed));
        self.run_until(REPLACE_TIMEOUT, "the slow leader is replaced", false, |run| run.leader_of(loud) != slow)?;

        topics.iter().for_each(|loud| loud.is_running.set(false));
        self.limit_links(|_, _| None);
        Ok(())
    }

    fn limit_links(&self, speed: impl Fn(NodeId, NodeId) -> Option<u64>) {
        for from in &self.hosts {
            for to in &self.hosts {
                bandwidth::set(self.sim.lookup(from.name()), self.sim.lookup(to.name()), speed(from.id, to.id));
            }
        }
    }

    fn leader_of(&self, loud: &Loud) -> Option<NodeId> {
        self.hosts[0].probe()?.view(|state| Some(state.partitions_of(&loud.topic).next()?.last().leader))?
    }

    /// Checks the invariant for [`FULL_TIME`], and until each topic has had some records acknowledged.
    fn watch_full_links(&mut self, topics: &[Rc<Loud>], speed: u64) -> Result<(), Vec<String>> {
        let began = self.sim.elapsed();
        // The topics may have the same leader and followers, so that all their records take one link.
        let awaited_bytes = topics.len() as u64 * AWAITED_WRITES * RECORDS_PER_WRITE as u64 * RECORD_BYTES as u64;
        let deadline = began + Duration::from_secs(awaited_bytes / speed) + PROGRESS_TIMEOUT;
        let raft_leaders = |run: &Run| -> Vec<bool> { run.seen.iter().map(|(leads_raft, _)| *leads_raft).collect() };
        let first_raft_leaders = raft_leaders(self);

        while self.sim.elapsed() < began + FULL_TIME
            || topics.iter().any(|loud| loud.acknowledged.get() < AWAITED_WRITES)
        {
            self.step()?;

            let violation = if let Some(reaction) = self.reaction() {
                reaction
            } else if raft_leaders(self) != first_raft_leaders {
                "the Raft leader has changed".to_owned()
            } else if let Some(loud) = topics.iter().find(|loud| loud.failed.get() > 0) {
                format!("a write to {} has failed", loud.topic)
            } else if self.sim.elapsed() > deadline {
                "a topic has made no progress".to_owned()
            } else {
                continue;
            };
            return Err(vec![format!("L: {violation}, although the links are only full")]);
        }
        Ok(())
    }

    /// Describes a reaction to a failure, if any node shows one.
    fn reaction(&self) -> Option<String> {
        self.hosts.iter().find_map(|host| {
            let Some(probe) = host.probe().filter(walrus_engine::node::probe::Probe::has_lease) else {
                return Some(format!("node {} has no lease", host.id));
            };
            probe.view(|state| {
                let recovered =
                    state.partitions.values().find(|it| matches!(it.last().phase, Phase::Sealing { .. }))?;
                Some(format!("a segment of partition {} is recovered", recovered.id))
            })?
        })
    }
}

async fn produce(shared: Rc<Shared>, loud: Rc<Loud>) {
    let topic = &loud.topic;
    let settings = TopicSettings { replicas: Some(3), segment_entries: Some(3), ..TopicSettings::default() };
    while !call(shared.any_node(), &[Request::Register { topic, settings }]).await.unwrap_or(false) {
        pause(20, 50).await;
    }

    let payload = &vec![b'x'; RECORD_BYTES];
    while loud.is_running.get() {
        // Any node will do, so most of the records also cross a full link on their way to the leader.
        let puts = [Request::Put { topic, payload }; RECORDS_PER_WRITE];
        let count =
            if call(shared.any_node(), &puts).await.unwrap_or(false) { &loud.acknowledged } else { &loud.failed };
        count.set(count.get() + 1);
    }
}

/// Sends the requests together, and waits for their replies without a timeout. Returns true if all have succeeded.
pub(super) async fn call(node: u64, requests: &[Request<'_>]) -> io::Result<bool> {
    let mut client = Client::connect(node).await?;
    let mut frames = Vec::new();
    requests.iter().for_each(|request| request.encode(&mut frames));
    client.send(&frames).await?;

    let mut have_succeeded = true;
    for _ in requests {
        let body = client.read_frame(u32::from_le_bytes).await?;
        if !matches!(Reply::parse(&body), Ok(Reply::Ok)) {
            trace::note("patient client", String::from_utf8_lossy(&body).into_owned());
            have_succeeded = false;
        }
    }
    Ok(have_succeeded)
}
