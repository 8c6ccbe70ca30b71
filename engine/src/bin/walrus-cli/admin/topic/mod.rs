//! `walrus-cli topic`. The doc comments on the clap types are the `--help` text.

use clap::Subcommand;
use serde_json::json;

use crate::failure::Failure;
use crate::records::{BackupArgs, RestoreArgs};
use crate::session::Session;

/// A subcommand of `topic`.
#[derive(Debug, Subcommand)]
pub(crate) enum TopicCommand {
    /// Delete a topic and its records
    Delete {
        /// Name of the topic
        topic: String,
    },
    /// Copy topics, with their settings and their groups' offsets, to a directory
    Backup(BackupArgs),
    /// Create topics from a backup, or resume an interrupted restore
    Restore(RestoreArgs),
}

impl TopicCommand {
    pub(crate) fn run(&self, session: &mut Session) -> Result<(), Failure> {
        match self {
            TopicCommand::Backup(args) => args.run(session),
            TopicCommand::Restore(args) => args.run(session),
            TopicCommand::Delete { topic } => delete(session, topic),
        }
    }
}

pub(crate) fn delete(session: &mut Session, topic: &str) -> Result<(), Failure> {
    session.confirm(&format!("Delete the topic `{topic}` and all of its records?"))?;
    session.client()?.delete(topic)?;
    Ok(session.output.done(json!({ "topic": topic }), "")?)
}
