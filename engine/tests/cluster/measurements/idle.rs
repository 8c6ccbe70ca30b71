//! Measures the CPU and memory use of nodes with a thousand idle topics.

use std::time::Duration;

use walrus_testkit::cluster::Cluster;

const TOPICS: u64 = 1_000;
/// Long enough that one 10 ms clock tick is only 0.05%.
const MEASURED: Duration = Duration::from_secs(20);
/// Percent of one core.
const CPU_PERCENT_MAX: f64 = 2.0;
const RESIDENT_MB_MAX: f64 = 150.0;

#[test]
#[ignore = "measurement: run with `make cluster-idle`"]
fn a_thousand_idle_topics_cost_next_to_nothing() {
    let cluster = Cluster::start(3);
    for number in 0..TOPICS {
        let topic = format!("t{number}");
        cluster.register(&topic, &[]);
        cluster.client(number % 3 + 1).put(&topic, b"one record").expect("PUT");
    }
    // Let the background work caused by the writes finish: commits, file creation and writeback.
    std::thread::sleep(Duration::from_secs(10));
    let before: Vec<u64> = cluster.ids().into_iter().map(|id| cpu_ticks(cluster.node(id).pid())).collect();
    std::thread::sleep(MEASURED);
    // SAFETY: `sysconf` has no preconditions.
    let ticks_per_second = unsafe { libc::sysconf(libc::_SC_CLK_TCK) } as f64;
    let mut costs = Vec::new();
    for (id, before) in cluster.ids().into_iter().zip(before) {
        let pid = cluster.node(id).pid();
        let percent = (cpu_ticks(pid) - before) as f64 / ticks_per_second / MEASURED.as_secs_f64() * 100.0;
        let resident_mb = resident_kib(pid) as f64 / 1024.0;
        println!("node {id}, {TOPICS} idle topics: {percent:.2} % of a core, {resident_mb:.0} MB resident");
        costs.push((percent, resident_mb));
    }
    println!("limits: {CPU_PERCENT_MAX} % of a core, {RESIDENT_MB_MAX} MB");
    assert!(costs.iter().all(|(percent, mb)| *percent <= CPU_PERCENT_MAX && *mb <= RESIDENT_MB_MAX), "{costs:?}");
}

/// Returns the CPU time of a process in clock ticks, user and system combined.
fn cpu_ticks(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("it runs");
    // The name, in brackets, may hold spaces; user and system time are the 12th and 13th word after it.
    let (_, words) = stat.rsplit_once(')').expect("a name in brackets");
    words.split_whitespace().skip(11).take(2).map(|word| word.parse::<u64>().expect("ticks")).sum()
}

/// Returns the resident memory of a process in KiB.
fn resident_kib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("its size");
    line.split_whitespace().next().and_then(|word| word.parse().ok()).expect("a number")
}
