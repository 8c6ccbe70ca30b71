//! Measures what many segments cost: CPU per rollover as the chains grow, then idle CPU, memory and restart time.
//! Options: `SEGMENTS=100000`, `TOPICS=1`.

use std::time::{Duration, Instant};

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::{BALANCER, FAILOVER};

use crate::support::long_run::from_env;
use crate::support::usage::{cpu_time, resident_mb};

/// The CPU per rollover is reported for this many equal parts of the segments.
const STEPS: u64 = 10;
const IDLE: Duration = Duration::from_secs(20);
/// The last step may cost this many times as much as the first.
const GROWTH_MAX: f64 = 1.5;
/// Percent of one core.
const CPU_PERCENT_MAX: f64 = 2.0;
const RESIDENT_MB_MAX: f64 = 400.0;
const RESTART_MAX: Duration = Duration::from_secs(10);

#[test]
#[ignore = "measurement: run with `make measure NAME=many_segments`"]
fn many_segments_cost_little_and_do_not_slow_a_rollover() {
    let (segments, topics): (u64, u64) = (from_env("SEGMENTS").unwrap_or(100_000), from_env("TOPICS").unwrap_or(1));
    let mut cluster = Cluster::start_with(3, &[FAILOVER, BALANCER]);
    // The limits are never reached, but make retention inspect the partition.
    let settings = ["segment_entries=1", "retention_bytes=1000000000000", "retention_ms=604800000"];
    (0..topics).for_each(|topic| cluster.register(&format!("t{topic}"), &settings));
    let per_topic = segments / STEPS / topics;
    let mut costs = Vec::new();
    for step in 1..=STEPS {
        let before = cpu_times(&cluster);
        add_segments(&cluster, topics, per_topic);
        let cost = cpu_since(&cluster, &before).iter().sum::<Duration>() / (3 * per_topic * topics) as u32;
        println!("{:7} segments: {cost:.2?} of CPU per rollover and node", step * per_topic * topics);
        costs.push(cost);
    }
    let mut is_within = costs[costs.len() - 1] <= costs[0].mul_f64(GROWTH_MAX);

    cluster.ids().into_iter().for_each(|id| cluster.node(id).wait_ready());
    // Let the background work caused by the writes finish.
    std::thread::sleep(IDLE / 2);
    let before = cpu_times(&cluster);
    for _ in 0..IDLE.as_secs() {
        std::thread::sleep(Duration::from_secs(1));
        // A readiness probe is part of being idle.
        cluster.node(1).wait_ready();
    }
    for (id, used) in cluster.ids().into_iter().zip(cpu_since(&cluster, &before)) {
        let (percent, mb) = (100.0 * used.div_duration_f64(IDLE), resident_mb(cluster.node(id).pid()));
        println!("node {id}, idle: {percent:.2} % of a core, {mb:.0} MB resident");
        is_within &= percent <= CPU_PERCENT_MAX && mb <= RESIDENT_MB_MAX;
    }

    for (id, how) in [(2, "SIGTERM"), (3, "SIGKILL")] {
        if how == "SIGTERM" {
            cluster.node_mut(id).stop();
        } else {
            cluster.node_mut(id).kill();
        }
        let began = Instant::now();
        cluster.start_node(id);
        cluster.node(id).wait_ready();
        let (took, pid) = (began.elapsed(), cluster.node(id).pid());
        let (cpu, mb) = (cpu_time(pid), resident_mb(pid));
        println!("node {id}, after {how}: ready in {took:.1?}, with {cpu:.1?} of CPU and {mb:.0} MB resident");
        is_within &= took <= RESTART_MAX && mb <= RESIDENT_MB_MAX;
    }
    println!("limits: {GROWTH_MAX} times the first step, {CPU_PERCENT_MAX} %, {RESIDENT_MB_MAX} MB, {RESTART_MAX:?}");
    assert!(is_within);
}

/// Fills `count` segments of each topic, with one writer per topic.
fn add_segments(cluster: &Cluster, topics: u64, count: u64) {
    std::thread::scope(|scope| {
        for topic in 0..topics {
            let (name, mut client) = (format!("t{topic}"), cluster.client(topic % 3 + 1));
            scope.spawn(move || (0..count).for_each(|_| eventually("PUT", || client.put(&name, b"a record").ok())));
        }
    });
}

fn cpu_times(cluster: &Cluster) -> Vec<Duration> {
    cluster.ids().into_iter().map(|id| cpu_time(cluster.node(id).pid())).collect()
}

fn cpu_since(cluster: &Cluster, before: &[Duration]) -> Vec<Duration> {
    cpu_times(cluster).into_iter().zip(before).map(|(now, before)| now.saturating_sub(*before)).collect()
}
