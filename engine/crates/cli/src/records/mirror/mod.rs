//! `mirror run`, `status`, `verify` and `promote`: copy topics from a Kafka cluster with their offsets. See
//! `docs/migration.md`.
//!
//! The commands keep no state of their own. The end of each copied partition says where to continue, and the broker
//! appends only at that end, so a command can be killed at any point, or run twice at once.

mod compare;
mod copier;
mod finding;
mod groups;
mod layout;
mod notices;
mod pool;
mod promote;
mod replicas;
mod run;
mod settings;
mod source;
mod status;
mod survey;
mod tombstones;
mod topics;
mod verify;

pub(crate) use source::explain as explain_source_error;

pub(super) use self::topics::whole_name;
use crate::failure::Failure;
use crate::session::Session;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum MirrorCommand {
    /// Copy topics from Kafka with the same offsets, and follow them until they are promoted
    Run(run::RunArgs),
    /// Show how far each copy is behind its source
    Status(status::StatusArgs),
    /// Compare every record, the settings and the groups of both clusters
    Verify(verify::VerifyArgs),
    /// Copy the last records and the groups' offsets, and make the copies writable
    Promote(promote::PromoteArgs),
}

impl MirrorCommand {
    pub(crate) fn run(&self, session: &Session) -> Result<(), Failure> {
        match self {
            MirrorCommand::Run(args) => args.run(session),
            MirrorCommand::Status(args) => args.run(session),
            MirrorCommand::Verify(args) => args.run(session),
            MirrorCommand::Promote(args) => args.run(session),
        }
    }
}

/// Returns true if the failure of either cluster may pass.
fn is_temporary(failure: &Failure) -> bool {
    matches!(failure, Failure::Kafka(error) | Failure::Source(error) if error.is_retriable())
}
