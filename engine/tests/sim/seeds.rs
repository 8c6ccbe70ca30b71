//! Runs many seeds, each in its own process.

use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use walrus_common::injected_bugs::{self, Bug};

use crate::features::Feature;
use crate::plan::{FIRST_LIVENESS_SEED, Plan};
use crate::uses::Uses;

/// Number of seeds in a plain `cargo test`.
const TEST_SEEDS: u64 = 12;
/// The same for the liveness mode, whose seeds take twice as long.
const LIVENESS_TEST_SEEDS: u64 = 2;
/// Every injected bug must be found within this many seeds that suit it. Most are found within the first twenty.
const BUG_SEEDS: u64 = 1000;
/// A search for an injected bug reports its progress after this many seeds.
const PROGRESS_SEEDS: usize = 50;
/// An injected bug that is quick to find. A plain `cargo test` uses it to check that the simulation can fail at all.
const QUICK_BUG: &str = "acked-by-one";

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
fn in_parallel(seeds: &[u64], bug: Option<&str>, steps: Option<&Path>, each: impl Fn(u64, Output) -> bool + Sync) {
    let remaining = Mutex::new(seeds.iter());
    let next = || remaining.lock().next().copied();
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    if !each(seed, run(seed, bug, steps)) {
                        *remaining.lock() = [].iter();
                    }
                }
            });
        }
    });
}

/// Runs `count` seeds and returns false if any fails, or if they leave a mechanism unused. `steps` is the directory for
/// protocol traces, which exist only for the seeds that the specifications describe.
pub fn run_all(first: u64, count: u64, steps: Option<&Path>) -> bool {
    let is_wanted = |seed: &u64| steps.is_none() || Plan::of_seed(*seed).is_specified();
    let seeds: Vec<u64> = (first..).filter(is_wanted).take(count as usize).collect();
    let began = Instant::now();
    let failed = Mutex::new(Vec::new());
    let uses = Mutex::new(Uses::default());
    in_parallel(&seeds, None, steps, |seed, output| {
        if output.status.success() {
            uses.lock().add_reported(&text(&output));
        } else {
            println!("seed {seed}:\n{}", text(&output));
            failed.lock().push(seed);
        }
        true
    });
    let failed = failed.into_inner();
    let seconds = began.elapsed().as_secs_f64();
    println!("simulation: {count} seeds in {seconds:.1} s, {:.0} per minute", count as f64 / seconds * 60.0);
    if !failed.is_empty() {
        println!("simulation: {} of them FAILED: {failed:?}", failed.len());
        return false;
    }

    let uses = uses.into_inner();
    println!("simulation: {uses}");
    uses.check(&seeds)
}

/// Runs up to `count` of the seeds that suit an injected bug, until one detects it. Returns false if none does, or if
/// one also fails without the bug.
pub fn find_bug(bug: &str, first: u64, count: u64) -> bool {
    let (_, injected) = injected_bugs::ALL.iter().find(|(name, _)| *name == bug).expect("the name was checked");
    let needs_permanent_fault = matches!(
        injected,
        Bug::ExcludedLeaderFollowed | Bug::ExcludedNodeLeased | Bug::FullLinkTakenForFailure | Bug::SlowMajorityGivesUp
    );
    let first = if needs_permanent_fault { first.max(FIRST_LIVENESS_SEED) } else { first };
    let seeds: Vec<u64> =
        (first..=u64::MAX).filter(|seed| Plan::of_seed(*seed).suits(*injected)).take(count as usize).collect();
    let number_of = |seed: u64| seeds.partition_point(|earlier| *earlier <= seed);
    let began = Instant::now();
    let found = Mutex::new(None::<(u64, String)>);
    let fails_without_bug = AtomicBool::new(false);
    in_parallel(&seeds, Some(bug), None, |seed, output| {
        if output.status.success() && number_of(seed).is_multiple_of(PROGRESS_SEEDS) {
            println!("bug {bug}: still searching after {} of {count} seeds", number_of(seed));
        }
        if output.status.success() {
            return true;
        }
        // A failure counts only if the seed passes without the bug, which rules out false alarms and a lack of memory.
        if !run(seed, None, None).status.success() {
            println!("bug {bug}: seed {seed} also FAILS without the bug; replay it with: make sim SEED={seed}");
            fails_without_bug.store(true, Ordering::Relaxed);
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
        println!("bug {bug}: NOT found by {count} seeds from {first} on");
        return false;
    };
    let property = text.lines().find(|line| line.starts_with("  ")).unwrap_or(&text).trim();
    let seconds = began.elapsed().as_secs();
    println!("bug {bug}: found by seed {seed}, number {} of {count}, in {seconds} s: {property}", number_of(seed));
    !fails_without_bug.into_inner()
}

/// Returns true if two runs of `seed`, one of them with `--trace`, produce the same trace hash.
fn is_deterministic(seed: u64) -> bool {
    let (one, other) = std::thread::scope(|scope| {
        let plain = scope.spawn(|| run(seed, None, None));
        let shown = command(seed).arg("--trace").output().expect("this program can be started");
        (text(&plain.join().expect("the other run has started")), text(&shown))
    });
    let same = one.lines().last() == other.lines().last();
    if !same {
        println!("seed {seed} is not deterministic:\n{:?}\n{:?}", one.lines().last(), other.lines().last());
    }
    same
}

/// Runs the checks of a plain `cargo test`.
pub fn test() -> bool {
    let first_with = |features: &[Feature]| {
        let has_all = |seed: &u64| features.iter().all(|feature| Plan::of_seed(*seed).features.has(*feature));
        (0..u64::MAX).find(has_all).expect("every combination occurs")
    };
    let with_text_clients = (0..u64::MAX).find(|seed| !Plan::of_seed(*seed).features.is_keyed());
    let seeds = [
        with_text_clients.expect("every combination occurs"),
        first_with(&[Feature::Transactions, Feature::Retention, Feature::ClassicGroup]),
        first_with(&[Feature::Compaction, Feature::Repair, Feature::ConsumerGroup]),
        first_with(&[Feature::Tiering, Feature::Transactions, Feature::ShareGroup]),
    ];
    let deterministic = seeds.into_iter().all(is_deterministic);
    let succeeded = run_all(0, TEST_SEEDS, None) && run_all(FIRST_LIVENESS_SEED, LIVENESS_TEST_SEEDS, None);
    let found = find_bug(QUICK_BUG, 0, BUG_SEEDS);
    deterministic && succeeded && found
}

/// Searches for every injected bug. Returns false if any search fails.
pub fn find_all_bugs() -> bool {
    let count = injected_bugs::ALL.len();
    let mut failed = Vec::new();
    for (number, (name, _)) in (1..).zip(injected_bugs::ALL) {
        println!("bug {name}: searching ({number} of {count})");
        if !find_bug(name, 0, BUG_SEEDS) {
            failed.push(name);
        }
    }
    println!("simulation: {} of {count} searches passed; failed: {failed:?}", count - failed.len());
    failed.is_empty()
}
