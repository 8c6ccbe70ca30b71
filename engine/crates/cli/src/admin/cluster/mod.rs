//! `walrus-cli cluster`. The doc comments on the clap types are the `--help` text.

mod nodes;
mod settings;
mod status;
pub(crate) mod usage;
mod wait;

use std::time::Duration;

use clap::Subcommand;
use serde_json::{Value, json};
use walrus_common::level::Level;
use walrus_common::types::NodeId;

use super::partitions::Partitions;
use super::{count, parse_reply};
use crate::failure::Failure;
use crate::session::Session;
use crate::units;

/// A subcommand of `cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the cluster's health and its nodes; exits with 4 if it is degraded, and with 5 if it is unavailable
    Status,
    /// Show the settings with which a node is running, and where each comes from
    Settings {
        /// Id of the node; may be omitted if there is only one
        node_id: Option<NodeId>,
        /// Also show the settings that have their default value
        #[arg(long)]
        all: bool,
    },
    /// Follow the automatic balancing until leaders and stored bytes are even
    Rebalance {
        /// Fail if balancing takes longer than this, such as 10m; it continues anyway
        #[arg(long, value_name = "DURATION", value_parser = units::duration)]
        max_wait: Option<Duration>,
    },
    /// Move a node's replicas to the other nodes, and wait until the node has left the cluster
    Decommission {
        /// Id of the node
        node_id: NodeId,
        /// The node's disk is lost: discard the records that only it holds
        #[arg(long)]
        lost: bool,
        /// Fail if the removal takes longer than this, such as 1h; it continues anyway
        #[arg(long, value_name = "DURATION", value_parser = units::duration)]
        max_wait: Option<Duration>,
    },
    /// Finish a rolling upgrade: enable the new release's features; no node can return to the old release afterwards
    Upgrade {
        /// The new feature level; defaults to the highest that any node supports
        level: Option<u32>,
    },
    /// Accept the gaps that lost records have left, so that readers pass them and they are no longer a problem; `state` still lists them
    AcceptLoss,
    /// Resume the transaction coordinators whose logs have lost records; they forget their transactions, whose
    /// pending offsets are dropped
    AcceptTransactionLoss,
}

impl ClusterCommand {
    pub(crate) fn run(&self, session: &mut Session) -> Result<(), Failure> {
        match *self {
            ClusterCommand::Status => status::run(session),
            ClusterCommand::Settings { node_id, all } => settings::run(session, node_id, all),
            ClusterCommand::Rebalance { max_wait } => wait::rebalance(session, max_wait),
            ClusterCommand::Decommission { node_id, lost, max_wait } => {
                wait::decommission(session, node_id, lost, max_wait)
            }
            ClusterCommand::Upgrade { level } => upgrade(session, level.map(Level)),
            ClusterCommand::AcceptLoss => accept_loss(session),
            ClusterCommand::AcceptTransactionLoss => accept_transaction_loss(session),
        }
    }
}

/// Asks for confirmation, and starts removing a node. `lost` declares its disk lost.
pub(crate) fn start_removal(session: &mut Session, node_id: NodeId, lost: bool) -> Result<(), Failure> {
    let loss = if lost && session.needs_confirmation { describe_loss(session, node_id) } else { String::new() };
    session.confirm(&format!("Remove node {node_id} from the cluster{loss}?"))?;
    let client = session.client()?;
    Ok(if lost { client.leave_lost(node_id) } else { client.leave(node_id) }?)
}

/// Says how many records the loss of a node's disk can take: those of the partitions with a segment that has no
/// in-sync replica elsewhere.
fn describe_loss(session: &mut Session, node_id: NodeId) -> String {
    let number = match Partitions::load(session) {
        Ok(partitions) => {
            let rows = partitions.iter().map(|(_, _, row)| row);
            let exposed: Vec<_> = rows.filter(|row| row.in_sync.iter().all(|node| *node == node_id)).collect();
            let records = count(exposed.iter().map(|row| row.records).sum(), "record");
            let names = count(exposed.len() as u64, "partition");
            if exposed.iter().any(|row| row.leader_node.is_none()) {
                format!("they cannot be counted, because a leader is missing among {names} at risk")
            } else {
                format!("up to {records} in {names}")
            }
        }
        Err(failure) => format!("they cannot be counted: {failure}"),
    };
    format!(" and discard any records that only it holds ({number})")
}

fn accept_loss(session: &mut Session) -> Result<(), Failure> {
    session.confirm("Let all readers skip the records that have been lost so far?")?;
    let accepted: Vec<String> = parse_reply(session.client()?.accept_loss()?)?;
    let message = if accepted.is_empty() {
        "there is no loss to accept".to_owned()
    } else {
        format!("accepted the losses in {}", count(accepted.len() as u64, "partition"))
    };
    Ok(session.output.done(json!({ "accepted": accepted }), &message)?)
}

fn accept_transaction_loss(session: &mut Session) -> Result<(), Failure> {
    session
        .confirm("Forget the transactions of coordinators that have lost records? Some may stay partly committed.")?;
    let resumed: Vec<String> = parse_reply(session.client()?.accept_transaction_loss()?)?;
    let message = if resumed.is_empty() {
        "no transaction coordinator has lost records".to_owned()
    } else {
        format!(
            "resumed the coordinators of {}; `transaction list` shows any orphans that they left",
            resumed.join(", ")
        )
    };
    Ok(session.output.done(json!({ "resumed": resumed }), &message)?)
}

fn upgrade(session: &mut Session, level: Option<Level>) -> Result<(), Failure> {
    session.confirm("Raise the feature level, so that no node can return to the previous release?")?;
    let levels: Value = parse_reply(session.client()?.cluster_upgrade(level)?)?;
    let message = match (&levels["previous_level"], &levels["level"]) {
        (previous, level) if previous == level => format!("the cluster is already at feature level {level}"),
        (previous, level) => format!("raised the feature level from {previous} to {level}"),
    };
    Ok(session.output.done(levels, &message)?)
}
