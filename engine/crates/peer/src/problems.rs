//! Logs failed handshakes sparingly. Nodes retry several times per second, and any host can cause a failure.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::types::NodeId;

use crate::compatibility::PeerLevels;

/// Each problem is logged once per period.
const PERIOD: Duration = Duration::from_mins(1);
/// Maximum number of problems logged per period.
const PROBLEMS_MAX: usize = 32;

/// The problems that were logged in the current period.
#[derive(Default)]
pub(crate) struct Problems(Mutex<Logged>);

#[derive(Default)]
struct Logged {
    since: Option<Instant>,
    problems: BTreeSet<(String, String)>,
}

impl Problems {
    /// Returns true if the caller should log this problem with `peer`.
    pub(crate) fn is_new(&self, peer: &str, problem: &str) -> bool {
        let mut logged = self.0.lock();
        if logged.since.is_none_or(|since| since.elapsed() >= PERIOD) {
            *logged = Logged { since: Some(Instant::now()), problems: BTreeSet::new() };
        }
        logged.problems.len() < PROBLEMS_MAX && logged.problems.insert((peer.to_owned(), problem.to_owned()))
    }

    /// Logs that a node's levels are incompatible with `own`.
    pub(crate) fn incompatible(&self, node_id: NodeId, address: &str, own: PeerLevels, peer: PeerLevels) {
        if !self.is_new(address, &format!("{peer:?}")) {
            return;
        }
        tracing::error!(
            peer = %node_id, address, own_levels = %own.supported, peer_levels = %peer.supported,
            cluster_level = %own.applied.max(peer.applied),
            "failed to connect to a node because no feature level suits both; upgrade a running cluster one release at \
             a time, or stop all its nodes first"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_problem_is_logged_once_per_period_and_a_flood_is_cut_off() {
        let problems = Problems::default();
        assert_eq!([problems.is_new("a", "x"), problems.is_new("a", "x")], [true, false]);
        let logged = (0..1000).filter(|number| problems.is_new(&number.to_string(), "x")).count();
        assert_eq!(logged, PROBLEMS_MAX - 1);
        tokio::time::advance(PERIOD).await;
        assert!(problems.is_new("a", "x"));
    }
}
