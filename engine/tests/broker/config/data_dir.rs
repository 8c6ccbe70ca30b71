//! Which data directory a node uses if none is given.

use std::fs;
use std::path::Path;
use std::process::Command;

use walrus_testkit::eventually;
use walrus_testkit::process::{Broker, Process, binary};

/// Returns the command of a node without `--data-dir`, which runs in `root/folder` with `root/home` as its home.
fn node(root: &Path, folder: &str) -> Command {
    fs::create_dir_all(root.join(folder)).expect("the folder can be created");
    let mut command = Command::new(binary());
    command.args(["--client-port=0", "--raft-port=0", "--disable-admin", "--log=info"]);
    command.current_dir(root.join(folder)).env("HOME", root.join("home")).env_remove("XDG_DATA_HOME");
    command.env("NO_COLOR", "1");
    command
}

/// Starts such a node. Returns it with the line in which it names its data directory.
fn start(root: &Path, folder: &str) -> (Process, String) {
    let log = root.join(folder).with_extension("log");
    let process = Process::spawn(node(root, folder).stderr(fs::File::create(&log).expect("a log file")));
    let line = eventually("the node has started", || {
        let text =
            fs::read_to_string(&log).ok().filter(|text| text.contains("limits") || text.contains("file limit"))?;
        Some(text.lines().find(|line| line.contains("data directory")).unwrap_or_default().to_owned())
    });
    (process, line)
}

#[test]
fn a_start_in_another_folder_uses_the_same_directory() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (first, line) = start(root.path(), "a");
    assert!(line.contains("home/.local/share/walrus") && line.contains("is_new=true"), "{line}");

    let second = node(root.path(), "b").output().expect("walrus runs");
    let error = String::from_utf8_lossy(&second.stderr);
    assert!(error.contains("in use by another process") && error.contains("--data-dir"), "{error}");

    drop(first);
    // Another program's folder of that name is left alone.
    fs::create_dir(root.path().join("b/data")).expect("the folder can be created");
    let (_second, line) = start(root.path(), "b");
    assert!(line.contains("home/.local/share/walrus") && line.contains("is_new=false"), "{line}");
}

#[test]
fn a_data_directory_in_the_working_directory_is_found() {
    let root = tempfile::tempdir().expect("a temporary directory");
    drop(Broker::start_in(&root.path().join("a/data"), &[]));
    let (_process, line) = start(root.path(), "a");
    assert!(line.contains("a/data") && line.contains("is_new=false"), "{line}");
    assert!(!root.path().join("home").exists());

    let listed = node(root.path(), "a").arg("--check-config").output().expect("walrus runs");
    assert!(String::from_utf8_lossy(&listed.stdout).contains("found in the working directory"), "{listed:?}");
}
