//! End-to-end tests of the harness binary: its CSV files, reports, signals and exit codes.
#![allow(clippy::unwrap_used)]

use std::io::Write as _;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use walrus_wait::eventually;

/// The tests share one disk. A test that relies on the device's counters takes this lock for writing, because it would
/// otherwise count the fsyncs of the others.
static DISK: RwLock<()> = RwLock::new(());

fn harness(dir: &Path, workloads: &str, more: &[&str]) -> Command {
    harness_of("null,raw", dir, workloads, more)
}

fn harness_of(systems: &str, dir: &Path, workloads: &str, more: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
    command
        .args(["run", "--yes", "--profile", "smoke", "--systems", systems, "--workload", workloads])
        .arg("--bench-dir")
        .arg(dir)
        .arg("--out")
        .arg(dir.join("results/one"))
        .args(more)
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    command
}

/// Creates a directory under the build directory, because `/tmp` may be a tmpfs, which the preflight check rejects.
fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// A directory with a share of [`DISK`]. A test must hold only one, or it could deadlock with a waiting writer.
struct Scratch {
    dir: tempfile::TempDir,
    _disk: RwLockReadGuard<'static, ()>,
}

impl Scratch {
    fn path(&self) -> &Path {
        self.dir.path()
    }
}

fn scratch() -> Scratch {
    Scratch { _disk: DISK.read().unwrap_or_else(PoisonError::into_inner), dir: directory() }
}

fn column(summary: &str, name: &str) -> Vec<String> {
    let mut rows = csv::Reader::from_reader(summary.as_bytes());
    let index = rows.headers().unwrap().iter().position(|column| column == name).unwrap();
    rows.records().map(|row| row.unwrap()[index].to_owned()).collect()
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

#[test]
fn null_and_raw_leave_csv_files_and_nothing_else() {
    let dir = scratch();
    assert!(harness(dir.path(), "writes-burst", &[]).status().unwrap().success());
    let results = dir.path().join("results/one");
    let summary = read(&results.join("summary.csv"));
    assert_eq!(column(&summary, "system"), ["raw", "null", "raw"]);
    assert!(column(&summary, "error").iter().all(String::is_empty), "{summary}");
    let acked: Vec<u64> = column(&summary, "records_acked").iter().map(|n| n.parse().unwrap()).collect();
    assert!(acked.iter().all(|&records| records > 80_000), "{acked:?}");
    assert!(column(&summary, "ceiling_pct").iter().filter(|pct| !pct.is_empty()).count() == 2);
    assert!(read(&results.join("throughput.csv")).lines().count() > 3);
    assert!(read(&results.join("env.json")).contains("\"command_line\""));
    assert!(dir.path().join("results/latest/summary.csv").exists());
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().flatten().map(|e| e.file_name()).collect();
    assert_eq!(left, ["results"]);
}

#[test]
fn a_run_ends_with_its_charts_and_its_page() {
    let dir = scratch();
    let mut command = harness_of("walrus-embedded", dir.path(), "writes-burst", &[]);
    let output = command.stdout(Stdio::piped()).stderr(Stdio::piped()).output().unwrap();
    assert!(output.status.success());
    let results = dir.path().join("results/one");
    if cfg!(feature = "png") {
        let chart = std::fs::read(results.join("charts/writes-per-second.png")).unwrap();
        assert!(chart.starts_with(b"\x89PNG"));
    }
    assert!(read(&results.join("index.html")).contains("Writes per second"));
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains("index.html"), "{text}");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains('█'), "the terminal has a chart, too: {text}");
}

#[test]
fn resuming_a_run_repeats_nothing() {
    let dir = scratch();
    assert!(harness(dir.path(), "writes-burst", &[]).status().unwrap().success());
    let summary = dir.path().join("results/one/summary.csv");
    let before = read(&summary);
    assert!(harness(dir.path(), "writes-burst", &["--rounds", "2"]).status().unwrap().success());
    let after = read(&summary);
    assert!(after.starts_with(&before), "existing rows must be unchanged");
    assert_eq!(column(&after, "round"), ["1", "1", "1", "2", "2", "2"]);
}

