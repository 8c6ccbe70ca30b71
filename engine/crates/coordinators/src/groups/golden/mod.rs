//! Pins the JSON of stored events and of offsets sent between nodes. See [`walrus_common::golden`].

use walrus_common::golden;

use super::Positions;
use super::records::{GroupEpochs, StoredMember};

#[test]
fn positions() {
    golden::check::<Positions>(golden::fixture!("positions.json"));
}

#[test]
fn consumer_groups() {
    golden::check::<GroupEpochs>(golden::fixture!("epochs.json"));
    golden::check::<StoredMember>(golden::fixture!("members.json"));
}

/// The members and the settings of share groups are pinned with the requests that carry them.
#[test]
fn share_partitions() {
    golden::check::<super::share::Change>(golden::fixture!("share_partitions.json"));
}
