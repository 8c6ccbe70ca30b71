//! Pins the JSON of stored events and of offsets sent between nodes. See [`walrus_common::golden`].

use walrus_common::golden;

use super::Positions;
use super::records::{GroupEpochs, LegacyEvent, StoredMember};

#[test]
fn events() {
    golden::check_local::<LegacyEvent>(include_str!("level1/events.json"));
}

#[test]
fn positions() {
    golden::check::<Positions>(include_str!("level1/positions.json"));
}

#[test]
fn consumer_groups() {
    golden::check::<GroupEpochs>(include_str!("level2/epochs.json"));
    golden::check::<StoredMember>(concat!(include_str!("level2/members.json"), include_str!("level3/members.json")));
}

/// The members and the settings of share groups are pinned with the requests that carry them.
#[test]
fn share_partitions() {
    golden::check::<super::share::Change>(include_str!("level3/share_partitions.json"));
}
