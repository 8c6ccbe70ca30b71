//! Pins the JSON of legacy events and of offsets sent between nodes. See [`walrus_common::golden`].

use super::Positions;
use super::records::LegacyEvent;
use walrus_common::golden;

#[test]
fn events() {
    golden::check::<LegacyEvent>(include_str!("events.json"));
}

#[test]
fn positions() {
    golden::check::<Positions>(include_str!("positions.json"));
}
