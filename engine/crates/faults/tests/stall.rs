//! A stalled disk resumes when the guard is dropped or its process is killed. Requires root.
#![cfg(target_os = "linux")]

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use walrus_faults::{DiskSize, DiskStall, Machine, SmallDisk, or_skip};
use walrus_wait::{WAIT_TIMEOUT, eventually};

/// Environment variable that names the directory for the helper process to freeze.
const FREEZE: &str = "WALRUS_FAULTS_FREEZE";

/// Writes and fsyncs one block in a child process, because a thread blocked on a frozen disk cannot be killed.
fn write_to(disk: &Path) -> Child {
    let mut dd = Command::new("dd");
    dd.args(["if=/dev/zero", "bs=4096", "count=1", "oflag=dsync", "status=none"]);
    dd.arg(format!("of={}", disk.join("file").display())).spawn().expect("dd starts")
}

/// Returns true if the process is in uninterruptible sleep.
fn waits_for_a_disk(process: &Child) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.id())).expect("it exists");
    stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('D'))
}

#[test]
fn a_write_blocks_until_the_disk_resumes() {
    let dir = tempfile::tempdir().expect("a directory");
    let Some(machine) = or_skip(Machine::start(dir.path(), DiskSize::bytes(64 << 20))) else { return };
    std::fs::write(dir.path().join("old"), "old").expect("written");
    let stall = machine.stall().expect("the disk stalls");
    let mut writer = write_to(dir.path());
    eventually("the writer blocks", || waits_for_a_disk(&writer));
    assert_eq!(std::fs::read(dir.path().join("old")).expect("cached reads still succeed"), b"old");
    assert!(writer.try_wait().expect("the child can be waited for").is_none());
    drop(stall);
    assert!(writer.wait().expect("the child can be waited for").success(), "the write went through");
}

#[test]
fn the_disk_resumes_when_the_process_that_froze_it_is_killed() {
    let dir = tempfile::tempdir().expect("a directory");
    let Some(machine) = or_skip(Machine::start(dir.path(), DiskSize::bytes(64 << 20))) else { return };
    let mut freezer = Command::new(std::env::current_exe().expect("this program"))
        .args(["--exact", "freezes_a_disk_and_waits", "--ignored", "--nocapture"])
        .env(FREEZE, dir.path())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the freezer starts");
    let mut lines_out = BufReader::new(freezer.stdout.take().expect("a pipe")).lines();
    assert!(lines_out.any(|line| line.expect("text").contains("frozen")), "the freezer froze it");
    let mut writer = write_to(dir.path());
    eventually("the writer blocks", || waits_for_a_disk(&writer));
    freezer.kill().expect("the child is running");
    freezer.wait().expect("the child can be waited for");
    let mut status = None;
    eventually("the disk resumes", || {
        status = writer.try_wait().expect("the child can be waited for");
        status.is_some()
    });
    assert!(status.is_some_and(|status| status.success()));
    drop(machine);
}

#[test]
#[ignore = "helper process for the test above"]
fn freezes_a_disk_and_waits() {
    let Some(disk) = std::env::var_os(FREEZE).map(PathBuf::from) else { return };
    let stall = DiskStall::start(&disk).expect("the file system freezes");
    println!("frozen");
    std::io::stdin().read_to_end(&mut Vec::new()).expect("input");
    std::thread::sleep(WAIT_TIMEOUT);
    drop(stall);
}

#[test]
fn a_failed_second_freeze_does_not_thaw_the_disk() {
    let dir = tempfile::tempdir().expect("a directory");
    let Some(machine) = or_skip(Machine::start(dir.path(), DiskSize::bytes(64 << 20))) else { return };
    let stall = DiskStall::start(machine.disk()).expect("the file system freezes");
    DiskStall::start(machine.disk()).expect_err("the disk is already frozen");
    let mut writer = write_to(dir.path());
    eventually("the writer blocks", || waits_for_a_disk(&writer));
    drop(stall);
    assert!(writer.wait().expect("the child can be waited for").success());
}

#[test]
fn a_small_disk_runs_out_of_space_and_of_inodes() {
    let dir = tempfile::tempdir().expect("a directory");
    let Some(disk) = or_skip(SmallDisk::mount(dir.path(), 1 << 20, 20)) else { return };
    let write = |name: &str| std::fs::write(dir.path().join(name), [1; 10_000]);
    disk.fill(usize::MAX).expect("the disk is filled");
    write("a").expect_err("no space");
    disk.make_space().expect("space is freed");
    write("a").expect("space again");
    disk.fill_files().expect("the disk is filled");
    write("a").expect("an existing file needs no new inode");
    write("b").expect_err("no inode is free");
    disk.make_space().expect("space is freed");
    write("b").expect("another file");
}
