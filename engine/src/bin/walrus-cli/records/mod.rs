//! The commands that move records over the Kafka protocol: `produce`, `consume`, `topic backup` and `topic restore`.

mod backup;
mod consume;
mod input;
mod offsets;
mod printer;
mod produce;
mod reader;
mod settings;
mod writer;

pub(crate) use backup::{BackupArgs, RestoreArgs};
pub(crate) use consume::ConsumeArgs;
pub(crate) use produce::ProduceArgs;

use crate::output::thousands;

/// Formats a count with its noun: `1 record`, `1,200 records`.
fn counted(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", thousands(count), if count == 1 { "" } else { "s" })
}
