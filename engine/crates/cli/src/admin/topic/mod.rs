//! `walrus-cli topic`. The doc comments on the clap types are the `--help` text.

mod change;
mod deletions;
mod repair;
mod replicas;
mod segments;
mod settings;
mod show;
mod trim;

use clap::Subcommand;
use serde_json::json;

pub(crate) use self::change::add_partitions;
pub(super) use self::settings::pair as setting_pair;
use crate::failure::Failure;
use crate::records::{BackupArgs, RestoreArgs};
use crate::session::Session;

/// A subcommand of `topic`.
#[derive(Debug, Subcommand)]
pub(crate) enum TopicCommand {
    /// List the topics with their partitions, records, size and retention
    List {
        /// Include internal topics
        #[arg(long)]
        internal: bool,
    },
    /// Create one or more topics with the same settings
    Create(change::CreateArgs),
    /// Show a topic's settings, and the leader, replicas, offsets and size of each partition
    Describe {
        /// Name of the topic
        topic: String,
        /// Also show the settings that have their default value
        #[arg(long)]
        all: bool,
        /// Show on which nodes the segments of this partition are, instead
        #[arg(long, value_name = "PARTITION", conflicts_with = "all")]
        segments: Option<u32>,
    },
    /// Change a topic's settings or replication factor, or add partitions
    Alter(change::AlterArgs),
    /// Delete a topic and its records
    Delete {
        /// Name of the topic
        topic: String,
    },
    /// Delete the oldest records of a topic
    Trim(trim::TrimArgs),
    /// Verify a tiered topic's objects in the bucket, and replace the damaged ones whose records are still on disk
    Repair(repair::RepairArgs),
    /// Copy topics with their settings and groups, and the users, ACLs and quotas, to a directory
    Backup(BackupArgs),
    /// Create topics from a backup or a bucket, or resume an interrupted restore
    Restore(RestoreArgs),
}

impl TopicCommand {
    pub(crate) fn run(&self, session: &mut Session) -> Result<(), Failure> {
        match self {
            TopicCommand::List { internal } => show::list(session, *internal),
            TopicCommand::Create(args) => change::create(session, args),
            TopicCommand::Describe { topic, segments: Some(index), .. } => segments::show(session, topic, *index),
            TopicCommand::Describe { topic, all, .. } => show::describe(session, topic, *all),
            TopicCommand::Alter(args) => change::alter(session, args),
            TopicCommand::Delete { topic } => delete(session, topic),
            TopicCommand::Trim(args) => trim::run(session, args),
            TopicCommand::Repair(args) => repair::run(session, args),
            TopicCommand::Backup(args) => args.run(session),
            TopicCommand::Restore(args) => args.run(session),
        }
    }
}

/// Asks for confirmation, and deletes a topic.
pub(crate) fn delete(session: &mut Session, topic: &str) -> Result<(), Failure> {
    deletions::confirm_topic(session, topic)?;
    session.client()?.delete(topic)?;
    Ok(session.output.done(json!({ "topic": topic }), "")?)
}
