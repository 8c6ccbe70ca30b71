//! What survives a power cut, and what a machine's processes see. Requires root.
#![cfg(target_os = "linux")]

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::UNIX_EPOCH;

use walrus_faults::{DiskCache, DiskSize, Machine, cut_power, or_skip};
use walrus_wait::eventually;

const SIZE: DiskSize = DiskSize::bytes(64 << 20);
/// Environment variable that names the directory in which the helper process starts a machine.
const ABANDON: &str = "WALRUS_FAULTS_ABANDON";

fn write(path: &Path, byte: u8, bytes: usize) -> File {
    let mut file = File::create(path).expect("a file");
    file.write_all(&vec![byte; bytes]).expect("written");
    file
}

#[test]
fn only_fsynced_data_survives_a_power_cut() {
    let dir = tempfile::tempdir().expect("a directory");
    let Some(mut machine) = or_skip(Machine::start(dir.path(), SIZE)) else { return };
    for round in 1..=2 {
        let (kept, lost) = (dir.path().join("kept"), dir.path().join(format!("lost{round}")));
        write(&kept, round, 100_000).sync_all().expect("fsync succeeds");
        write(&lost, round, 100_000);
        machine.write_back().expect("writeback succeeds");
        cut_power([&machine], DiskCache::Lost).expect("the power is cut");
        File::open(&kept).and_then(|file| file.sync_all()).expect_err("fsync fails after the cut");
        machine.restore().expect("the machine reboots");
        assert_eq!(fs::read(&kept).expect("the file survives"), vec![round; 100_000]);
        assert_eq!(fs::read(&lost).unwrap_or_default(), [], "the file was never fsynced");
    }
}

#[test]
fn some_blocks_of_the_disk_cache_may_survive() {
    let dir = tempfile::tempdir().expect("a directory");
    let Some(mut machine) = or_skip(Machine::start(dir.path(), SIZE)) else { return };
    let path = dir.path().join("file");
    write(&path, 1, 4096 * 500).sync_all().expect("fsync succeeds");
    // Overwrite in place, so that finding the blocks again needs no metadata update.
    let mut file = File::options().write(true).open(&path).expect("a file");
    file.write_all(&vec![2; 4096 * 500]).expect("written");
    machine.write_back().expect("written back");
    cut_power([&machine], DiskCache::HalfWritten(1)).expect("the power is cut");
    drop(file);
    machine.restore().expect("the machine reboots");
    let bytes = fs::read(&path).expect("read");
    let new = bytes.chunks(4096).filter(|block| block[0] == 2).count();
    assert!((150..350).contains(&new), "{new} of 500 blocks are the new ones");
    assert!(bytes.chunks(4096).all(|block| block.iter().all(|byte| *byte == block[0])), "no block is torn");
}

#[test]
fn each_machine_has_its_own_boot_id_which_changes_after_a_power_cut() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let Some(mut one) = or_skip(Machine::start(dirs[0].path(), SIZE)) else { return };
    let other = Machine::start(dirs[1].path(), SIZE).expect("another one");
    let boot_id = |machine: &Machine| {
        let mut cat = Command::new("cat");
        machine.host(cat.arg("/proc/sys/kernel/random/boot_id"));
        String::from_utf8(cat.output().expect("it runs").stdout).expect("text")
    };
    let ours = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("our own");
    let before = [boot_id(&one), boot_id(&other)];
    assert!(before[0].len() == ours.len() && before[0] != ours && before[0] != before[1], "{before:?}");
    assert_eq!(boot_id(&one), before[0], "restarting a process does not change the boot id");
    // A process on the other machine keeps running, and must not keep this machine's disk busy.
    let mut sleeper = Command::new("sleep");
    other.host(sleeper.arg("1000"));
    let mut sleeper = sleeper.spawn().expect("it runs");
    cut_power([&one], DiskCache::Lost).expect("the power is cut");
    one.restore().expect("the machine reboots");
    assert_ne!(boot_id(&one), before[0]);
    assert_eq!(boot_id(&other), before[1]);
    sleeper.kill().expect("the child is running");
    sleeper.wait().expect("the child can be waited for");
}

#[test]
fn a_simultaneous_power_cut_loses_unsynced_data_on_every_machine() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let Some(one) = or_skip(Machine::start(dirs[0].path(), SIZE)) else { return };
    let mut machines = [one, Machine::start(dirs[1].path(), SIZE).expect("another one")];
    machines.iter().for_each(|machine| drop(write(&machine.disk().join("file"), 1, 5000)));
    cut_power(&machines, DiskCache::Lost).expect("the power is cut");
    for machine in &mut machines {
        machine.restore().expect("the machine reboots");
        assert_eq!(fs::read(machine.disk().join("file")).unwrap_or_default(), []);
    }
}

#[test]
fn syncing_the_machine_makes_all_files_durable() {
    let dir = tempfile::tempdir().expect("a directory");
    let Some(mut machine) = or_skip(Machine::start(dir.path(), SIZE)) else { return };
    write(&dir.path().join("file"), 1, 5000);
    machine.flush().expect("fsync succeeds");
    cut_power([&machine], DiskCache::Lost).expect("the power is cut");
    machine.restore().expect("the machine reboots");
    assert_eq!(fs::read(dir.path().join("file")).expect("the file survives"), [1; 5000]);
}

