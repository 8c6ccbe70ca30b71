//! The broker and the offline tools refuse the data directory of another release before they change any file.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde_json::json;
use tempfile::TempDir;
use walrus_store::format::STORE_VERSION;
use walrus_testkit::process::{Broker, segment_files};
use walrus_testkit::runbook::tool;
use walrus_testkit::text::RawClient;

const START: &[&str] = &["--client-port=0", "--raft-port=0", "--admin-port=0", "--data-dir"];
const FORCE_NEW_CLUSTER: &[&str] = &["force-new-cluster", "--yes"];

/// Returns the directory of a killed broker. Recovering it would change most of its files.
fn crashed_directory() -> TempDir {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = Broker::start_in(dir.path(), &[]);
    let mut client = RawClient::connect(broker.address);
    assert_eq!(client.call("REGISTER t durability=synced"), "OK");
    assert_eq!(client.call("PUT t x"), "OK");
    dir
}

/// Returns a `store.json` with the fields that the earlier releases have written.
fn store_json(format_version: u32) -> String {
    let record = json!({
        "format_version": format_version,
        "disk_id": "fedcba9876543210fedcba9876543210",
        "boot_id": "00000000-0000-4000-8000-000000000001",
        "journal_id": "0123456789abcdef",
        "clean": false,
        "mark": 8,
    });
    record.to_string()
}

/// Returns `path` and everything below it.
fn paths(path: &Path) -> Vec<PathBuf> {
    let children = fs::read_dir(path).into_iter().flatten();
    let mut found: Vec<_> = children.flat_map(|child| paths(&child.expect("an entry").path())).collect();
    found.push(path.to_owned());
    found.sort();
    found
}

/// Returns the modification time and the contents of `dir` and of everything below it.
fn tree(dir: &Path) -> Vec<(PathBuf, SystemTime, Option<Vec<u8>>)> {
    let describe = |path: PathBuf| {
        let modified = fs::metadata(&path).and_then(|file| file.modified()).expect("a modification time");
        let contents = fs::read(&path).ok();
        (path, modified, contents)
    };
    paths(dir).into_iter().map(describe).collect()
}

/// Runs `walrus` with `arguments` and `target`, asserts that it fails and leaves `dir` as it was, and returns its output.
fn refusal(dir: &Path, arguments: &[&str], target: &Path) -> String {
    // File systems round their timestamps, which could hide a write that closely follows the previous one.
    for path in paths(dir) {
        File::open(path).and_then(|file| file.set_modified(SystemTime::UNIX_EPOCH)).expect("the time can be set");
    }
    let before = tree(dir);
    let ended = tool(arguments, target);
    assert_ne!(ended.code, 0, "{arguments:?}: {ended:?}");
    assert!(tree(dir) == before, "{arguments:?} has changed the directory: {ended:?}");
    ended.stdout + &ended.stderr
}

#[test]
fn the_directory_of_another_release_is_refused_unchanged() {
    let root = crashed_directory();
    let dir = root.path();
    let segment = segment_files(dir).remove(0);
    let plan = format!("--plan={}", dir.join("plan.json").display());
    let commands: [(&[&str], &Path); 6] = [
        (START, dir),
        (&["verify"], dir),
        (&["dump"], dir),
        (&["dump"], &segment),
        (FORCE_NEW_CLUSTER, dir),
        (&["force-new-cluster", "--yes", "--keep-nodes=1", &plan], dir),
    ];
    let refuses = |version: u32| {
        fs::write(dir.join("store.json"), store_json(version)).expect("writes");
        for (arguments, target) in commands {
            let output = refusal(dir, arguments, target);
            assert!(output.contains(&format!("has store format {version}, but this release reads")), "{output}");
            assert!(output.contains("docs/operating.md#upgrades"), "{output}");
        }
    };

    refuses(5);
    refuses(STORE_VERSION + 1);
    // A copy of a directory may lack the lock file.
    fs::remove_file(dir.join("LOCK")).expect("the broker has left one");
    refuses(1);
}

/// Such a directory could be that of any release.
#[test]
fn a_directory_without_a_readable_version_is_refused_unchanged() {
    let root = crashed_directory();
    let dir = root.path();
    let path = dir.join("store.json");
    let refuses = || {
        for arguments in [START, &["verify"], FORCE_NEW_CLUSTER] {
            let output = refusal(dir, arguments, dir);
            assert!(output.contains("store.json"), "{output}");
        }
    };

    fs::remove_file(dir.join("LOCK")).expect("the broker has left one");
    for damaged in ["", "{}", &store_json(5)[..30]] {
        fs::write(&path, damaged).expect("writes");
        refuses();
    }
    fs::remove_file(&path).expect("exists");
    refuses();

    // Only the Raft files remain.
    fs::remove_dir_all(dir.join("segments")).expect("exists");
    for name in ["store.spare", "journal", "fences"] {
        fs::remove_file(dir.join(name)).expect(name);
    }
    refuses();
}
