//! Pins the records of `__transaction_state` and the requests to coordinators. See [`walrus_common::golden`].

use std::ops::Range;

use walrus_common::golden;
use walrus_common::types::Offset;

use super::peers::{Request, Response};
use super::record::Record;

#[test]
fn records() {
    golden::check::<Record>(golden::fixture!("records.json"));
    golden::check::<Vec<Range<Offset>>>(r#"[[{"start": 1, "end": 2}]]"#);
}

#[test]
fn requests() {
    golden::check::<Request>(golden::fixture!("requests.json"));
}

#[test]
fn responses() {
    golden::check::<Response>(golden::fixture!("responses.json"));
}
