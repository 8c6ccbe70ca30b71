//! The administrative commands. They use the text protocol where it has the answer, and Kafka's admin APIs otherwise.
//!
//! A listing makes a fixed number of requests per node, never one per partition.

pub(crate) mod cluster;
pub(crate) mod group;
pub(crate) mod partitions;
mod position;
pub(crate) mod topic;
pub(crate) mod transaction;

use serde::de::DeserializeOwned;

use crate::failure::Failure;
use crate::output::count;
use crate::output::table::cell;

/// Minimum Jaro-Winkler similarity at which a name is offered as the correction of a typo.
const SIMILARITY_MIN: f64 = 0.8;

/// Parses the JSON reply to a request of the text protocol.
pub(crate) fn parse_reply<T: DeserializeOwned>(json: &str) -> Result<T, Failure> {
    serde_json::from_str(json).map_err(|error| {
        Failure::Refused(format!(
            "failed to parse the broker's reply: {error}; use a walrus-cli of the broker's release"
        ))
    })
}

/// Returns "did you mean `name`? " for the name that is closest to `typo`, or nothing if none is close.
fn did_you_mean<'a>(typo: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    let scored = names.into_iter().map(|name| (strsim::jaro_winkler(typo, name), name));
    let best = scored.filter(|(score, _)| *score >= SIMILARITY_MIN).max_by(|a, b| a.0.total_cmp(&b.0));
    best.map_or_default(|(_, name)| format!("did you mean `{}`? ", cell(name)))
}
