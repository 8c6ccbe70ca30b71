//! Pins the JSON of legacy events and of offsets sent between nodes. See [`walrus_common::golden`].

use super::Positions;
use super::records::LegacyEvent;
use walrus_common::golden;

#[test]
fn events() {
    golden::check_local::<LegacyEvent>(include_str!("level1/events.json"));
}

#[test]
fn positions() {
    golden::check::<Positions>(include_str!("level1/positions.json"));
}
