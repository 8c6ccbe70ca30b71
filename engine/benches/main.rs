//! Times the steps that the benchmark's charts rest on, and writes their medians to `micro.csv`.
//!
//! Run it with `make bench-micro`, which sets these variables:
//!
//! | Variable | Meaning |
//! |---|---|
//! | `MICRO_BROKER` | The `walrus` binary, for the rollovers |
//! | `MICRO_OUT` | The directory of `micro.csv` |
//! | `TMPDIR` | A directory on the disk to measure |

mod rollover;
mod validate;
mod write;

use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};

use criterion::{Bencher, Criterion, SamplingMode};
use serde_json::Value;

/// The record of every step.
const RECORD: &[u8] = &[b'r'; 1024];

/// The rows of `micro.csv`.
struct Table {
    csv: String,
}

impl Table {
    /// Times a step, and adds its median with the 95% confidence interval.
    fn measure(&mut self, step: &str, routine: impl FnMut(&mut Bencher<'_>)) {
        let output = tempfile::tempdir().expect("a temporary directory");
        let mut criterion = Criterion::default()
            .output_directory(output.path())
            .warm_up_time(Duration::from_secs(1))
            .measurement_time(Duration::from_secs(4))
            .sample_size(50);

        // Criterion turns its ids into directory names by private rules, so every step has the same plain id.
        println!("{step}");
        criterion.benchmark_group("micro").sampling_mode(SamplingMode::Flat).bench_function("step", routine);

        let estimates = fs::read(output.path().join("micro/step/new/estimates.json")).expect("criterion's estimates");
        let estimates: Value = serde_json::from_slice(&estimates).expect("the estimates are JSON");
        let nanoseconds = |path| estimates.pointer(path).and_then(Value::as_f64).expect("an estimate of the median");
        let median = nanoseconds("/median/point_estimate");
        let low = nanoseconds("/median/confidence_interval/lower_bound");
        let high = nanoseconds("/median/confidence_interval/upper_bound");

        assert!(!step.contains([',', '"']), "the name of a step must need no quoting in CSV");
        self.csv += &format!("{step},{median:.0},{low:.0},{high:.0}\n");
    }
}

fn path_in(variable: &str) -> PathBuf {
    env::var_os(variable).unwrap_or_else(|| panic!("{variable} is not set; run `make bench-micro`")).into()
}

fn main() {
    let broker = path_in("MICRO_BROKER");
    let out = path_in("MICRO_OUT");
    fs::create_dir_all(&out).expect("the output directory is created");

    let mut table = Table { csv: "step,median_ns,low_ns,high_ns\n".to_owned() };
    validate::measure(&mut table);
    write::measure(&mut table);
    rollover::measure(&mut table, &broker);

    let path = out.join("micro.csv");
    fs::write(&path, &table.csv).expect("the table is written");
    println!("{}\nWrote {}", table.csv, path.display());
}
