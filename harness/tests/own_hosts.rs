//! Runs cases with disks, links, zones and events on real brokers, and checks what the kernel has left of them. Requires root.
#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use walrus_wait::{WAIT_TIMEOUT, poll_for};

const LOAD: &str = r#"
    record_bytes = "16 kB"
    window_bytes = "500 kB"
    disk_bytes_per_s = "4 MB/s"
    disk_bytes = "1 GB"
    link_bytes_per_s = "2 MB/s"
    extra_warmup_s = 1
    rows = ["walrus-kafka/tuned", "kafka/tuned"]
"#;

/// A directory with a workload file. The tests take turns, because each run removes the devices that another has left.
struct Bench {
    dir: tempfile::TempDir,
    _turn: MutexGuard<'static, ()>,
}

impl Bench {
    fn new(workload: &str) -> Option<Bench> {
        static TURN: Mutex<()> = Mutex::new(());
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        walrus_faults::or_skip(walrus_faults::isolate_mounts())?;
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        fs::write(dir.path().join("case.toml"), workload).unwrap();
        Some(Bench { dir, _turn: turn })
    }

    /// Returns the harness's command, run through `wrapper`.
    fn harness(&self, wrapper: &str, options: &str) -> Command {
        let mut command = Command::new("env");
        command.args(wrapper.split_whitespace()).arg(env!("CARGO_BIN_EXE_harness")).current_dir(&self.dir);
        command.args(format!("run --profile smoke --workload case.toml --out out {options}").split_whitespace());
        command.arg("--bench-dir").arg(self.dir.path()).stdin(Stdio::null()).stdout(Stdio::null());
        command
    }

    fn rows(&self, file: &str) -> Vec<HashMap<String, String>> {
        csv::Reader::from_path(self.dir.path().join("out").join(file))
            .unwrap()
            .deserialize()
            .map(Result::unwrap)
            .collect()
    }

    fn events(&self, row: &HashMap<String, String>) -> Vec<String> {
        let own = self.rows("events.csv").into_iter().filter(|event| event["run_id"] == row["run_id"]);
        own.map(|event| event["what"].clone()).collect()
    }

    /// Returns the directories in `/sys` of the nodes' disks.
    fn devices(&self) -> Vec<PathBuf> {
        let name = self.dir.path().file_name().unwrap().to_str().unwrap();
        let devices = fs::read_dir("/sys/block").unwrap().map(|entry| entry.unwrap().path());
        devices.filter(|device| image(device).is_some_and(|it| it.contains(name) && it.contains("run/disk"))).collect()
    }
}

fn image(device: &Path) -> Option<String> {
    fs::read_to_string(device.join("loop/backing_file")).ok()
}

fn wait_until(what: &str, is_done: impl FnMut() -> bool) {
    assert!(poll_for(2 * WAIT_TIMEOUT, is_done).is_some(), "timed out waiting until {what}");
}

#[test]
fn both_brokers_keep_to_their_links_and_take_a_new_node() {
    let events = "events = '0 s: add 1 node; 2 s: slow disk 1 to 3 MB/s'";
    let Some(bench) = Bench::new(&format!("{LOAD}partitions = 2\nround_s = 30\nread_back = true\n{events}")) else {
        return;
    };
    assert!(bench.harness("", "").status().unwrap().success());

    let rows = bench.rows("summary.csv");
    assert_eq!(rows.len(), 2);
    for row in &rows {
        let number = |name: &str| row[name].parse::<f64>().unwrap();
        assert!(row["verified"] == "true" && row["lost_records"] == "0", "{row:?}");
        assert!(
            number("payload_mb_per_s") < 4.2 && number("links_mb_per_s") > 0.9 * number("payload_mb_per_s"),
            "{row:?}"
        );
        assert!(number("drain_per_s") * 0.016 < 4.2 && number("link_bytes_per_read_byte") >= 1.0, "{row:?}");

        let mut events = bench.events(row);
        let has_reassigned = events.extract_if(.., |what| what == "reassigned").count() > 0;
        assert_eq!(has_reassigned || row["flags"].contains("reassigning"), row["system"] == "kafka");
        events.sort();
        assert_eq!(events, ["added", "joined", "slowed"]);
    }
    assert!(bench.devices().is_empty());
}

