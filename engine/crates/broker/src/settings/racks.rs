//! Validates `walrus.leader.racks` against the cluster.

use std::collections::BTreeSet;

use walrus_common::collections::CollectOrdered;
use walrus_common::topic_settings::clip;
use walrus_metadata::state::State;

use super::kind::items;

/// What the cluster offers to the setting.
#[derive(Debug, Clone)]
pub(super) struct KnownRacks {
    pub(super) names: BTreeSet<String>,
}

impl KnownRacks {
    pub(super) fn of(state: &State) -> Self {
        KnownRacks { names: state.racks().into_iter().map(str::to_owned).collect_ordered() }
    }

    /// Fails if the new `value` adds a rack that no node is in.
    ///
    /// The racks of the `current` value pass. A tool that sends all settings again must not fail because a rack has lost
    /// its last node.
    pub(super) fn check(&self, value: &str, current: &str) -> Result<(), String> {
        let is_known = |rack: &&str| self.names.contains(*rack) || items(current).any(|it| it == *rack);
        let Some(unknown) = items(value).find(|rack| !is_known(rack)).map(clip) else { return Ok(()) };
        if self.names.is_empty() {
            return Err(format!("no node is in rack `{unknown}`, or in any other; start the nodes with --rack"));
        }
        let known: Vec<&str> = self.names.iter().map(String::as_str).collect();
        Err(format!("no node is in rack `{unknown}`; the racks are {}", known.join(", ")))
    }
}