#[test]
fn ctrl_c_leaves_what_was_measured_and_no_children() {
    let dir = scratch();
    let mut child = harness(dir.path(), "writes-burst,writes-synced", &["--set", "round_s=6"]).spawn().unwrap();
    let summary = dir.path().join("results/one/summary.csv");
    let page = dir.path().join("results/latest/index.html");
    // The page is written after the first block.
    wait_for(&mut child, |pid| read(&summary).lines().count() == 4 && page.exists() && !children(pid).is_empty());
    let before = children(child.id());
    let pid = libc::pid_t::try_from(child.id()).unwrap();
    // SAFETY: plain system call; the child was not reaped yet, so the pid is still its own.
    unsafe { libc::kill(pid, libc::SIGINT) };
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert_eq!(column(&read(&summary), "workload"), ["writes-burst"; 3]);
    assert!(read(&dir.path().join("results/one/index.html")).contains("<h1>"), "an interrupted run has a report");
    let alive = |pid: &u32| read(Path::new(&format!("/proc/{pid}/stat"))).contains("harness");
    assert!(!before.iter().any(alive), "{before:?}");
    assert!(!dir.path().join(format!("walrus-bench-{}", child.id())).exists());
}

#[test]
fn sigkill_to_the_harness_also_kills_its_children() {
    let dir = scratch();
    let mut child = harness(dir.path(), "writes-synced", &["--set", "round_s=6"]).spawn().unwrap();
    wait_for(&mut child, |pid| !children(pid).is_empty());
    let before = children(child.id());
    child.kill().unwrap();
    child.wait().unwrap();
    let alive = |pid: &u32| !matches!(state(*pid), None | Some('Z'));
    eventually("its children have ended", || !before.iter().any(alive));
}

/// Returns the path of the broker, which `make test-benchmark` builds next to the harness.
fn walrus() -> PathBuf {
    let walrus = Path::new(env!("CARGO_BIN_EXE_harness")).with_file_name("walrus");
    assert!(walrus.exists(), "{} is missing; `make test-benchmark` builds it", walrus.display());
    walrus
}

/// Runs a workload on three Walrus nodes and returns its rows.
fn three_nodes(system: &str, workload: &str) -> String {
    walrus();
    let dir = scratch();
    let succeeded = harness_of(system, dir.path(), workload, &[]).status().unwrap().success();
    let summary = read(&dir.path().join("results/one/summary.csv"));
    assert!(succeeded, "{summary}");
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().flatten().map(|e| e.file_name()).collect();
    assert_eq!(left, ["results"]);
    summary
        .lines()
        .enumerate()
        .filter(|(line, row)| *line == 0 || row.split(',').nth(2) == Some(system))
        .fold(String::new(), |rows, (_, row)| rows + row + "\n")
}

fn assert_three_replicas_verified(rows: &str) {
    let all = |name: &str, wanted: &str| column(rows, name).iter().all(|value| *value == wanted);
    assert!(all("error", "") && all("verified", "true"), "{rows}");
    assert!(all("nodes", "3") && all("replicas", "3"), "{rows}");
    let acked: Vec<u64> = column(rows, "records_acked").iter().map(|n| n.parse().unwrap()).collect();
    assert!(acked.iter().all(|&records| records > 1000), "{rows}");
}

#[test]
fn cluster_rows_are_verified_and_record_nodes_and_replicas() {
    let rows = three_nodes("walrus", "cluster");
    assert_three_replicas_verified(&rows);
    // Three modes: through any node, to the leader, and with all replicas.
    assert_eq!(column(&rows, "variant"), ["put-tuned", "put-direct-tuned", "put-all-tuned"]);
}

#[test]
fn retention_deletes_records_and_the_rest_is_verified() {
    walrus();
    for (system, workload) in [
        ("walrus", "sustained"),
        ("walrus-embedded", "sustained"),
        ("rocksdb", "sustained"),
        ("walrus-kafka", "typical"),
    ] {
        let dir = scratch();
        let succeeded = harness_of(system, dir.path(), workload, &[]).status().unwrap().success();
        let summary = read(&dir.path().join("results/one/summary.csv"));
        let index = column(&summary, "system").iter().position(|name| *name == system).unwrap();
        assert!(succeeded && !column(&summary, "ramp_s")[index].is_empty(), "{summary}");
        assert!(numbers(&summary, "expired_records")[index] > 0.0, "{summary}");
    }
}