#[test]
fn a_frozen_leader_is_replaced_and_a_row_records_whether_it_had_a_ring() {
    let case = r#"
        kind = "failover"
        rate_per_s = 500
        idempotent = true
        topics = 3
        nodes = 3
        replicas = 3
        round_s = 10
        events = "1 s: freeze leader; 8 s: resume"
        rows = ["walrus-kafka/tuned", "walrus-kafka/pwrite-tuned"]
    "#;
    let Some(bench) = Bench::new(case) else { return };
    assert!(bench.harness("", "").status().unwrap().success());

    for row in bench.rows("summary.csv") {
        assert_eq!(bench.events(&row), ["frozen", "replaced", "resumed"]);
        assert!(row["gap_ms"].parse::<f64>().unwrap() > 500.0, "{row:?}");
        assert_eq!(row["io_uring"] == "true", row["variant"] == "tuned");
    }
}

const IN_ZONES: &str = r#"
    rate_per_s = 200
    record_bytes = "4 kB"
    idempotent = true
    nodes = 3
    replicas = 3
    zones = 3
    round_trip_ms = 20
"#;

#[test]
fn both_brokers_send_a_record_once_to_each_other_zone_and_consumers_read_in_their_own() {
    let case = "groups = 1\nleader_zone = 'b'\nround_s = 3\nprice_per_gb = 0.02\nrounds = 2\n\
        rows = ['walrus-kafka/c1-tuned', 'kafka/c1-tuned']";
    let Some(bench) = Bench::new(&format!("{IN_ZONES}{case}")) else { return };
    assert!(bench.harness("", "").status().unwrap().success());

    let rows = bench.rows("summary.csv");
    assert_eq!(rows.len(), 4);
    for row in &rows {
        let number = |name: &str| row[name].parse::<f64>().unwrap();
        let of_clients = number("zone_client_bytes_per_payload_byte");
        let of_nodes = number("zone_bytes_per_payload_byte") - of_clients;
        // The producer crosses to the leader. A consumer that did so too would make it 2.
        assert!((1.0..1.8).contains(&of_clients) && (1.9..2.5).contains(&of_nodes), "{row:?}");
        assert!(number("measured_round_trip_ms") >= 20.0 && number("p50_us") > 30_000.0, "{row:?}");
        assert!(row["round"] == "2" || number("zone_idle_bytes_per_s") > 0.0, "{row:?}");
    }
    let summary = fs::read_to_string(bench.dir.path().join("out/summary.md")).unwrap();
    for words in ["a month between zones costs", "Nodes ÷ theory", "Walrus waits for two replicas"] {
        assert!(summary.contains(words), "{summary}");
    }
}

#[test]
fn walrus_waits_for_a_far_replica_only_in_the_variant_all() {
    let case = "leader_zone = 'a'\nround_trips = 'a-c: 400 ms'\nround_s = 2\nextra_warmup_s = 1\n\
        rows = ['walrus-kafka/tuned', 'walrus-kafka/all-tuned']";
    let Some(bench) = Bench::new(&format!("{IN_ZONES}{case}")) else { return };
    assert!(bench.harness("", "").status().unwrap().success());

    let rows = bench.rows("summary.csv");
    let has_waited = |row: &HashMap<String, String>| row["ack_p50_us"].parse::<f64>().unwrap() >= 400_000.0;
    assert_eq!(rows.iter().map(has_waited).collect::<Vec<_>>(), [false, true], "{rows:?}");
}

#[test]
fn an_idle_cluster_has_its_cpu_memory_and_traffic_charted() {
    let case = "kind = 'idle'\nnodes = 3\nzones = 3\nreplicas = 3\npartitions = [3, 30]\nround_s = 1\n\
        rows = ['walrus-kafka/tuned']";
    let Some(bench) = Bench::new(case) else { return };
    assert!(bench.harness("", "").status().unwrap().success());

    for row in bench.rows("summary.csv") {
        let is_measured = |name: &str| row[name].parse::<f64>().unwrap() > 0.0;
        assert!(["idle_cores", "peak_rss_mb", "zone_idle_bytes_per_s"].into_iter().all(is_measured), "{row:?}");
    }
    for cost in ["cpu-time", "peak-memory", "traffic-between-zones"] {
        assert!(
            bench.dir.path().join(format!("out/charts/case-3-replicas-{cost}-by-partitions.svg")).exists(),
            "{cost}"
        );
    }
}

