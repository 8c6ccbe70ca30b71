//! Replays the corpus in `tests/fuzz/corpus` against the fuzz targets. `make check SUITE=fuzz` searches for new inputs.

mod targets;

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, thread};

use base64::prelude::{BASE64_STANDARD, Engine};
use walrus_testkit::eventually;

use self::targets::TARGETS;
use crate::support::count_panics;

/// Some inputs are answered late or never, so several run at a time.
const THREADS: usize = 8;
const REPLY_TIMEOUT: Duration = Duration::from_millis(250);

#[test]
fn the_corpus_violates_no_assertion() {
    let panics = count_panics();
    for (name, start) in TARGETS {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/fuzz/corpus/{name}.base64"));
        let text = fs::read_to_string(path).expect("every target has a corpus");
        let inputs: Vec<Vec<u8>> = text.lines().map(|line| BASE64_STANDARD.decode(line).expect("base64")).collect();
        let target = start(REPLY_TIMEOUT);
        // Otherwise a change of the protocol could leave the whole corpus stuck at the first check.
        eventually(&format!("{name} accepts its first input"), || target(&inputs[0]).then_some(()));
        thread::scope(|scope| {
            for first in 0..THREADS {
                let (target, inputs) = (&target, &inputs);
                let replay = move || {
                    for (at, input) in inputs.iter().enumerate().skip(first).step_by(THREADS) {
                        // The harness shows this if the test fails.
                        println!("{name}, line {}", at + 1);
                        target(input);
                    }
                };
                scope.spawn(replay);
            }
        });
        drop(target);
        assert_eq!(panics.load(Ordering::Relaxed), 0, "a task of the node panicked during {name}");
    }
}
