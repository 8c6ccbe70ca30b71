//! Tests the generated pages in a real browser, using `page.py`.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::Command;

/// Exit code of `page.py` if Chromium is not installed.
const NO_CHROMIUM: i32 = 77;

fn here() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn harness() -> Command {
    Command::new(env!("CARGO_BIN_EXE_harness"))
}

/// Runs the browser checks on a page.
fn read(page: &Path) {
    match Command::new("python3").arg(here().join("tests/page.py")).arg(page).output() {
        Ok(output) if output.status.code() != Some(NO_CHROMIUM) => {
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
        _ => println!("SKIPPED: no Chromium or no python3 here"),
    }
}

#[test]
fn a_reader_chooses_systems_and_shares_the_link() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    for name in ["summary.csv", "throughput.csv", "latency.csv", "survival.csv", "env.json"] {
        std::fs::copy(here().join("../results/reference").join(name), dir.path().join(name)).unwrap();
    }
    assert!(harness().arg("report").arg(dir.path()).output().unwrap().status.success());
    read(&dir.path().join("index.html"));
}

#[test]
fn published_runs_are_valid_and_their_page_is_up_to_date() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (machines, results) = (dir.path().join("machines"), here().join("../results"));
    std::fs::create_dir(&machines).unwrap();
    for run in std::fs::read_dir(results.join("machines")).unwrap().flatten() {
        std::fs::copy(run.path(), machines.join(run.file_name())).unwrap();
    }
    let output = harness().args(["publish", "--results"]).arg(dir.path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let page = |dir: &Path| std::fs::read_to_string(dir.join("index.html")).unwrap();
    assert!(page(dir.path()) == page(&results), "results/index.html is out of date; run: make publish");
    read(&dir.path().join("index.html"));
}
