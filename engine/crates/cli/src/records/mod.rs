//! The commands that move records over the Kafka protocol, or from a bucket: `produce`, `consume`, `topic backup`,
//! `topic restore`, `mirror` and `group redrive`.

mod backup;
pub(crate) mod console_scripts;
mod consume;
mod consumer;
mod decoding;
mod destination;
mod input;
mod json_object;
mod mirror;
mod obsolete;
mod offsets;
mod origin;
mod printer;
mod produce;
mod progress;
mod reader;
mod redrive;
mod remote;
mod share_consumer;
mod share_groups;
mod template;
mod writer;

pub(crate) use backup::{BackupArgs, RestoreArgs};
pub(crate) use consume::ConsumeArgs;
pub(crate) use mirror::{MirrorCommand, explain_source_error};
pub(crate) use obsolete::count_obsolete;
pub(crate) use produce::ProduceArgs;
pub(crate) use redrive::RedriveArgs;
