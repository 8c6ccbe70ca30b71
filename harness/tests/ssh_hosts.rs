//! Runs brokers and clients on the hosts of `ssh_hosts.sh`, through a real `sshd`. Needs root.
#![cfg(feature = "kafka")]
#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use walrus_wait::{WAIT_TIMEOUT, poll_for};

const CLUSTER: &str = r#"
    nodes = 3
    replicas = 3
    topics = 3
    producers = 3
    record_bytes = "10 kB"
    rate_per_s = 100
    idempotent = true
    rows = ["walrus-kafka/tuned"]
"#;
/// A load that lasts until it is interrupted. A frozen process cannot end by itself, or react to SIGTERM.
const ENDLESS: &str = "kind = 'failover'\nround_s = 600\nevents = '1 s: freeze node 3; 590 s: resume'";
/// One broker, and three clients whose clocks differ.
const CLIENTS: &str = "
    ssh_config = 'ssh_config'
    brokers = [{ ssh = '10.63.0.1', address = '10.63.0.1', dir = '/run/data' }]
    clients = [{}, { ssh = '10.63.0.2', dir = '/run/data' }, { ssh = '10.63.0.3', dir = '/run/data' }]
";
/// A topic that those clients can divide.
const DIVISIBLE: &str = "partitions = 6\nproducers = 3\nrecord_bytes = '10 kB'\nrows = ['walrus-kafka/tuned']\n";
/// Has no meaning for the harness, but looks like a directory of its own.
const FOREIGN: &str = "walrus-bench-host-0123456789abcdef";

type Row = HashMap<String, String>;

/// Three hosts, and a network namespace for this thread from which it reaches them.
struct Hosts {
    script: Child,
    dir: tempfile::TempDir,
}

/// Kills the harness on drop, so that a failed test leaves none.
struct Harness(Child);

impl Drop for Harness {
    fn drop(&mut self) {
        _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // This closes the script's input.
        _ = self.script.wait();
    }
}

