//! Runs the example workloads of `docs/benchmarks.md` in the profile `smoke`, and a few mistakes in such files.
#![cfg(all(feature = "kafka", feature = "rocksdb"))]
#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// Returns the guide's section on workload files.
fn guide() -> &'static str {
    let mut sections = include_str!("../../docs/benchmarks.md").split("\n## ");
    sections.find(|section| section.starts_with("Your own workload")).unwrap()
}

/// Creates a directory with the guide's files. It is under the build directory, because `/tmp` may be a tmpfs.
fn examples() -> TempDir {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    for part in guide().split("Save this as `").skip(1) {
        let (name, rest) = part.split_once('`').unwrap();
        let (_language, text) = rest.split("```").nth(1).unwrap().split_once('\n').unwrap();
        fs::write(dir.path().join(name), text).unwrap();
    }
    dir
}

/// Runs a command line for `make` in `dir`, without building. Returns the exit code and all that it printed.
fn run(dir: &Path, line: &str) -> (i32, String) {
    // The Makefile turns the variables into options, and prints the harness's command line last.
    let dry = format!("{line} PROFILE=smoke OUT=out BENCH_DIR=. --dry-run --old-file=setup --old-file=harness");
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let printed = Command::new("sh").args(["-c", &dry]).current_dir(checkout).env_remove("MAKEFLAGS").output().unwrap();
    let printed = String::from_utf8(printed.stdout).unwrap();
    let (_, options) = printed.split_once("/harness run ").unwrap();
    let options = options.replace("\\\n", " ");

    let script = format!("{} run {}", env!("CARGO_BIN_EXE_harness"), options.lines().next().unwrap());
    let output = Command::new("sh").args(["-c", &script]).current_dir(dir).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn rows(dir: &Path) -> Vec<HashMap<String, String>> {
    csv::Reader::from_path(dir.join("out/summary.csv")).unwrap().into_deserialize().map(Result::unwrap).collect()
}

#[test]
fn every_command_of_the_guide_runs_and_verifies_both_brokers() {
    let commands: Vec<&str> = guide().lines().filter(|line| line.starts_with("make bench-all")).collect();
    let expected = [
        (0, "on rocksdb/batch-tuned: `partitions` needs a client", None),
        (2, "Orders, 5,000 records/s", Some("orders-5000-records-s-p99-end-to-end")),
        (
            6,
            "Events, batch size 64 KiB, lz4, 300 B records",
            Some("events-lz4-300-b-records-mb-per-second-by-batch-size"),
        ),
        (2, "commit_each_poll = true", None),
    ];
    assert_eq!(commands.len(), expected.len());

    for (command, (count, words, chart)) in commands.into_iter().zip(expected) {
        let dir = examples();
        let (code, text) = run(dir.path(), command);
        assert!(code == 0 && text.contains(words), "{command}: {text}");
        if count == 0 {
            assert!(!dir.path().join("out").exists(), "a dry run leaves nothing");
            continue;
        }

        let rows = rows(dir.path());
        assert!(rows.len() == count && rows.iter().all(|row| row["verified"] == "true"), "{command}: {rows:?}");
        assert!(chart.is_none_or(|stem| dir.path().join(format!("out/charts/{stem}.svg")).exists()), "{command}");
    }
}

#[test]
fn the_saved_command_repeats_the_same_cases() {
    let dir = examples();
    let (code, text) = run(dir.path(), "make bench-all WORKLOAD=batches.toml SET=topics=2 SYSTEMS=walrus-kafka");
    assert_eq!(code, 0, "{text}");
    let env: serde_json::Value = serde_json::from_slice(&fs::read(dir.path().join("out/env.json")).unwrap()).unwrap();

    fs::remove_file(dir.path().join("batches.toml")).unwrap();
    let (code, text) = run(dir.path(), env["repeat"].as_str().unwrap());
    assert_eq!(code, 0, "{text}");
    assert!(rows(dir.path()).iter().all(|row| row["topics"] == "2" && row["codec"] == "zstd"));
}

/// Runs a workload on Walrus, and returns its verified rows and what it printed.
fn run_on_walrus(workload: &str) -> (Vec<HashMap<String, String>>, String) {
    let dir = examples();
    fs::write(dir.path().join("mine.toml"), format!("rows = ['walrus-kafka/tuned']\n{workload}")).unwrap();
    let (code, text) = run(dir.path(), "make bench-all WORKLOAD=mine.toml");
    assert_eq!(code, 0, "{text}");
    let rows = rows(dir.path());
    assert!(rows.iter().all(|row| row["verified"] == "true"), "{rows:?}");
    (rows, text)
}

#[test]
fn groups_fall_behind_by_the_lag_and_then_catch_up() {
    let clients = "partitions = 4\nsticky_bytes = '16 KiB'\ngroups = 2\nmembers = 2";
    let (rows, _) = run_on_walrus(&format!(
        "kind = 'catch-up'\nrate_per_s = 2000\nrecord_bytes = 1000\nlag_bytes = '4 MB'\n{clients}"
    ));
    let number = |column: &str| rows[0][column].parse::<f64>().unwrap();
    assert!(number("records_acked") > 4000.0 && number("drain_per_s") > 2000.0, "{rows:?}");
    assert!(!rows[0]["flags"].contains("time-limit"), "{rows:?}");
}

#[test]
fn a_search_without_consumers_tries_lower_rates_if_the_first_is_not_held() {
    let (rows, text) =
        run_on_walrus("kind = 'ack'\nrate_per_s = 4\nround_s = 1\nsearch_rate = true\nlinger_ms = 600\np99_max_ms = 1");
    assert_eq!(rows.iter().map(|row| row["rate_per_s"].as_str()).collect::<Vec<_>>(), ["4", "2", "1"]);
    assert!(text.contains("does not hold the lowest rate") && text.contains("to the acknowledgement"), "{text}");
}

#[test]
fn what_no_system_knows_or_this_machine_cannot_hold_is_refused_with_its_line() {
    for (lines, problem) in [
        ("producer.no.such.setting = 1", "No such configuration property"),
        ("kafka.num.io.thread = 1", "has no broker setting num.io.thread"),
        ("walrus.no_such_flag = 1", "--no-such-flag"),
        ("rocksdb.no_such_option = 1", "no_such_option"),
        ("producers = 60_000\ngroups = 10_000\npartitions = 1_000_000", "GB of memory"),
        ("lag_bytes = '1000 TB'\nkind = 'catch-up'\nrate_per_s = '1M'\ngroups = 1", "BENCH_DIR="),
        ("rate_per_s = '1M'\nround_s = '1 day'", "BENCH_DIR="),
    ] {
        let dir = examples();
        fs::write(dir.path().join("mine.toml"), format!("title = 'Mine'\n{lines}")).unwrap();
        let (code, text) = run(dir.path(), "make bench-all WORKLOAD=mine.toml");
        assert!(code == 2 && text.contains("mine.toml:2") && text.contains(problem), "{text}");
        assert!(!dir.path().join("out").exists());
    }
}
