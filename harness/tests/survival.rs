//! Runs real power cuts on the broker. Synced writes lose nothing, page-cache writes lose records, and so does a disk
//! that ignores flushes. Without root, the rows only contain the command to run.
#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::path::Path;
use std::process::{Command, Stdio};

type Row = HashMap<String, String>;

#[test]
fn synced_records_survive_and_ignored_flushes_are_detected() {
    let broker = Path::new(env!("CARGO_BIN_EXE_harness")).with_file_name("walrus");
    assert!(broker.exists(), "{} is missing; `make test-harness` builds it", broker.display());
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let out = dir.path().join("results/one");
    let status = Command::new(env!("CARGO_BIN_EXE_harness"))
        .args(["run", "--yes", "--profile", "quick", "--systems", "walrus", "--workload", "survival"])
        .arg("--bench-dir")
        .arg(dir.path())
        .arg("--out")
        .arg(&out)
        .stdin(Stdio::null())
        .status()
        .unwrap();
    assert!(status.success());
    let rows = csv::Reader::from_path(out.join("survival.csv")).unwrap().into_deserialize();
    let rows: Vec<Row> = rows.map(Result::unwrap).collect();
    assert_eq!(rows.len(), 5, "a SIGKILL and a power cut in each of two settings, plus the control");
    for row in rows {
        let (setting, event) = (row["setting"].as_str(), row["event"].as_str());
        if event != "kill" && row["error"].contains("make bench-all") {
            continue;
        }
        assert_eq!((row["error"].as_str(), row["starts"].as_str()), ("", "true"), "{row:?}");
        let number = |name: &str| row[name].parse::<u64>().unwrap();
        let must_lose = event == "lying-disk" || (event == "power-cut" && setting == "shipped");
        assert!(number("records_acked") > 10_000, "{row:?}");
        assert_eq!(number("lost") > 0, must_lose, "{row:?}");
        // The broker cannot know that its disk ignored flushes.
        let must_report = must_lose && event != "lying-disk";
        assert_eq!(!row["reported_loss"].is_empty(), must_report, "Walrus must report its data loss: {row:?}");
    }
    assert!(std::fs::read_to_string(out.join("index.html")).unwrap().contains("Crash tests"));
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().flatten().map(|entry| entry.file_name()).collect();
    assert_eq!(left, ["results"]);
}
