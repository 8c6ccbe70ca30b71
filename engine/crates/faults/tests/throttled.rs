//! Throttled disks and links keep to their speed, and count what they carry. Requires root.
#![cfg(target_os = "linux")]

use std::io::{self, Read};
use std::net::TcpListener;
use std::process::Command;
use std::time::{Duration, Instant};

use walrus_faults::{ThrottledDisk, ThrottledLink, or_skip};

const BYTES: u64 = 4 << 20;
/// The bytes take a second. A busy machine can only make that longer, so the tests have no upper bound.
const BYTES_PER_S: u64 = BYTES;
const TIME_MIN: Duration = Duration::from_millis(700);

fn shell(prefix: &[String], script: &str) -> Command {
    let mut command = Command::new("env");
    command.args(prefix).args(["bash", "-c", script]);
    command
}

#[test]
fn a_disk_limits_writeback_and_frees_space_when_its_limits_are_lifted() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let Some(disk) = or_skip(ThrottledDisk::mount(dir.path(), 32 << 20, 16 << 20)) else { return };
    let run =
        |script: &str| shell(&disk.command_prefix(), script).current_dir(dir.path()).output().expect("bash").status;
    disk.set_speed(BYTES_PER_S).expect("a limit");

    // The kernel's own threads write these pages, and not the process that dirtied them.
    let before = disk.written_bytes().expect("a counter");
    let started = Instant::now();
    assert!(run(&format!("head -c {BYTES} /dev/zero > file")).success());
    assert!(Command::new("sync").arg("-f").arg(dir.path()).status().expect("sync").success());
    assert!(started.elapsed() > TIME_MIN, "{:?}", started.elapsed());
    assert!((BYTES..2 * BYTES).contains(&(disk.written_bytes().expect("a counter") - before)));

    assert!(!run("fallocate -l 40M large").success());
    disk.lift_limits().expect("no limits");
    assert!(run("sync -f . && fallocate -l 40M large").success());

    drop(disk);
    assert_eq!(dir.path().read_dir().expect("the mount point").count(), 0);
}

#[test]
fn a_link_limits_each_direction() {
    let Some(link) = or_skip(ThrottledLink::connect(1)) else { return };
    link.set_speed(BYTES_PER_S).expect("a limit");
    let clients = link.clients_address();
    let listener = TcpListener::bind((clients, 7000)).expect("the bridge's address");
    let script = format!("exec 3<> /dev/tcp/{clients}/7000; head -c {BYTES} /dev/zero >&3; cat <&3 > /dev/null");

    let started = Instant::now();
    let mut node = shell(&link.command_prefix(), &script).spawn().expect("bash");
    let (mut stream, from) = listener.accept().expect("a connection");
    assert_eq!(from.ip(), link.address());
    io::copy(&mut (&stream).take(BYTES), &mut io::sink()).expect("received");
    assert!(started.elapsed() > TIME_MIN, "{:?}", started.elapsed());
    let (sent, received) = link.traffic().expect("counters");
    assert!(sent >= BYTES && received < BYTES / 4, "{sent} and {received}");

    let started = Instant::now();
    io::copy(&mut io::repeat(0).take(BYTES), &mut stream).expect("sent");
    drop(stream);
    assert!(node.wait().expect("an exit").success());
    assert!(started.elapsed() > TIME_MIN, "{:?}", started.elapsed());

    drop(link);
    ThrottledLink::connect(1).expect("the name is free again");
}
