//! Runs the target that `FUZZ_TARGET` names under libFuzzer. Use it through `make check SUITE=fuzz`.
#![no_main]

#[allow(dead_code, reason = "the tests use the rest")]
#[path = "../../../engine/tests/broker/support.rs"]
mod support;
#[path = "../../../engine/tests/broker/fuzz/targets/mod.rs"]
mod targets;

use std::sync::LazyLock;
use std::time::Duration;

use self::targets::{TARGETS, Target};

/// Short, because a node answers a wrong password only after a second.
const REPLY_TIMEOUT: Duration = Duration::from_millis(50);

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let chosen = std::env::var("FUZZ_TARGET").unwrap_or_default();
    let (_, start) = TARGETS.iter().find(|(name, _)| *name == chosen).expect("FUZZ_TARGET names a target");
    start(REPLY_TIMEOUT)
});

libfuzzer_sys::fuzz_target!(init: { LazyLock::force(&TARGET); }, |input: &[u8]| {
    TARGET(input);
});
