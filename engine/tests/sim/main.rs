//! Deterministic simulation. Three or four real nodes run on one thread with a simulated network, clock and disk, under
//! random crashes, partitions and delays. Each seed combines several features. Checkers verify everything that
//! clients observed, and that all background work finishes once the faults have ended.
//!
//! Each seed runs in its own process, so that no state leaks between runs.
//!
//! ```text
//! sim                         14 seeds, a determinism check, and an injected bug that is quick to find
//! sim --bugs                  check that every injected bug is found
//! sim --seeds 1000            run 1000 seeds (--first 7 starts at seed 7)
//! sim --liveness --seeds 48   run the seeds with a faulty minority, a slow majority or full links, from 1000000 on
//! sim --seed 42 [--trace]     run one seed in this process (--trace prints every event)
//! sim --bug NAME --seeds 20   enable an injected bug and run the seeds that suit it until it is found
//! sim --steps DIR --seeds 20  write the traces that `make sim MODE=traces` validates against the specification
//! ```

mod bucket;
mod client;
mod clock;
mod cluster;
mod configure;
mod consume;
mod disk;
mod entropy;
mod environment;
mod faults;
mod features;
mod groups;
mod latecomers;
mod load;
mod mirror;
mod plan;
mod produce;
mod real_clock;
mod run;
mod seeds;
mod transactions;
mod uses;

use std::path::PathBuf;
use std::process::ExitCode;

use walrus_common::injected_bugs;

/// Command line options.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Run only this seed, in this process.
    seed: Option<u64>,
    /// Run this many seeds, starting at `first`, each in its own process.
    seeds: Option<u64>,
    first: u64,
    bug: Option<String>,
    /// Search for every injected bug in turn.
    bugs: bool,
    trace: bool,
    /// The directory for protocol traces, one file per seed.
    steps: Option<PathBuf>,
}

impl Options {
    fn parse() -> Result<Self, String> {
        let mut options = Options::default();
        let mut args = std::env::args().skip(1);
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or_else(|| format!("{arg} requires a value"));
            let number = |text: String| text.parse().map_err(|_| format!("{text} is not a number"));
            match arg.as_str() {
                "--seed" => options.seed = Some(number(value()?)?),
                "--seeds" => options.seeds = Some(number(value()?)?),
                "--first" => options.first += number(value()?)?,
                "--liveness" => options.first += plan::FIRST_LIVENESS_SEED,
                "--bug" => options.bug = Some(value()?),
                "--bugs" => options.bugs = true,
                "--trace" => options.trace = true,
                "--steps" => options.steps = Some(value()?.into()),
                // `cargo test` passes its own arguments to every test binary.
                _ => {}
            }
        }
        if let Some(name) = &options.bug
            && !injected_bugs::ALL.iter().any(|(known, _)| known == name)
        {
            let names: Vec<&str> = injected_bugs::ALL.iter().map(|(name, _)| *name).collect();
            return Err(format!("unknown bug {name}; choose one of: {}", names.join(", ")));
        }
        Ok(options)
    }
}

fn main() -> ExitCode {
    let options = match Options::parse() {
        Ok(options) => options,
        Err(problem) => {
            eprintln!("{problem}");
            return ExitCode::from(2);
        }
    };
    let succeeded = match (options.seed, options.seeds, &options.bug) {
        (Some(seed), _, _) => run::one(seed, &options),
        (None, Some(seeds), Some(bug)) => seeds::find_bug(bug, options.first, seeds),
        (None, Some(seeds), None) => seeds::run_all(options.first, seeds, options.steps.as_deref()),
        (None, None, _) if options.bugs => seeds::find_all_bugs(),
        (None, None, _) => seeds::test(),
    };
    if succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
