//! Runs many seeds, each in its own process.

use std::ops::Range;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use walrus_common::injected_bugs;

/// Number of seeds in a plain `cargo test`.
const TEST_SEEDS: u64 = 50;
/// Every injected bug must be found within this many seeds. Most are found within the first twenty.
const BUG_SEEDS: u64 = 1000;
/// Injected bugs that are quick to find. A plain `cargo test` uses them to check that the simulation can fail at all.
const QUICK_BUGS: [&str; 3] = ["acked-by-one", "producers-forgotten", "seal-at-one-high-watermark"];

fn command(seed: u64) -> Command {
    let program = std::env::current_exe().expect("a running program has a path");
    let mut command = Command::new(program);
    command.args(["--seed", &seed.to_string()]);
    command
}

fn run(seed: u64, bug: Option<&str>, steps: Option<&Path>) -> Output {
    let mut command = command(seed);
    if let Some(bug) = bug {
        command.args(["--bug", bug]);
    }
    if let Some(dir) = steps {
        command.arg("--steps").arg(dir);
    }
    command.output().expect("this program can be started")
}

fn text(output: &Output) -> String {
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let signal = std::os::unix::process::ExitStatusExt::signal(&output.status);
    let end = signal.map_or(String::new(), |signal| format!("the run was ended by signal {signal}\n"));
    format!("{out}{err}{end}")
}

/// Runs seeds on all processors until `each` returns false.
fn in_parallel(seeds: Range<u64>, bug: Option<&str>, steps: Option<&Path>, each: impl Fn(u64, Output) -> bool + Sync) {
    let next = AtomicU64::new(seeds.start);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    if !each(seed, run(seed, bug, steps)) {
                        next.store(seeds.end, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}

/// Runs all `seeds` and returns false if any fails. `steps` is the directory for protocol traces.
pub fn run_all(seeds: Range<u64>, steps: Option<&Path>) -> bool {
    let began = Instant::now();
    let failed = Mutex::new(Vec::new());
    in_parallel(seeds.clone(), None, steps, |seed, output| {
        if !output.status.success() {
            println!("seed {seed}:\n{}", text(&output));
            failed.lock().push(seed);
        }
        true
    });
    let failed = failed.into_inner();
    let (count, seconds) = (seeds.end - seeds.start, began.elapsed().as_secs_f64());
    println!("simulation: {count} seeds in {seconds:.1} s, {:.0} per minute", count as f64 / seconds * 60.0);
    if !failed.is_empty() {
        println!("simulation: {} of them FAILED: {failed:?}", failed.len());
    }
    failed.is_empty()
}

/// Runs seeds with an injected bug until one detects it. Returns false if none does.
pub fn find_bug(bug: &str, seeds: Range<u64>) -> bool {
    let found = Mutex::new(None::<(u64, String)>);
    in_parallel(seeds.clone(), Some(bug), None, |seed, output| {
        // A failure counts only if the seed passes without the bug, which rules out false alarms and a lack of memory.
        if output.status.success() || !run(seed, None, None).status.success() {
            return true;
        }
        let mut found = found.lock();
        if found.as_ref().is_none_or(|(first, _)| seed < *first) {
            *found = Some((seed, text(&output)));
        }
        false
    });
    let found = found.into_inner();
    let Some((seed, text)) = found else {
        println!("bug {bug}: NOT found by seeds {seeds:?}");
        return false;
    };
    let property = text.lines().find(|line| line.starts_with("  ")).unwrap_or(&text).trim();
    let (number, count) = (seed - seeds.start + 1, seeds.end - seeds.start);
    println!("bug {bug}: found by seed {seed}, number {number} of {count}: {property}");
    true
}

/// Returns true if two runs of `seed`, one of them with `--trace`, produce the same trace hash.
fn is_deterministic(seed: u64) -> bool {
    let shown = command(seed).arg("--trace").output().expect("this program can be started");
    let (one, other) = (text(&run(seed, None, None)), text(&shown));
    let same = one.lines().last() == other.lines().last();
    if !same {
        println!("seed {seed} is not deterministic:\n{:?}\n{:?}", one.lines().last(), other.lines().last());
    }
    same
}

/// Runs the checks of a plain `cargo test`.
pub fn test() -> bool {
    let deterministic = (0..2).all(is_deterministic);
    let succeeded = run_all(0..TEST_SEEDS, None);
    let found = QUICK_BUGS.iter().all(|name| find_bug(name, 0..BUG_SEEDS));
    deterministic && succeeded && found
}

/// Searches for every injected bug. Returns false if any is missed.
pub fn find_all_bugs() -> bool {
    let missed = injected_bugs::ALL.iter().filter(|(name, _)| !find_bug(name, 0..BUG_SEEDS)).count();
    println!("simulation: {} of {} bugs found", injected_bugs::ALL.len() - missed, injected_bugs::ALL.len());
    missed == 0
}