#[test]
fn a_user_without_root_can_cut_a_zone_off_and_owns_the_results() {
    let case = "kind = 'failover'\nleader_zone = 'c'\nround_s = 8\nrows = ['walrus-kafka/tuned']\n\
        events = '1 s: cut zone c; 6 s: restore zone c'";
    let Some(bench) = Bench::new(&format!("{IN_ZONES}{case}")) else { return };
    // The test has its own mounts, so only it sees a device that everyone may open, and this way to its files.
    let script = r#"
        mkdir dev && mount -t tmpfs none dev && mknod -m 666 dev/tun c 10 200 && mount --bind dev/tun /dev/net/tun
        umount dev && cp "$0" "${0%/*}/walrus" .
        ldd "$0" | awk '/rocksdb|rdkafka/ { print $3 }' | xargs -r -I LIBRARY cp LIBRARY .
        chown 65534 . && mount --bind . /mnt && cd /mnt
        HOME=/mnt LD_LIBRARY_PATH=/mnt setpriv --reuid 65534 --regid 65534 --clear-groups \
            ./harness run --profile smoke --workload case.toml --out out --bench-dir /mnt"#;
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "bash", "-ec", script, env!("CARGO_BIN_EXE_harness")]).current_dir(&bench.dir);
    assert!(shell.stdout(Stdio::null()).status().unwrap().success());

    let row = &bench.rows("summary.csv")[0];
    assert_eq!(bench.events(row), ["cut", "restored"]);
    assert!(row["verified"] == "true" && row["gap_ms"].parse::<f64>().unwrap() > 500.0, "{row:?}");
    assert_eq!(fs::metadata(bench.dir.path().join("out/summary.csv")).unwrap().uid(), 65_534);
}

#[test]
fn without_zones_the_default_run_goes_on_and_a_users_case_is_skipped() {
    let Some(bench) = Bench::new(IN_ZONES) else { return };
    let mut harness = Command::new("setpriv");
    harness.args(["--bounding-set", "-sys_admin", "--inh-caps", "-sys_admin", env!("CARGO_BIN_EXE_harness")]);
    harness.args(["run", "--dry-run", "--workload", "typical-zones,case.toml", "--systems", "walrus-kafka"]);
    let output = harness.arg("--bench-dir").arg(bench.dir.path()).current_dir(&bench.dir).output().unwrap();

    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("typical-zones: only its zones, so it runs without"), "{said}");
    assert!(said.contains("skipping case.toml: links and zones need user namespaces or root"), "{said}");
}

#[test]
fn devices_are_removed_after_an_interrupt_and_by_the_next_run_after_a_kill() {
    let Some(bench) = Bench::new(&format!("{LOAD}nodes = 2\nround_s = 100")) else { return };
    let end_with = |signal| {
        let mut harness = bench.harness("", "--systems walrus-kafka").spawn().unwrap();
        // Formatting does not go through the device, so this many sectors mean that the load is running.
        let sectors =
            |device: &PathBuf| fs::read_to_string(device.join("stat")).ok()?.split_whitespace().nth(6)?.parse().ok();
        wait_until("a disk gets records", || bench.devices().iter().any(|device| sectors(device) > Some(8000_u64)));

        let devices = bench.devices();
        // SAFETY: passes no memory. The child has not been reaped, so its id is still its own.
        unsafe { libc::kill(harness.id().cast_signed(), signal) };
        harness.wait().unwrap();
        assert_eq!(devices.len(), 2);
        devices
    };
    assert!(end_with(libc::SIGINT).iter().all(|device| !device.exists()));

    let devices = end_with(libc::SIGKILL);
    wait_until("the kernel has unmounted the disks", || devices.iter().all(|device| image(device).is_none()));
    assert!(devices.iter().all(|device| device.exists()));
    assert!(bench.harness("", "--dry-run").status().unwrap().success());
    assert!(devices.iter().all(|device| !device.exists()));
}

#[test]
fn without_privileges_the_case_is_skipped_with_the_remedy() {
    let Some(bench) = Bench::new(&format!("{LOAD}round_s = 1")) else { return };
    let unprivileged = "setpriv --bounding-set -sys_admin --inh-caps -sys_admin";
    let output = bench.harness(unprivileged, "--dry-run --workload writes-burst").output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("skipping case.toml: a disk for each node needs root"), "{said}");
}

#[test]
fn the_wear_of_an_own_disk_includes_records_and_metadata() {
    let case = r#"
        kind = "wear"
        rate_per_s = 100
        record_bytes = "10 kB"
        disk_bytes_per_s = "100 MB/s"
        extra_warmup_s = 1
        round_s = 4
        rows = ["walrus-kafka/tuned", "kafka/tuned"]
    "#;
    let Some(bench) = Bench::new(case) else { return };
    assert!(bench.harness("", "").status().unwrap().success());

    let rows = bench.rows("summary.csv");
    assert_eq!(rows.len(), 2);
    for row in rows {
        // The records are 86 GB per day. Kafka leaves them in the page cache, but syncs its metadata log.
        let least = if row["system"] == "kafka" { 2.0 } else { 40.0 };
        assert!(row["device_gb_per_day"].parse::<f64>().unwrap() > least, "{row:?}");
    }
}
