//! The liveness mode with slow disks on a majority or on all of the nodes: the cluster may be slow, but must not stop.
//!
//! The usual clients go on, and their histories are checked as always. But they give a request up after four seconds,
//! so progress is judged by clients that wait for each reply.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use walrus_client::protocol::Request;
use walrus_common::sim::disk_latency::Pace;
use walrus_common::sim::{self, trace};
use walrus_common::types::{Durability, TopicSettings};

use super::full_links::call;
use super::{PROGRESS_TIMEOUT, Run};
use crate::cluster::Loss;
use crate::faults::Rng;
use crate::load::{Shared, pause};

/// The guarantee: no client pauses for longer than this many of the slowest fsyncs, plus [`PAUSE_BASE`]. A request may
/// need a rollover, which is a few writes in a row, and each of them may wait for the one before it.
const PAUSE_FSYNCS: u32 = 12;
/// The same if the Raft leader crashes. The election and the wait for the old leases then take extended timeouts.
const FAILOVER_FSYNCS: u32 = 50;
const PAUSE_BASE: Duration = Duration::from_secs(5);

/// What a patient client repeats.
#[derive(Debug, Clone, Copy)]
enum Work {
    Write(Durability),
    CreateTopics,
}

/// A patient client, with the time of its last success.
type Watched = (Work, Rc<Cell<Duration>>);

impl Run {
    /// Slows the disks down and speeds them up again, each at a random time. Returns the longest pause.
    pub(super) fn check_slow_majority(&mut self, fsync_ms: u64, rng: &mut Rng) -> Result<Duration, Vec<String>> {
        let works = [Work::Write(Durability::PageCache), Work::Write(Durability::Synced), Work::CreateTopics];
        let clients = works.map(|work| (work, Rc::new(Cell::new(self.sim.elapsed()))));
        for (index, client) in clients.iter().enumerate() {
            self.start_client(&format!("patient{index}"), repeat(Rc::clone(&self.shared), client.clone()));
        }
        self.wait_for_all(&clients, PROGRESS_TIMEOUT)?;

        let mut slow = self.hosts.clone();
        let count = slow.len() as u64;
        slow.rotate_left(rng.below(count) as usize);
        slow.truncate((count - rng.below(count.div_ceil(2))) as usize);
        let are_alike = rng.below(2) == 0;
        let fsync = Duration::from_millis(fsync_ms);
        let mut limit = PAUSE_FSYNCS * fsync + PAUSE_BASE;
        let mut longest = Duration::ZERO;
        for host in &slow {
            let ms = if are_alike { fsync_ms } else { fsync_ms - rng.below(fsync_ms * 9 / 10) };
            trace::note(host.name(), format!("fsyncs take {ms} ms"));
            host.disk().time.set(Pace::SlowFsync(ms));
            longest = longest.max(self.watch_for(&clients, rng.ms(0, 1000), limit)?);
        }
        longest = longest.max(self.watch_for(&clients, rng.ms(2 * fsync_ms, 5 * fsync_ms), limit)?);
        longest = longest.max(self.wait_for_all(&clients, limit)?);

        let raft_leader = self.hosts.iter().find(|host| host.probe().is_some_and(|probe| probe.leads_raft())).cloned();
        let crashed = raft_leader.filter(|_| rng.below(2) == 0);
        if let Some(host) = &crashed {
            host.crash(&mut self.sim, Loss::Process);
            limit = FAILOVER_FSYNCS * fsync + PAUSE_BASE;
            longest = longest.max(self.watch_for(&clients, 3 * fsync, limit)?);
            longest = longest.max(self.wait_for_all(&clients, limit)?);
        }
        for host in &slow {
            trace::note(host.name(), "fsyncs are fast again");
            host.disk().time.set(Pace::Usual);
            longest = longest.max(self.watch_for(&clients, rng.ms(0, 2000), limit)?);
        }
        crashed.inspect(|host| host.restart(&mut self.sim));
        Ok(longest.max(self.wait_for_all(&clients, limit)?))
    }

    /// Runs until every client has had another success. Returns the longest pause, unless it exceeds `limit`.
    fn wait_for_all(&mut self, clients: &[Watched], limit: Duration) -> Result<Duration, Vec<String>> {
        let since = self.sim.elapsed();
        let mut longest = Duration::ZERO;
        while clients.iter().any(|(_, served_at)| served_at.get() <= since) {
            longest = longest.max(self.watch_for(clients, Duration::from_millis(100), limit)?);
        }
        Ok(longest)
    }

    /// Runs for `time`. Returns the longest pause, unless it exceeds `limit`.
    fn watch_for(&mut self, clients: &[Watched], time: Duration, limit: Duration) -> Result<Duration, Vec<String>> {
        let end = self.sim.elapsed() + time;
        let mut longest = Duration::ZERO;
        while self.sim.elapsed() < end {
            self.step()?;
            for (work, served_at) in clients {
                longest = longest.max(self.sim.elapsed().saturating_sub(served_at.get()));
                if longest > limit {
                    return Err(vec![format!("L: {work:?} made no progress for {limit:?} on slow disks")]);
                }
            }
        }
        Ok(longest)
    }
}

async fn repeat(shared: Rc<Shared>, (work, served_at): Watched) {
    let succeeds = async |request: Request<'_>| call(shared.any_node(), &[request]).await.unwrap_or(false);
    let settings = TopicSettings { replicas: Some(3), segment_entries: Some(1 << 20), ..TopicSettings::default() };
    let mut successes = 0;
    while !shared.stop.get() {
        let has_succeeded = match work {
            Work::Write(durability) => {
                let topic = &format!("patient-{durability:?}");
                let settings = TopicSettings { durability: Some(durability), ..settings };
                (successes > 0 || succeeds(Request::Register { topic, settings }).await)
                    && succeeds(Request::Put { topic, payload: b"x" }).await
            }
            Work::CreateTopics => succeeds(Request::Register { topic: &format!("new-{successes}"), settings }).await,
        };
        if has_succeeded {
            successes += 1;
            served_at.set(sim::elapsed());
        }
        pause(400, 800).await;
    }
}
