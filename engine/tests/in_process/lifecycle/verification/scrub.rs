//! Tests the scrubber. Each test runs the rounds of a job of its own, which does not wait for the first pause.

use std::sync::atomic::Ordering;

use walrus_context::jobs::{Job, JobKind, Outcome};
use walrus_lifecycle::scrub::ScrubJob;

use super::*;
use crate::jobs::problems;
use crate::nodes::config_in;

/// Starts a job as a restart would, and runs up to `rounds` rounds. Returns the number of segments that it has visited.
fn scrub(node: &Running, rounds: u64) -> u64 {
    eventually("the node has started", || node.log().is_cleaned());
    node.runtime.block_on(async {
        let mut job = ScrubJob::new(node.log().clone());
        for round in 0..rounds {
            job.hurry();
            if job.round().await.expect("a round leaves its failures to tasks") == Outcome::Done {
                return round;
            }
        }
        rounds
    })
}

#[test]
#[ignore = "slow"]
fn a_pass_repairs_changed_cut_and_deleted_files_that_nobody_reads() {
    let cluster = Cluster::start(config_in, 2, &[1, 2]);
    cluster.damage(1, 3);
    cluster.damage(1, 9);
    cluster.damage(2, 2);
    let (cut, position) = cluster.find(1, 25).expect("is there");
    File::options().write(true).open(cut).and_then(|file| file.set_len(position)).expect("is cut");
    fs::remove_file(cluster.find(1, 40).expect("is there").0).expect("is deleted");

    let node = cluster.node(1);
    assert_eq!(scrub(node, u64::MAX), SEALED);
    eventually("the files are whole", || cluster.lacking(1).is_empty());
    assert!(node.log().scrub_counts().damaged.load(Ordering::Relaxed) > 0);
    scrub(cluster.node(2), u64::MAX);
    eventually("the other node's are too", || cluster.lacking(2).is_empty());
    assert!(cluster.info().lost.is_empty());
    eventually("no problem is left", || problems(node).is_empty());
}

#[test]
#[ignore = "slow"]
fn damage_to_an_only_copy_costs_one_batch_and_is_a_problem() {
    let cluster = Cluster::start(config_in, 1, &[1]);
    cluster.damage(1, 13);
    scrub(cluster.node(1), u64::MAX);
    eventually("the loss is a problem", || !problems(cluster.node(1)).is_empty() && !cluster.info().lost.is_empty());
    let lost: Vec<_> = cluster.info().lost.iter().map(|loss| (loss.from.0, loss.next.0)).collect();
    assert_eq!((lost, cluster.lacking(1)), (vec![(13, 14)], vec![13]));
}

#[test]
#[ignore = "slow"]
fn a_missing_only_copy_is_a_problem_until_it_is_put_back() {
    // A node of the previous release knows no job `scrub`.
    for (levels, job) in [("7-8", JobKind::Scrub), ("7", JobKind::Repair)] {
        let config = |dir: &Path| Config { levels: levels.parse().expect("a range"), ..config_in(dir) };
        let cluster = Cluster::start(config, 1, &[1]);
        let node = cluster.node(1);
        let (path, _) = cluster.find(1, 30).expect("is there");
        let aside = cluster.dir(1).join("aside");
        fs::rename(&path, &aside).expect("is moved");
        assert_eq!(scrub(node, u64::MAX), SEALED, "the pass goes on");
        eventually("it is a problem", || problems(node).iter().any(|text| text.contains(job.action())));

        fs::rename(&aside, &path).expect("is put back");
        eventually("the problem ends", || problems(node).is_empty());
        assert!(cluster.info().lost.is_empty());
    }
}

#[test]
fn a_pass_continues_after_a_restart_and_the_next_one_starts_over() {
    let cluster = Cluster::start(config_in, 1, &[1]);
    let node = cluster.node(1);
    assert_eq!([2, 2, u64::MAX, u64::MAX].map(|rounds| scrub(node, rounds)), [2, 2, SEALED - 4, SEALED]);

    fs::write(cluster.dir(1).join("scrub-position"), "1 \0\0").expect("is written");
    assert_eq!(scrub(node, u64::MAX), SEALED, "a damaged position skips nothing");
}

#[test]
fn a_rate_of_zero_turns_the_scrubber_off() {
    let cluster = Cluster::start(|dir| Config { scrub_bytes_per_second: 0, ..config_in(dir) }, 1, &[1]);
    assert_eq!(scrub(cluster.node(1), u64::MAX), 0);
    assert_eq!(cluster.node(1).log().scrub_counts().bytes.load(Ordering::Relaxed), 0);
}
