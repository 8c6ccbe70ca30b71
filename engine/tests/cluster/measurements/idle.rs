//! Measures the CPU and memory use of nodes with a thousand idle topics.

use std::time::Duration;

use walrus_testkit::cluster::Cluster;

use crate::support::usage::{cpu_time, resident_mb};

const TOPICS: u64 = 1_000;
/// Long enough that one 10 ms clock tick is only 0.05%.
const MEASURED: Duration = Duration::from_secs(20);
/// Percent of one core.
const CPU_PERCENT_MAX: f64 = 2.0;
const RESIDENT_MB_MAX: f64 = 150.0;

#[test]
#[ignore = "measurement: run with `make measure NAME=idle`"]
fn a_thousand_idle_topics_cost_next_to_nothing() {
    let cluster = Cluster::start(3);
    for number in 0..TOPICS {
        let topic = format!("t{number}");
        cluster.register(&topic, &[]);
        cluster.client(number % 3 + 1).put(&topic, b"one record").expect("PUT");
    }
    // Let the background work caused by the writes finish: commits, file creation and writeback.
    std::thread::sleep(Duration::from_secs(10));
    let before: Vec<_> = cluster.ids().into_iter().map(|id| cpu_time(cluster.node(id).pid())).collect();
    std::thread::sleep(MEASURED);
    let mut costs = Vec::new();
    for (id, before) in cluster.ids().into_iter().zip(before) {
        let pid = cluster.node(id).pid();
        let percent = cpu_time(pid).saturating_sub(before).div_duration_f64(MEASURED) * 100.0;
        let resident_mb = resident_mb(pid);
        println!("node {id}, {TOPICS} idle topics: {percent:.2} % of a core, {resident_mb:.0} MB resident");
        costs.push((percent, resident_mb));
    }
    println!("limits: {CPU_PERCENT_MAX} % of a core, {RESIDENT_MB_MAX} MB");
    assert!(costs.iter().all(|(percent, mb)| *percent <= CPU_PERCENT_MAX && *mb <= RESIDENT_MB_MAX), "{costs:?}");
}