#[test]
fn a_disk_that_ignores_flushes_loses_fsynced_data() {
    let dir = tempfile::tempdir().expect("a directory");
    let Some(mut machine) = or_skip(Machine::start(dir.path(), SIZE)) else { return };
    write(&dir.path().join("before"), 1, 5000);
    machine.lie_about_flushes().expect("flushes are disabled");
    write(&dir.path().join("after"), 1, 5000).sync_all().expect("fsync appears to succeed");
    cut_power([&machine], DiskCache::Lost).expect("the power is cut");
    machine.restore().expect("the machine reboots");
    assert_eq!(fs::read(dir.path().join("before")).expect("the file survives"), [1; 5000]);
    assert_eq!(fs::read(dir.path().join("after")).unwrap_or_default(), []);
    write(&dir.path().join("later"), 1, 5000).sync_all().expect("fsync succeeds");
    cut_power([&machine], DiskCache::Lost).expect("the power is cut");
    machine.restore().expect("the machine reboots");
    assert_eq!(fs::read(dir.path().join("later")).expect("flushes work again after a reboot"), [1; 5000]);
}

#[test]
fn entering_a_machine_shows_its_boot_id_until_it_is_dropped() {
    let boot_id = || fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("a boot id");
    let ours = boot_id();
    let dir = tempfile::tempdir().expect("a directory");
    let Some(mut machine) = or_skip(Machine::start(dir.path(), SIZE)) else { return };
    machine.enter().expect("the boot id is mounted");
    let first = boot_id();
    cut_power([&machine], DiskCache::Lost).expect("the power is cut");
    machine.restore().expect("the machine reboots");
    let second = boot_id();
    assert!(first != ours && second != ours && first != second);
    drop(machine);
    assert_eq!(boot_id(), ours);
}

#[test]
fn setting_the_clock_affects_only_the_machines_processes() {
    const DAY: i64 = 86_400;
    let dir = tempfile::tempdir().expect("a directory");
    let Some(mut machine) = or_skip(Machine::start(dir.path(), SIZE)) else { return };
    machine.enable_clock().expect("a clock");
    let ahead = |machine: Option<&Machine>| {
        let mut date = Command::new("date");
        if let Some(machine) = machine {
            machine.host(&mut date);
        }
        let output = date.arg("+%s").output().expect("it runs").stdout;
        let shown: i64 = String::from_utf8(output).expect("text").trim().parse().expect("a number");
        let now = UNIX_EPOCH.elapsed().expect("after 1970").as_secs().cast_signed();
        // Round to whole days to ignore the time that `date` took.
        (shown - now + DAY / 2).div_euclid(DAY)
    };
    for days in [0, 10, -10, 0] {
        machine.set_clock(days * DAY).expect("set");
        assert_eq!((ahead(Some(&machine)), ahead(None)), (days, 0));
    }
}

/// Returns the loop devices backed by files under `dir`, each with its `diskseq`, which changes on every attachment.
fn loop_devices(dir: &Path) -> Vec<(PathBuf, String)> {
    let devices = fs::read_dir("/sys/block").expect("devices").map(|entry| entry.expect("a device").path());
    let is_there = |device: &PathBuf| {
        fs::read_to_string(device.join("loop/backing_file")).is_ok_and(|file| Path::new(&file).starts_with(dir))
    };
    devices.filter(is_there).map(|device| (device.clone(), attachment(&device))).collect()
}

fn attachment(device: &Path) -> String {
    fs::read_to_string(device.join("diskseq")).expect("its number")
}

#[test]
fn a_killed_process_leaves_no_loop_devices_behind() {
    let dir = tempfile::tempdir().expect("a directory");
    if or_skip(walrus_faults::isolate_mounts()).is_none() {
        return;
    }
    let mut owner = Command::new(std::env::current_exe().expect("this program"))
        .args(["--exact", "starts_a_machine_and_waits", "--ignored", "--nocapture"])
        .env(ABANDON, dir.path())
        .env("TMPDIR", dir.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the owner starts");
    let mut lines_out = BufReader::new(owner.stdout.take().expect("a pipe")).lines();
    assert!(lines_out.any(|line| line.expect("text").contains("without power")), "the machine was there");
    let attached = loop_devices(dir.path());
    assert_eq!(attached.len(), 2, "{attached:?}");
    owner.kill().expect("the child is running");
    owner.wait().expect("the child can be waited for");
    for (device, number) in attached {
        let is_attached = || device.join("loop/backing_file").exists() && attachment(&device) == number;
        eventually(&format!("{} is detached", device.display()), || !is_attached());
    }
}

#[test]
#[ignore = "helper process for the test above"]
fn starts_a_machine_and_waits() {
    let Some(dir) = std::env::var_os(ABANDON).map(PathBuf::from) else { return };
    let disk = dir.join("disk");
    fs::create_dir(&disk).expect("a directory");
    let machine = Machine::start(&disk, SIZE).expect("it starts");
    write(&disk.join("file"), 1, 100_000);
    cut_power([&machine], DiskCache::Lost).expect("the power is cut");
    println!("without power");
    std::io::stdin().read_line(&mut String::new()).expect("input");
}