#[test]
fn transactions_are_measured_and_verified() {
    assert!(numbers(&verified_rows("transactions", 2), "commits_per_s").iter().all(|per_s| *per_s > 0.0));
}

#[test]
fn compaction_is_measured_and_verified_with_and_without_zstd() {
    let summary = verified_rows("compaction", 2);
    assert!(numbers(&summary, "mb_per_cpu_s").iter().all(|per_s| *per_s > 0.0));
    let before = numbers(&summary, "size_before_mb");
    let after = numbers(&summary, "size_after_mb");
    assert!((2.0..4.0).contains(&(before[0] / before[1])), "zstd shrinks the values as it does JSON: {summary}");
    assert!((0..2).all(|row| (0.1..0.4).contains(&(after[row] / before[row]))), "{summary}");
}

#[test]
fn every_queue_is_measured_and_verified() {
    assert!(numbers(&verified_rows("queue", 4), "records_per_cpu_s").iter().all(|per_s| *per_s > 0.0));
}

#[test]
fn a_slow_fsync_delays_transactions_and_offset_commits_are_verified_with_it() {
    // The harness fails a row whose device saw more flushes than the delayed fsyncs explain.
    let _alone = DISK.write().unwrap_or_else(PoisonError::into_inner);
    if let Err(error) = walrus_faults::slow_fsync::check(directory().path()) {
        // The test framework captures `println!`, and CI has to see this line.
        return writeln!(std::io::stderr(), "SKIPPED: failed to delay fsyncs: {error}").unwrap();
    }
    let summary = verified_rows_in(directory().path(), "transactions-slow-fsync", 2);
    assert!(numbers(&summary, "fsync_delay_ms").iter().all(|ms| *ms >= 4.0), "{summary}");
    assert!(column(&summary, "p50_us").iter().all(|us| us.parse::<f64>().unwrap() >= 4000.0), "{summary}");
    verified_rows_in(directory().path(), "offsets-slow-fsync", 1);
}

#[test]
fn a_cached_read_measures_each_record_once() {
    let summary = verified_rows("read", 2);
    assert_eq!(column(&summary, "kind"), ["read-warm", "read-cold"]);
    let bytes = numbers(&summary, "payload_bytes_total");
    assert!((0.9..1.1).contains(&(bytes[0] / bytes[1])), "{summary}");
}

#[test]
fn a_backlog_of_small_batches_is_read_from_the_disk() {
    let summary = verified_rows("read-backlog", 2);
    assert_eq!(column(&summary, "batch_bytes"), ["16384", "4096"]);
    assert!(numbers(&summary, "cached_pct").iter().all(|pct| *pct <= 5.0), "{summary}");
}

#[test]
fn every_codec_is_measured_and_verified() {
    assert_eq!(column(&verified_rows("codecs", 4), "codec"), ["gzip", "snappy", "lz4", "zstd"]);
}

#[test]
fn quiet_partitions_are_measured_without_the_first_record_of_each() {
    let summary = verified_rows("quiet-partitions", 1);
    let number = |name| column(&summary, name)[0].parse::<f64>().unwrap();
    assert!(number("p50_us") > 0.0 && number("cpu_s_per_million_server") > 0.0, "{summary}");
    assert!(number("records_per_s") < 1.1 * number("rate_per_s"), "{summary}");
}

/// Runs a workload of so many cases on Walrus with librdkafka, and returns `summary.csv`.
fn verified_rows(workload: &str, cases: usize) -> String {
    verified_rows_in(scratch().path(), workload, cases)
}

fn verified_rows_in(dir: &Path, workload: &str, cases: usize) -> String {
    walrus();
    let succeeded = harness_of("walrus-kafka", dir, workload, &[]).status().unwrap().success();
    let summary = read(&dir.join("results/one/summary.csv"));
    assert!(succeeded && column(&summary, "verified") == vec!["true"; cases], "{summary}");
    summary
}

fn numbers(summary: &str, name: &str) -> Vec<f64> {
    column(summary, name).into_iter().map(|value| value.parse().unwrap()).collect()
}

