//! `walrus-cli cluster`. The doc comments on the clap types are the `--help` text.

use std::io::{self, Write};

use clap::Subcommand;
use serde_json::Value;
use walrus_common::level::Level;
use walrus_common::types::NodeId;

use crate::failure::Failure;
use crate::session::Session;
use crate::verbs::table;

/// A subcommand of `cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the cluster's feature level and the levels that each node supports
    Status,
    /// Finish a rolling upgrade: enable the new release's features; no node can return to the old release afterwards
    Upgrade {
        /// The new feature level; defaults to the highest that any node supports
        level: Option<u32>,
    },
}

impl ClusterCommand {
    pub(crate) fn run(&self, session: &mut Session) -> Result<(), Failure> {
        match self {
            ClusterCommand::Status => status(session),
            ClusterCommand::Upgrade { level } => upgrade(session, level.map(Level)),
        }
    }
}

/// Asks for confirmation, and starts removing a node. `lost` declares its disk lost.
pub(crate) fn start_removal(session: &mut Session, node_id: NodeId, lost: bool) -> Result<(), Failure> {
    if lost {
        session
            .confirm(&format!("Remove node {node_id} from the cluster and discard any records that only it holds?"))?;
        Ok(session.client()?.leave_lost(node_id)?)
    } else {
        session.confirm(&format!("Remove node {node_id} from the cluster?"))?;
        Ok(session.client()?.leave(node_id)?)
    }
}

fn status(session: &mut Session) -> Result<(), Failure> {
    let json = session.client()?.cluster_status()?.to_owned();
    let status: Value = serde_json::from_str(&json).unwrap_or_default();
    let Some(nodes) = status["nodes"].as_array().filter(|_| !session.output.is_json()) else {
        return Ok(session.output.document(&json)?);
    };
    writeln!(io::stdout(), "feature level {}", status["level"])?;
    Ok(table(nodes, session.output.color_stdout())?)
}

fn upgrade(session: &mut Session, level: Option<Level>) -> Result<(), Failure> {
    session.confirm("Raise the feature level, so that no node can return to the previous release?")?;
    let levels: Value = serde_json::from_str(session.client()?.cluster_upgrade(level)?).unwrap_or_default();
    let message = match (&levels["previous_level"], &levels["level"]) {
        (previous, level) if previous == level => format!("the cluster is already at feature level {level}"),
        (previous, level) => format!("raised the feature level from {previous} to {level}"),
    };
    Ok(session.output.done(levels, &message)?)
}
