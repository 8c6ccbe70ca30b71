//! `cluster rebalance` and `cluster decommission`. The cluster does the work by itself, and these commands follow it.

use std::io::{self, IsTerminal};
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::json;
use walrus_client::Client;
use walrus_client::protocol::Retry;
use walrus_client::protocol::metrics::{BALANCE_DELAY_MAX, BalanceMetrics};
use walrus_client::protocol::status::{ClusterReport, Member, problems};
use walrus_common::types::NodeId;
use walrus_raft::node_of;

use super::nodes;
use crate::admin::{count, parse_reply};
use crate::failure::Failure;
use crate::kafka::Cluster;
use crate::output::table;
use crate::session::Session;
use crate::units::{show_duration, show_size};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two lines of progress if stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Calls `poll` until it breaks, and shows the progress that it reports until then.
fn follow<T>(
    session: &Session,
    max_wait: Option<Duration>,
    mut poll: impl FnMut() -> Result<ControlFlow<T, String>, Failure>,
) -> Result<T, Failure> {
    let spinner = (io::stderr().is_terminal() && !session.output.is_json()).then(|| {
        let style = ProgressStyle::with_template("{spinner} {elapsed} {wide_msg}").expect("the template is valid");
        let spinner = ProgressBar::new_spinner().with_style(style).with_finish(ProgressFinish::AndClear);
        spinner.enable_steady_tick(Duration::from_millis(100));
        spinner
    });

    let started = Instant::now();
    let mut last_line = None::<(Instant, String)>;
    loop {
        let progress = match poll()? {
            ControlFlow::Break(result) => return Ok(result),
            ControlFlow::Continue(progress) => progress,
        };

        let reason = match max_wait.filter(|limit| started.elapsed() >= *limit) {
            Some(limit) => Some(format!("not done after {} (--max-wait)", show_duration(limit))),
            None => session.interrupted.load(Ordering::Relaxed).then(|| "interrupted".into()),
        };
        if let Some(reason) = reason {
            return Err(Failure::Refused(format!(
                "{reason}: {progress}; the cluster continues, and the same command follows it again"
            )));
        }

        if let Some(spinner) = &spinner {
            spinner.set_message(progress);
        } else if last_line.as_ref().is_none_or(|(at, line)| at.elapsed() >= LINE_INTERVAL && *line != progress) {
            session.output.note(&progress);
            last_line = Some((Instant::now(), progress));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

pub(super) fn decommission(
    session: &mut Session,
    node_id: NodeId,
    lost: bool,
    max_wait: Option<Duration>,
) -> Result<(), Failure> {
    let mut endpoints = nodes::endpoints(&mut Cluster::connect(&session.config)?)?;
    if endpoints.remove(&node_id).is_none() {
        let ids = table::list(endpoints.keys());
        return Err(Failure::Refused(format!("node {node_id} is not in the cluster, whose nodes are {ids}")));
    }
    if endpoints.is_empty() {
        return Err(Failure::Refused(format!("node {node_id} is the last node of the cluster; add another one first")));
    }

    // The leaving node stops serving requests once it has left, so only the others can report the end.
    let mut config = session.config.clone();
    config.addr = table::list(endpoints.values().map(|endpoint| &endpoint.address));
    let mut others = Client::with_config(config)?;
    super::start_removal(session, node_id, lost)?;

    // Breaks with true if the node has left.
    let mut remaining = || -> Result<ControlFlow<bool, String>, Failure> {
        let membership: ClusterReport = parse_reply(others.cluster_status()?)?;
        match membership.node(node_id) {
            None => return Ok(ControlFlow::Break(true)),
            // Only the registration of another disk ends a removal in this way.
            Some(member) if !member.leaving => return Ok(ControlFlow::Break(false)),
            Some(_) => {}
        }
        let metrics = nodes::metrics(&mut others)?.broker;
        let share = metrics.balance.nodes.iter().find(|share| share.node == node_id);
        let (leaders, bytes) = share.map_or((0, 0), |share| (share.leaders, share.disk.stored_bytes));
        Ok(ControlFlow::Continue(format!(
            "node {node_id} leads {} and holds {} in sealed segments; {} to replicate",
            count(leaders, "partition"),
            show_size(bytes),
            count(metrics.under_replicated_segments, "segment")
        )))
    };

    let has_left = follow(session, max_wait, || match remaining() {
        // Removing the Raft leader causes an election.
        Err(Failure::Client(error)) if error.retry() != Retry::FailsAgain => {
            Ok(ControlFlow::Continue(format!("waiting for the cluster: {error}")))
        }
        result => result,
    })?;

    if !has_left {
        let message = format!("node {node_id} has rejoined with a new disk, and stays in the cluster");
        if !lost {
            return Err(Failure::Refused(format!("{message}; to remove it, run this command again")));
        }
        return Ok(session.output.done(json!({ "node_id": node_id, "rejoined": true }), &message)?);
    }
    let message = format!("node {node_id} has left the cluster, and can be stopped");
    Ok(session.output.done(json!({ "node_id": node_id }), &message)?)
}

pub(super) fn rebalance(session: &mut Session, max_wait: Option<Duration>) -> Result<(), Failure> {
    let mut cluster = Cluster::connect(&session.config)?;
    // The Raft leader's count of balanced checks when the command began, or when that node took over.
    let mut baseline = None;
    let balance = follow(session, max_wait, || {
        let endpoints = nodes::endpoints(&mut cluster)?;
        let mut all = nodes::all_metrics(&session.config, &endpoints);
        let members = endpoints.iter().map(|(id, endpoint)| {
            let mut member = Member { node_id: *id, ..Member::default() };
            nodes::update(&mut member, Some(endpoint), all.get(id));
            member
        });
        let found = problems(&ClusterReport { nodes: members.collect(), ..ClusterReport::default() });
        if let Some(problem) = found.into_iter().find(|problem| problem.kind.node_state().is_some()) {
            return Ok(ControlFlow::Continue(problem.text));
        }

        let leader = all.iter().find(|(id, status)| status.raft.current_leader.map(node_of) == Some(**id));
        let Some((&leader, _)) = leader else {
            return Ok(ControlFlow::Continue("waiting for a Raft leader".into()));
        };
        let is_disabled = |id: &NodeId| all.get(id).is_some_and(|status| status.broker.balance.moves_disabled);
        let disabled: Vec<NodeId> = endpoints.keys().copied().filter(is_disabled).collect();

        let status = all.remove(&leader).expect("the leader was found among them");
        let balance = status.broker.balance;
        let checks = balance.balanced_checks;
        let term = status.raft.current_term;
        let (_, before) = *baseline.insert(baseline.filter(|(known, _)| *known == term).unwrap_or((term, checks)));

        let incoming: u64 = balance.nodes.iter().map(|share| share.disk.incoming_bytes).sum();
        let leaders_are_even = checks > before || balance.nodes.len() == 1;
        if leaders_are_even && incoming == 0 {
            return Ok(ControlFlow::Break(balance));
        }

        let delay = Duration::from_millis(balance.delay_ms);
        if checks == 0 && delay > BALANCE_DELAY_MAX {
            return Err(Failure::Refused(format!(
                "node {leader} balances only after {} without a restart or failure; lower --balance-delay-ms on all \
                 nodes",
                show_duration(delay)
            )));
        }
        let receivers = balance.nodes.iter().filter(|share| share.disk.incoming_bytes > 0);
        if leaders_are_even && receivers.clone().all(|share| disabled.contains(&share.node)) {
            return Err(Failure::Refused(format!(
                "the leaders are even, but {} of sealed segments will not move; raise --balance-bytes-per-second from \
                 0 on these nodes: {}",
                show_size(incoming),
                table::list(receivers.map(|share| share.node))
            )));
        }

        let leaders = table::list(balance.nodes.iter().map(|share| share.leaders));
        let waiting = if leaders_are_even { "" } else { " (waiting for the balancer)" };
        Ok(ControlFlow::Continue(format!("leaders per node: {leaders}{waiting}; {} to move", show_size(incoming))))
    })?;

    let leaders = table::list(balance.nodes.iter().map(|share| share.leaders));
    let result = json!({
        "nodes": balance.nodes,
        "held_back_partitions": balance.held_back_partitions,
        "rack_exposed_segments": balance.rack_exposed_segments,
    });
    Ok(session.output.done(result, &format!("{}; leaders per node: {leaders}", verdict(&balance)))?)
}

/// Says whether the cluster is even, once the balancer has nothing left to do.
fn verdict(balance: &BalanceMetrics) -> String {
    let mut reasons = Vec::new();
    if balance.held_back_partitions > 0 {
        let partitions = count(balance.held_back_partitions, "partition");
        reasons.push(format!("{partitions} would move but for the load, recent pressure or slow links"));
    }
    if balance.rack_exposed_segments > 0 {
        let segments = count(balance.rack_exposed_segments, "segment");
        reasons.push(format!("{segments} cannot be spread over the racks, and `cluster status` says why"));
    }
    if reasons.is_empty() {
        "the cluster is balanced".into()
    } else {
        format!("nothing can move now, but the cluster is not even: {}", reasons.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_called_balanced_only_if_nothing_is_held_back() {
        let is_balanced = |held_back_partitions, rack_exposed_segments| {
            verdict(&BalanceMetrics { held_back_partitions, rack_exposed_segments, ..BalanceMetrics::default() })
                .contains("is balanced")
        };
        assert_eq!([is_balanced(0, 0), is_balanced(1, 0), is_balanced(0, 1)], [true, false, false]);
    }
}
