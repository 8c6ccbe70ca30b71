//! Pins the JSON of `store.json`. See [`walrus_common::golden`].

use super::data_dir::Record;
use walrus_common::golden;

#[test]
fn store_json() {
    golden::check::<Record>(include_str!("store.json"));
}