impl Hosts {
    fn start(workload: &str) -> Option<Hosts> {
        // BusyBox must be static, which is when `ldd` fails.
        let needs = "test -x /usr/sbin/sshd && type ssh busybox && ! ldd $(command -v busybox) && unshare --time true";
        // SAFETY: a plain system call.
        let is_isolated = unsafe { libc::unshare(libc::CLONE_NEWNET) == 0 };
        if !is_isolated || !Command::new("sh").args(["-c", needs]).output().unwrap().status.success() {
            // The test framework captures `eprintln!`, and CI has to see this line.
            _ = std::io::stderr()
                .write_all(b"SKIPPED: the hosts need root, OpenSSH, busybox-static and time namespaces\n");
            return None;
        }

        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/ssh_hosts.sh"));
        script.arg(dir.path()).args(["sh", "-c", "echo ready; exec cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut script = script.spawn().unwrap();
        assert_eq!(BufReader::new(script.stdout.take().unwrap()).lines().next().unwrap().unwrap(), "ready");

        let hosts = Hosts { script, dir };
        fs::write(hosts.path("case.toml"), workload).unwrap();
        fs::write(hosts.path("clients.toml"), CLIENTS).unwrap();
        fs::create_dir(hosts.path("client")).unwrap();
        (1..=3).for_each(|host| fs::create_dir(hosts.path(&format!("host{host}/{FOREIGN}"))).unwrap());
        Some(hosts)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn rows(&self, file: &str) -> Vec<Row> {
        csv::Reader::from_path(self.path("out").join(file)).unwrap().into_deserialize().map(Result::unwrap).collect()
    }

    /// Runs a script in the network namespace of a host.
    fn configure(&self, host: u32, script: &str) {
        let target = self.read(&format!("host{host}.pid"));
        let status = Command::new("nsenter").args(["--net", "--target", target.trim(), "sh", "-ec", script]).status();
        assert!(status.unwrap().success());
    }

    fn spawn(&self, options: &str) -> Harness {
        let log = fs::File::create(self.path("log")).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
        command.args("run --profile smoke --workload case.toml --out out --bench-dir client".split(' '));
        command.env("PATH", format!("{}:{}", self.path("bin").display(), std::env::var("PATH").unwrap()));
        command.args(options.split(' ')).current_dir(&self.dir).stdin(Stdio::null());
        Harness(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }

    /// Waits for the harness's exit with `code`, and returns what it has printed.
    fn finish(&self, mut harness: Harness, code: i32) -> String {
        self.wait_for(|| harness.0.try_wait().unwrap().is_some());
        assert_eq!(harness.0.wait().unwrap().code(), Some(code), "{}", self.read("log"));
        self.read("log")
    }

    fn wait_for(&self, is_done: impl FnMut() -> bool) {
        let done = poll_for(5 * WAIT_TIMEOUT, is_done);
        assert!(done.is_some(), "timed out with {:#?}\n{}", self.leftovers(), self.read("log"));
    }

    /// Returns the `stat` line and the command line of each process of the run, on the hosts and on this machine.
    fn processes(&self) -> Vec<String> {
        let namespace = |process: &Path| fs::read_link(process.join("ns/net")).ok();
        let mut own: Vec<String> = (1..=3).map(|host| self.read(&format!("host{host}.pid")).trim().into()).collect();
        own.push(self.script.id().to_string());
        let namespaces: Vec<_> = own.iter().map(|pid| namespace(&Path::new("/proc").join(pid)).unwrap()).collect();
        own.push(std::process::id().to_string());

        let describe = |process: PathBuf| {
            let stat = fs::read_to_string(process.join("stat")).ok()?;
            let words: Vec<&str> = stat.split(' ').collect();
            let is_of_test = own.iter().any(|pid| pid == words[0]) || words[3] == self.script.id().to_string();
            if is_of_test || words[1].starts_with("(sshd") {
                return None;
            }
            Some(format!("{} {}", words[..3].join(" "), fs::read_to_string(process.join("cmdline")).ok()?))
        };
        let is_inside = |process: &PathBuf| namespace(process).is_some_and(|own| namespaces.contains(&own));
        let all = fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
        all.filter(|process| !process.ends_with("thread-self")).filter(is_inside).filter_map(describe).collect()
    }

    fn directories(&self) -> Vec<String> {
        let entries = ["host1", "host2", "host3", "client"].map(|name| fs::read_dir(self.path(name)).unwrap());
        let paths = entries.into_iter().flatten().map(|entry| entry.unwrap().path().display().to_string());
        paths.filter(|path| !path.ends_with(FOREIGN)).collect()
    }

    fn leftovers(&self) -> Vec<String> {
        [self.processes(), self.directories()].concat()
    }

    /// Waits until nothing of the run is left, and checks that all else is.
    fn assert_clean(&self) {
        let clean = poll_for(WAIT_TIMEOUT, || self.leftovers().is_empty());
        assert!(clean.is_some(), "{:#?}", self.leftovers());
        assert!((1..=3).all(|host| self.path(&format!("host{host}/{FOREIGN}")).exists()));
    }

    /// Starts a run of [`ENDLESS`], and waits until a node is frozen.
    fn spawn_until_frozen(&self) -> Harness {
        let mut harness = self.spawn("--hosts hosts.toml");
        self.wait_for(|| {
            assert!(harness.0.try_wait().unwrap().is_none(), "{}", self.read("log"));
            self.processes().iter().any(|process| process.contains(") T ") && process.contains("--node-id\x003"))
        });
        assert_eq!(self.directories().len(), 4);
        harness
    }
}

fn number(row: &Row, column: &str) -> f64 {
    row[column].parse().unwrap_or_else(|_| panic!("no {column} in {row:?}"))
}

#[test]
fn a_cluster_on_three_hosts_is_measured_killed_and_verified() {
    let cases = "
        [[case]]\nkind = 'ack'\nround_s = 10
        [[case]]\nkind = 'failover'\nround_s = 6\nevents = '1 s: freeze node 3; 2 s: resume; 4 s: kill node 2'
        [[case]]\nkind = 'ack'\nslow_fsync = true
        [[case]]\nkind = 'ack'\nnodes = 4";
    let Some(hosts) = Hosts::start(&format!("{CLUSTER}{cases}")) else { return };
    let log = hosts.finish(hosts.spawn("--hosts hosts.toml"), 0);
    assert_eq!(hosts.directories(), [""; 0]);
    hosts.assert_clean();
    assert!(log.contains("cannot delay the fsyncs on another host") && log.contains("it has 4 nodes"), "{log}");

    let [steady, failover] = &hosts.rows("summary.csv")[..] else { panic!("{log}") };
    assert!(steady["verified"] == "true" && steady["flags"].contains("killed"), "{steady:?}");
    assert_eq!(failover["verified"], "true");
    let events: Vec<String> = hosts.rows("events.csv").iter().map(|event| event["what"].clone()).collect();
    assert!(["frozen", "resumed", "killed"].iter().all(|what| events.contains(&(*what).to_owned())), "{events:?}");

    // These would be near 0 for the `ssh` processes, which write no files.
    assert!(number(steady, "cpu_s_per_million_server") > 1.0);
    assert!(number(steady, "disk_bytes_per_payload_byte") > 2.5, "{steady:?}");
    // Each record goes to two followers in other zones. The client shares its zone with one of three leaders.
    let of_clients = number(steady, "zone_client_bytes_per_payload_byte");
    assert!((0.2..1.1).contains(&of_clients), "{steady:?}");
    assert!((1.7..3.0).contains(&(number(steady, "zone_bytes_per_payload_byte") - of_clients)), "{steady:?}");

    let used: Vec<Row> = hosts.rows("hosts.csv").into_iter().filter(|row| row["run_id"] == steady["run_id"]).collect();
    let names: Vec<&str> = used.iter().map(|row| row["host"].as_str()).collect();
    assert_eq!(names, ["broker 1", "broker 2", "broker 3", "client 1"]);
    let sent = number(&used[3], "sent_mb_per_s");
    for broker in &used[..3] {
        assert!((0.7..1.5).contains(&(number(broker, "received_mb_per_s") / sent)), "each gets every record: {used:?}");
        assert!(number(broker, "cpu_pct") > 0.0 && number(broker, "peak_memory_mb") > 0.0);
    }
    let summary = hosts.read("out/summary.md");
    assert!(["Brokers: 3 × ", "broker 3, zone c", "Bytes between zones"].iter().all(|text| summary.contains(text)));
    assert!(!hosts.read("out/env.json").contains("10.63."), "the file is published");

    fs::write(hosts.path("other.toml"), hosts.read("hosts.toml").replace("zone = \"c\"", "zone = \"d\"")).unwrap();
    assert!(hosts.finish(hosts.spawn("--hosts other.toml"), 2).contains("different configuration (hosts)"));
}

#[test]
fn kafka_runs_on_a_host_and_is_suspended_between_its_rounds() {
    let case = "kind = 'ack'\nrate_per_s = 100\nround_s = 0.5\nrounds = 2\nrows = ['kafka/tuned']";
    let Some(hosts) = Hosts::start(case) else { return };
    let file = "ssh_config = 'ssh_config'\nbrokers = [{ ssh = '10.63.0.1', address = '10.63.0.1', dir = '/run/data' }]";
    fs::write(hosts.path("one.toml"), file).unwrap();
    hosts.finish(hosts.spawn("--hosts one.toml"), 0);
    hosts.assert_clean();

    let rows = hosts.rows("summary.csv");
    assert!(rows.len() == 2 && rows[1]["flags"].contains("killed"), "{rows:?}");
    assert!(rows.iter().all(|row| row["verified"] == "true" && !row["jit_pct"].is_empty()), "{rows:?}");
}

#[test]
fn a_dry_run_names_each_host_that_cannot_take_part_and_copies_nothing() {
    let Some(hosts) = Hosts::start(&format!("{CLUSTER}\nkind = 'ack'")) else { return };
    let dry_run = |changes: &[(&str, &str)], options: &str, code| {
        let text = changes.iter().fold(hosts.read("hosts.toml"), |text, (from, to)| text.replace(from, to));
        fs::write(hosts.path("changed.toml"), text).unwrap();
        hosts.finish(hosts.spawn(&format!("--hosts changed.toml --dry-run{options}")), code)
    };
    let assert_has = |log: &str, text: &str| assert!(log.contains(text), "{log}");
    let modified = || fs::metadata(hosts.path("host1")).unwrap().modified().unwrap();
    let before = modified();
    dry_run(&[], "", 0);
    assert_eq!(modified(), before);

    let changes = [
        ("ssh = \"10.63.0.1\"", "ssh = \"guest@10.63.0.1\""),
        ("address = \"10.63.0.2\"", "address = \"10.63.0.22\""),
        ("\"/run/data\", zone = \"c\"", "\"/bin\", zone = \"c\""),
    ];
    let log = dry_run(&changes, "", 2);
    assert_has(&log, "broker 1 (guest@10.63.0.1): failed to log in");
    assert_has(
        &log,
        "broker 2 (10.63.0.2): it has no address 10.63.0.22; set `address` to a private one of: 10.63.0.2",
    );
    assert_has(&log, "broker 3 (10.63.0.3): /bin is not a writable directory");

    assert_has(&dry_run(&[], " --set rows=kafka/tuned", 2), "broker 3 (10.63.0.3): Kafka needs Java 17 or later");
    assert_has(&dry_run(&[], " --set rate_per_s=100k --set round_s=3000", 2), "/run/data on broker 1 (10.63.0.1) has");

    let java = "--hosts clients.toml --dry-run --set rows=kafka-java/tuned --set nodes=1 --set replicas=1";
    assert_has(&hosts.finish(hosts.spawn(java), 2), "client 3 (10.63.0.3): Kafka's Java client needs a JDK");

    hosts.configure(2, "ip route add unreachable 10.63.0.3");
    assert_has(&dry_run(&[], "", 2), "broker 2 (10.63.0.2): cannot reach broker 3 (10.63.0.3)");
}

#[test]
fn ctrl_c_leaves_nothing() {
    let Some(hosts) = Hosts::start(&format!("{CLUSTER}{ENDLESS}")) else { return };
    let harness = hosts.spawn_until_frozen();
    // SAFETY: a plain system call; the child was not reaped yet, so the pid is still its own.
    unsafe { libc::kill(harness.0.id().cast_signed(), libc::SIGINT) };
    hosts.finish(harness, 130);
    assert_eq!(hosts.directories(), [""; 0]);
    hosts.assert_clean();
}

#[test]
fn sigkill_leaves_nothing_during_the_copy_or_the_load() {
    let Some(hosts) = Hosts::start(&format!("{CLUSTER}{ENDLESS}")) else { return };
    let harness = hosts.spawn("--hosts hosts.toml");
    hosts.wait_for(|| hosts.directories().iter().any(|path| path.contains("walrus-bench-host-")));
    drop(harness);
    hosts.assert_clean();

    drop(hosts.spawn_until_frozen());
    hosts.assert_clean();
}

#[test]
fn a_cut_link_leaves_nothing_and_is_not_blamed_on_the_broker() {
    let Some(hosts) = Hosts::start(&format!("{CLUSTER}{ENDLESS}")) else { return };
    let harness = hosts.spawn_until_frozen();
    assert!(Command::new("ip").args(["link", "set", "host3", "nomaster"]).status().unwrap().success());
    hosts.assert_clean();
    assert!(hosts.finish(harness, 1).contains("to resume"));

    let [row] = &hosts.rows("summary.csv")[..] else { panic!("{}", hosts.read("log")) };
    assert!(row["error"].starts_with("lost broker 3 (10.63.0.3)"), "{row:?}");
    assert!(!row["flags"].contains("disproved") && row["lost_records"].is_empty(), "{row:?}");
}

#[test]
fn the_load_is_divided_among_clients_whose_clocks_differ() {
    let cases = "
        [[case]]\nkind = 'tail'\nrate_per_s = 150\nround_s = 3\ngroups = 1\nmembers = 3
        [[case]]\nkind = 'catch-up'\nrate_per_s = 150\nlag_bytes = '2 MB'\ngroups = 1\nmembers = 3
        [[case]]\nkind = 'timed'\nextra_warmup_s = 1\nround_s = 2\nwindow_bytes = '30 kB'\nlinger_ms = 10
        [[case]]\nkind = 'read-warm'
        [[case]]\nkind = 'ack'\nrate_per_s = 150\nround_s = 3\npartitions = 1";
    let Some(hosts) = Hosts::start(&format!("{DIVISIBLE}{cases}")) else { return };
    let log = hosts.finish(hosts.spawn("--hosts clients.toml"), 0);
    hosts.assert_clean();

    let rows = hosts.rows("summary.csv");
    let [tail, catch_up, ramped, read, undivided] = &rows[..] else { panic!("{log}") };
    assert!(rows.iter().all(|row| row["verified"] == "true"), "{rows:?}");
    assert!(number(catch_up, "drain_per_s") > 0.0 && number(read, "records_per_s") > 0.0);
    assert!(number(ramped, "ramp_s") >= 1.0, "{ramped:?}");
    // A latency between two hosts' clocks would be 0, or at least 1,000 s.
    let latencies = hosts.rows("latency.csv").into_iter().filter(|row| row["run_id"] == tail["run_id"]);
    let latencies_us: Vec<f64> = latencies.map(|row| number(&row, "latency_us")).collect();
    assert!(latencies_us.len() > 1 && latencies_us.iter().all(|us| (1.0..1e8).contains(us)), "{latencies_us:?}");
    let offered = number(tail, "records_acked") / number(undivided, "records_acked");
    assert!((0.7..1.4).contains(&offered), "the rate is that of all clients together: {rows:?}");

    // This machine's interfaces are left out, because they carry the other hosts' traffic too.
    let used = hosts.rows("hosts.csv");
    let of = |row: &Row, host: &str, column: &str| {
        number(used.iter().find(|used| used["run_id"] == row["run_id"] && used["host"] == host).unwrap(), column)
    };
    for client in ["client 2", "client 3"] {
        let written = |row| of(row, client, "sent_mb_per_s") / of(row, "broker 1", "received_mb_per_s");
        let consumed = of(tail, client, "received_mb_per_s") / of(tail, "broker 1", "sent_mb_per_s");
        assert!([written(tail), consumed].iter().all(|share| (0.2..0.5).contains(share)), "a third each: {used:?}");
        assert!(written(undivided) < 0.1, "{used:?}");
        assert!(of(tail, client, "cpu_pct") > 0.0 && of(tail, client, "peak_memory_mb") > 0.0);
    }

    assert!(undivided["flags"].contains("fewer-clients") && !tail["flags"].contains("fewer-clients"));
    assert!(log.contains("runs from 1 of the 3 client hosts"), "{log}");
    let summary = hosts.read("out/summary.md");
    assert!(summary.contains("client 3") && summary.contains("could not be divided"), "{summary}");
}

#[test]
fn kafkas_java_client_runs_on_two_hosts() {
    let case = "kind = 'ack'\ntopics = 2\nproducers = 2\nrate_per_s = 100\nround_s = 1\nrows = ['kafka-java/tuned']";
    let Some(hosts) = Hosts::start(case) else { return };
    let log = hosts.finish(hosts.spawn("--hosts clients.toml"), 0);
    hosts.assert_clean();

    let [row] = &hosts.rows("summary.csv")[..] else { panic!("{log}") };
    assert!(log.contains("runs from 2 of the 3 client hosts"), "{log}");
    assert!(row["verified"] == "true" && number(row, "p50_us") > 0.0, "{row:?}");
}

#[test]
fn acknowledgements_that_another_host_invents_are_reported_missing() {
    let Some(hosts) = Hosts::start(&format!("{DIVISIBLE}kind = 'ack'\nrate_per_s = 30\nround_s = 1")) else { return };
    // This `ssh` makes the last client's producer claim 1,000 records, which is far more than it has sent.
    let ssh = r#"#!/bin/sh
        PATH=${PATH#*:}
        case "$*" in
            *ControlMaster=no*10.63.0.3*) ssh "$@" | sed -uE 's/:[0-9]+(,\\"acked\\":..0,)[0-9]+/:1000\11000/' ;;
            *) exec ssh "$@" ;;
        esac"#;
    fs::create_dir(hosts.path("bin")).unwrap();
    fs::write(hosts.path("bin/ssh"), ssh).unwrap();
    fs::set_permissions(hosts.path("bin/ssh"), fs::Permissions::from_mode(0o755)).unwrap();
    let log = hosts.finish(hosts.spawn("--hosts clients.toml"), 1);

    let [row] = &hosts.rows("summary.csv")[..] else { panic!("{log}") };
    assert!(row["flags"].contains("disproved") && (900.0..1000.0).contains(&number(row, "lost_records")), "{row:?}");
}

#[test]
fn a_lost_client_is_not_blamed_on_the_broker() {
    let Some(hosts) = Hosts::start(&format!("{DIVISIBLE}kind = 'ack'\nrate_per_s = 30\nround_s = 600")) else { return };
    let harness = hosts.spawn("--hosts clients.toml");
    hosts.wait_for(|| hosts.processes().iter().filter(|process| process.ends_with("\0worker\0")).count() == 3);
    let is_connection = |process: &String| process.contains("ControlMaster=yes") && process.contains("\x0010.63.0.2\0");
    let ssh = hosts.processes().into_iter().find(is_connection).unwrap();
    // SAFETY: a plain system call; the harness does not reap this child while it runs.
    unsafe { libc::kill(ssh.split(' ').next().unwrap().parse().unwrap(), libc::SIGKILL) };
    let log = hosts.finish(harness, 1);
    hosts.assert_clean();

    let [row] = &hosts.rows("summary.csv")[..] else { panic!("{log}") };
    assert!(row["error"].starts_with("lost client 2 (10.63.0.2)"), "{row:?}");
    assert!(!row["flags"].contains("disproved") && row["lost_records"].is_empty(), "{row:?}");
}
