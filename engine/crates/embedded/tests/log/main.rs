//! Tests of the guarantees in the crate's documentation, through the public API.
#![allow(clippy::unwrap_used)]

mod api;
mod crashes;
#[path = "../../examples/embedded.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod embedded;
mod support;

#[test]
fn the_example_continues_where_its_last_run_ended() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(embedded::run(dir.path()).unwrap(), "offset 99999: event 99999");
    assert_eq!(embedded::run(dir.path()).unwrap(), "offset 199999: event 99999");
}
