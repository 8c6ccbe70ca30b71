//! What a node checks before it starts in open mode or in secure mode.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use walrus_testkit::process::{Broker, binary};
use walrus_testkit::secure::SecurityFiles;

/// Returns the exit code and the error output of `--check-config`.
fn check(flags: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(binary()).arg("--check-config").args(flags).output().expect("runs");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn listening_beyond_loopback_needs_one_of_two_flags() {
    let (code, error) = check(&["--client-host=0.0.0.0"]);
    assert!(code == Some(2) && error.contains("--security-dir") && error.contains("--insecure"), "{error}");
    assert_eq!(check(&["--client-host=0.0.0.0", "--insecure"]).0, Some(0));
}

#[test]
fn checking_the_configuration_reads_the_security_directory() {
    let files = SecurityFiles::generate();
    let dir = files.node_dir(1, "127.0.0.1");
    let flag = format!("--security-dir={}", dir.display());
    assert_eq!(check(&[&flag, "--client-host=0.0.0.0"]).0, Some(0));
    std::fs::remove_file(dir.join("admin.password")).expect("is removed");
    let (code, error) = check(&[&flag]);
    assert!(code == Some(2) && error.contains("admin.password"), "{error}");
}

#[test]
fn a_new_data_directory_is_private() {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let dir = parent.path().join("data");
    let _broker = Broker::start_in(&dir, &[]);
    assert_eq!(dir.metadata().expect("exists").permissions().mode() & 0o777, 0o700);
}