#[test]
fn a_failover_reports_its_pause() {
    let rows = three_nodes("walrus-kafka", "failover");
    assert_three_replicas_verified(&rows);
    assert!(numbers(&rows, "gap_ms")[0] > 0.0, "{rows}");
}

#[test]
fn a_baseline_runs_beside_this_build_and_one_pair_is_inconclusive() {
    // The baseline is a wrapper script that logs each start.
    let dir = scratch();
    let place = tempfile::tempdir().unwrap();
    let log = dir.path().join("starts");
    let baseline = place.path().join("older-walrus");
    let script = format!("#!/bin/sh\necho \"$*\" >> {}\nexec {} \"$@\"\n", log.display(), walrus().display());
    std::fs::write(&baseline, script).unwrap();
    std::fs::set_permissions(&baseline, std::fs::Permissions::from_mode(0o755)).unwrap();
    let more = ["--rounds", "1", "--baseline", baseline.to_str().unwrap()];
    let output = harness_of("walrus", dir.path(), "writes-burst", &more).stdout(Stdio::piped()).output().unwrap();
    let summary = read(&dir.path().join("results/one/summary.csv"));
    let systems = column(&summary, "system");
    let count = |name: &str| systems.iter().filter(|system| **system == name).count();
    assert_eq!((count("walrus"), count("walrus-baseline")), (2, 2), "{summary}");
    assert!(column(&summary, "error").iter().all(String::is_empty), "{summary}");
    // Each of the baseline's two rows was killed and restarted.
    assert_eq!(read(&log).matches("--data-dir").count(), 4);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains("Walrus ÷ Baseline") && text.contains("(1 run)"), "{text}");
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn a_system_is_compared_with_itself_in_verified_rounds_and_the_terminal_shows_no_flags() {
    walrus();
    let dir = scratch();
    let profile = include_str!("../profiles/quick.toml").replace("536870912", "33554432").replace("4294967296", "0");
    std::fs::write(dir.path().join("small.toml"), profile).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_harness"))
        .args(["run", "--profile", "small.toml", "--control", "walrus-kafka", "--workload", "writes-burst"])
        .args(["--set", "rows=walrus-kafka/light-tuned", "--rounds", "6", "--out", "one", "--bench-dir"])
        .arg(dir.path())
        .current_dir(dir.path())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && text.contains("called better or worse"), "{text}");
    assert!(text.contains("Burst writes, round 6 of 6") && !text.contains("killed"), "{text}");
    let summary = read(&dir.path().join("one/summary.csv"));
    assert_eq!(column(&summary, "verified"), ["true"; 12]);
    assert_eq!(summary.matches("killed").count(), 2, "{summary}");
    let firsts = column(&summary, "twin").into_iter().step_by(2);
    assert_eq!(firsts.filter(|twin| *twin == "control").count(), 3, "{summary}");
}

#[test]
fn a_baseline_that_is_not_a_broker_is_rejected() {
    let dir = scratch();
    for (path, why) in [("/bin/ls", "does not say `walrus`"), ("/nowhere/walrus", "No such file")] {
        let output = harness_of("walrus", dir.path(), "writes-burst", &["--baseline", path]).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{text}");
        assert!(text.contains(path) && text.contains(why), "{text}");
    }
}

#[test]
fn an_unknown_workload_error_lists_the_known_ones() {
    let dir = scratch();
    let output = harness(dir.path(), "wirtes", &[]).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("writes-burst"));
}

fn wait_for(child: &mut Child, mut is_there: impl FnMut(u32) -> bool) {
    eventually("the harness has come that far", || {
        assert!(child.try_wait().unwrap().is_none(), "the harness exited early");
        is_there(child.id())
    });
}

fn state(pid: u32) -> Option<char> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    text[text.rfind(')')? + 2..].chars().next()
}

fn children(parent: u32) -> Vec<u32> {
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    processes
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .filter(|pid| {
            let text = read(Path::new(&format!("/proc/{pid}/stat")));
            let ppid = text.rfind(')').and_then(|at| text[at + 2..].split(' ').nth(1)?.parse().ok());
            ppid == Some(parent)
        })
        .collect()
}
