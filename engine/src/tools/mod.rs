//! The offline tools, which are subcommands of `walrus` and work on the data directory of a stopped node.
//!
//! Results go to stdout, and questions and errors to stderr.

mod dump;
mod force_new_cluster;
mod report;
mod verify;

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Subcommand;
use serde_json::json;
use walrus_common::types::NodeId;
use walrus_raft::{MetadataError, PlanError};
use walrus_store::StoreError;
use walrus_store::inspect::StoppedStore;

const EXIT_FAILED: u8 = 1;
const EXIT_DAMAGED: u8 = 3;
const EXIT_IN_USE: u8 = 4;

const READER_EXIT_CODES: &str =
    "Exit codes: 0 no damage, 1 the tool failed, 2 usage error, 3 damage found, 4 the data directory is in use.";

/// An offline tool with its arguments. The comments are the text of `--help`.
#[derive(Debug, Subcommand)]
pub enum Tool {
    /// Verify every checksum in the data directory of a stopped node.
    ///
    /// Also reports files that do not belong together, and replicas that lack records. Changes nothing.
    #[command(after_help = READER_EXIT_CODES)]
    Verify {
        /// The data directory.
        dir: PathBuf,
        /// Print the result as one JSON object.
        #[arg(long)]
        json: bool,
    },
    /// List the segments of a stopped node, or print the batches and records of one segment file.
    ///
    /// Skips and reports corrupt batches. Changes nothing.
    #[command(after_help = READER_EXIT_CODES)]
    Dump {
        /// A data directory, or a segment file.
        path: PathBuf,
        /// Print each record of the segment file, with its key and headers.
        #[arg(long)]
        records: bool,
        /// Print one JSON object per line.
        #[arg(long)]
        json: bool,
    },
    /// Form a new cluster from stopped nodes, after a majority of the voters is permanently lost.
    ///
    /// Without --plan, the new cluster keeps the topics, and the records that this node holds. All other records are
    /// lost, and the other nodes can join only with empty data directories. Shows what may be missing and asks before
    /// it changes anything.
    #[command(
        after_help = "Exit codes: 0 success, 1 failed or cancelled, 2 usage error, 4 the data directory is in use."
    )]
    ForceNewCluster {
        /// The data directory of the surviving node.
        dir: PathBuf,
        /// Write a plan that keeps these nodes and their records, and change nothing else. Use the survivor with the
        /// newest metadata.
        #[arg(long, value_name = "ID,...", value_delimiter = ',', requires = "plan")]
        keep_nodes: Vec<NodeId>,
        /// The file that --keep-nodes writes. Without that flag, this node adopts the plan in the file.
        #[arg(long, value_name = "FILE")]
        plan: Option<PathBuf>,
        /// The node's security directory, with which the tool checks that no other node is running in secure mode.
        #[arg(long, value_name = "DIR")]
        security_dir: Option<PathBuf>,
        /// Only report what would be kept and what may be missing.
        #[arg(long, conflicts_with = "yes")]
        dry_run: bool,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
        /// Print the report as one JSON object.
        #[arg(long)]
        json: bool,
    },
}

/// How a tool ended that ran to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Success,
    Damaged,
}

impl Outcome {
    fn of(has_damage: bool) -> Self {
        if has_damage { Outcome::Damaged } else { Outcome::Success }
    }
}

/// Why a tool could not do its work.
#[derive(Debug, thiserror::Error)]
enum ToolError {
    #[error("{0} is in use by a running broker or another tool; stop it first")]
    InUse(PathBuf),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}")]
    Rejected(String),
}

impl Tool {
    /// Runs the tool, and reports any error.
    pub fn run(&self) -> ExitCode {
        let out = &mut BufWriter::new(io::stdout().lock());
        let (result, json) = match *self {
            Tool::Verify { ref dir, json } => (verify::run(out, dir, json), json),
            Tool::Dump { ref path, records, json } => (dump::run(out, path, records, json), json),
            Tool::ForceNewCluster { ref dir, ref keep_nodes, ref plan, ref security_dir, dry_run, yes, json } => {
                let options = force_new_cluster::Options { security_dir: security_dir.as_deref(), dry_run, yes, json };
                match plan {
                    Some(plan) => (force_new_cluster::keep_nodes::run(out, dir, plan, keep_nodes, options), json),
                    None => (force_new_cluster::run(out, dir, options), json),
                }
            }
        };
        let flushed = out.flush();
        let error = match result.and_then(|outcome| Ok(flushed.map(|()| outcome)?)) {
            Ok(Outcome::Success) => return ExitCode::SUCCESS,
            Ok(Outcome::Damaged) => return ExitCode::from(EXIT_DAMAGED),
            // The reader closed the pipe on purpose, as in `walrus dump FILE | head`.
            Err(ToolError::Io(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
                return ExitCode::from(EXIT_FAILED);
            }
            Err(error) => error,
        };
        let text = if json {
            json!({ "ok": false, "error": error.to_string() }).to_string()
        } else {
            format!("walrus: {error}")
        };
        // If stderr is closed, there is nowhere to report the error.
        let _ = writeln!(io::stderr(), "{text}");
        ExitCode::from(if matches!(error, ToolError::InUse(_)) { EXIT_IN_USE } else { EXIT_FAILED })
    }
}

/// Locks a data directory. With `is_exclusive`, other tools are kept out too.
fn open_store(dir: &Path, is_exclusive: bool) -> Result<StoppedStore, ToolError> {
    std::fs::read_dir(dir).map_err(|error| cannot_read(dir, &error))?;
    if !StoppedStore::is_at(dir) {
        return Err(ToolError::Rejected(format!(
            "{} is not a data directory; pass the node's --data-dir",
            dir.display()
        )));
    }
    StoppedStore::open(dir, is_exclusive).map_err(|error| match error {
        StoreError::InUse { path, .. } => ToolError::InUse(path),
        error => error.into(),
    })
}

fn cannot_read(path: &Path, error: &io::Error) -> ToolError {
    ToolError::Rejected(format!("failed to read {}: {error}", path.display()))
}
