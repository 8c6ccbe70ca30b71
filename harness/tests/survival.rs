//! Runs real power cuts on the broker. Synced writes lose nothing, page-cache writes lose records, and so does a disk
//! that ignores flushes. A cluster loses records only if all of its nodes lose power. Needs root.
#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::path::Path;
use std::process::{Command, Stdio};

type Row = HashMap<String, String>;

#[test]
fn synced_records_survive_and_ignored_flushes_are_detected() {
    let broker = Path::new(env!("CARGO_BIN_EXE_harness")).with_file_name("walrus");
    assert!(broker.exists(), "{} is missing; `make test-benchmark` builds it", broker.display());
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let out = dir.path().join("results/one");
    if walrus_faults::or_skip(walrus_faults::isolate_mounts()).is_none() {
        return;
    }

    let cut = "[[survival.crash]]\nsystems = ['walrus']\nevent = 'power-cut'\nsetting = 'defaults'\nafter_s = [1, 2]";
    let smoke = include_str!("../profiles/smoke.toml");
    let profile = tempfile::NamedTempFile::with_suffix(".toml").unwrap();
    std::fs::write(&profile, format!("{smoke}\n{cut}\nnodes = 3\n{cut}\nnodes = 3\none_node = true")).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_harness"))
        .args(["run", "--systems", "walrus", "--workload", "survival", "--profile"])
        .arg(profile.path())
        .arg("--bench-dir")
        .arg(dir.path())
        .arg("--out")
        .arg(&out)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}");

    let rows = csv::Reader::from_path(out.join("survival.csv")).unwrap().into_deserialize();
    let rows: Vec<Row> = rows.map(Result::unwrap).collect();
    assert_eq!(rows.len(), 5, "two settings on one node, two cuts of a cluster, and the control");
    for row in rows {
        let setting = row["setting"].as_str();
        let event = row["event"].as_str();
        assert_eq!((row["error"].as_str(), row["starts"].as_str()), ("", "true"), "{row:?}");
        let number = |name: &str| row[name].parse::<u64>().unwrap();
        let must_lose = event == "lying-disk" || (setting == "defaults" && row["nodes"] == row["nodes_cut"]);
        assert_eq!(number("lost") > 0, must_lose, "{row:?}");
        let lost_s: f64 = row["lost_s"].parse().unwrap();
        let lost_everything = number("lost") == number("records_acked");
        assert_eq!(lost_s > 0.0, must_lose, "{row:?}");
        assert_eq!(log.contains(&format!("at least {lost_s:.2} s")), lost_everything, "{log}");
        // The broker cannot know that its disk ignored flushes.
        let must_report = must_lose && event != "lying-disk";
        assert_eq!(!row["reported_loss"].is_empty(), must_report, "Walrus must report its data loss: {row:?}");
    }

    assert!(std::fs::read_to_string(out.join("index.html")).unwrap().contains("Crash tests"));
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().flatten().map(|entry| entry.file_name()).collect();
    assert_eq!(left, ["results"]);
}
