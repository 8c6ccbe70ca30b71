//! Clients of the original Walrus work unchanged against a cluster started by `scripts/cluster.py`.

use std::path::Path;
use std::process::Command;

use walrus_testkit::process::binary;
use walrus_testkit::skipped;

/// Runs the Python scenario, which picks free ports.
fn run(arguments: &[&str]) {
    if !Command::new("python3").arg("--version").output().is_ok_and(|output| output.status.success()) {
        skipped("python3 is not installed");
        return;
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/clients/original_clients.py");
    let output =
        Command::new("python3").arg(script).arg("--walrus").arg(binary()).args(arguments).output().expect("it runs");
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn leaders_rotate_and_everything_is_read_back() {
    run(&["--short"]);
}

#[test]
#[ignore = "long: single nodes and all of them are stopped and started"]
fn everything_is_read_back_across_restarts() {
    run(&[]);
}
