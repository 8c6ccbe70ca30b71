//! Measures how many writes a cluster acknowledges while other processes take nearly all of the CPU.
//! Options: `NICE=12`, `STARVED_SECONDS=120`.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use walrus_testkit::cluster::Cluster;
use walrus_testkit::timing::{BALANCER, FAILOVER};

use crate::support::long_run::from_env;

const NODES: u64 = 5;
/// Each client writes to a topic of its own. Together they offer 1,000 records per second.
const CLIENTS: u64 = 10;
const INTERVAL: Duration = Duration::from_millis(10);
/// Like a Kafka producer, a client sends what has accumulated while it waited, but at most one second's worth. It does
/// not retry.
const BATCH_MAX: u64 = 100;
const RECORD: [u8; 100] = [b'r'; 100];
const ACKED_PERCENT_MIN: f64 = 95.0;

#[test]
#[ignore = "measurement: run with `make measure NAME=starved`"]
fn a_starved_cluster_acknowledges_nearly_all_writes() {
    let duration = Duration::from_secs(from_env("STARVED_SECONDS").unwrap_or(120));
    let nice: String = from_env("NICE").unwrap_or_else(|| "12".into());
    let cluster = Cluster::start_with(NODES, &[FAILOVER, BALANCER]);
    (0..CLIENTS).for_each(|client| cluster.register(&format!("t{client}"), &[]));
    for id in cluster.ids() {
        // Linux keeps a priority per thread. New threads inherit it.
        let threads = std::fs::read_dir(format!("/proc/{}/task", cluster.node(id).pid())).expect("it runs");
        let threads = threads.map(|thread| thread.expect("an entry").file_name());
        Command::new("renice").args(["-n", nice.as_str(), "-p"]).args(threads).output().expect("renice is installed");
    }
    let term = || cluster.node(1).metrics().and_then(|metrics| metrics["current_term"].as_u64());
    let (first_term, done) = (term(), AtomicBool::new(false));
    let cores = std::thread::available_parallelism().expect("is known").get();
    let results: Vec<_> = std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let cluster = &cluster;
        let clients: Vec<_> =
            (0..CLIENTS).map(|client| scope.spawn(move || offer(cluster, client, duration))).collect();
        let results = clients.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
        done.store(true, Ordering::Relaxed);
        results
    });
    let (acked, gaps): (Vec<u64>, Vec<Duration>) = results.into_iter().map(|result| result.expect("no panic")).unzip();
    let percent = 100.0 * acked.iter().sum::<u64>() as f64 / (CLIENTS * records_in(duration)) as f64;
    let count =
        |text: &str| cluster.ids().iter().map(|id| cluster.node(*id).log().matches(text).count()).sum::<usize>();
    let (backoffs, stalls) = (count("extending the timeouts"), count("the disk is stalled"));
    println!("{NODES} nodes at nice {nice}, {cores} busy loop(s), {duration:?}: {percent:.1} % acknowledged");
    println!("longest gap {:.1?}, Raft term {first_term:?} to {:?}", gaps.iter().max().expect("some"), term());
    println!("{backoffs} backoffs, {stalls} reports of a stalled disk");
    assert!(percent >= ACKED_PERCENT_MIN && stalls == 0);
}

fn records_in(time: Duration) -> u64 {
    (time.as_millis() / INTERVAL.as_millis()) as u64
}

/// Offers records at a fixed rate. Returns how many were acknowledged in time, and the longest wait between two
/// acknowledgements.
fn offer(cluster: &Cluster, number: u64, duration: Duration) -> (u64, Duration) {
    let (topic, mut client) = (format!("t{number}"), cluster.client(number % NODES + 1));
    let (start, mut sent, mut acked) = (Instant::now(), 0, 0);
    let (mut acked_at, mut gap) = (start, Duration::ZERO);
    while start.elapsed() < duration {
        let count = (records_in(start.elapsed()) - sent).min(BATCH_MAX);
        if count == 0 {
            std::thread::sleep(INTERVAL);
            continue;
        }
        sent += count;
        if client.append(&topic, (0..count).map(|_| &RECORD[..])).is_ok() {
            acked += count;
            gap = gap.max(std::mem::replace(&mut acked_at, Instant::now()).elapsed());
        }
    }
    (acked, gap.max(acked_at.elapsed()))
}
