//! A cluster that starts from copied data directories deletes none of the original's objects.

use std::process::Command;
use std::time::Duration;

use walrus_testkit::eventually;

use super::support::Tiered;
use crate::support::seaweed::BUCKET;

const DELETE_DELAY_MS: u64 = 500;
const CONFLICT: &str = "a copy of this cluster uses";

#[test]
#[ignore = "long"]
fn a_copy_of_the_cluster_causes_a_conflict_whose_remedy_works() {
    let Some(mut tiered) = Tiered::start(&["--remote-delete-delay-ms", &DELETE_DELAY_MS.to_string()]) else { return };
    let mut written = tiered.create("t", &[]);
    written.write_segments(2, 100);
    tiered.evict("t");
    // The metadata names the nodes' addresses, so the two clusters take turns.
    restart(&mut tiered, "cp -a data other");
    written.write_segments(2, 100);
    tiered.wait_evicted("t");
    let owner = format!("{}/owner", tiered.folder());
    let last_token = || tiered.store.keys(&owner).into_iter().rfind(|key| !key.contains("/passes-"));
    let token = last_token();
    eventually("the original writes a new token", || last_token() > token);

    let swap = "mv data was && mv other data && mv was other";
    stop(&mut tiered, swap);
    let objects = |tiered: &Tiered| {
        let keys = tiered.store.keys(&tiered.folder()).into_iter();
        keys.filter(|key| !key.ends_with("/conflict")).collect::<Vec<_>>()
    };
    let before = objects(&tiered);
    start(&mut tiered);
    (1..=3).for_each(|id| _ = tiered.wait_problem(id, CONFLICT));
    // Each of these would make the copy delete objects that the original needs.
    tiered.cli("topic delete t").expect(0, "");
    tiered.create("new", &[]).write_segments(2, 100);
    // Nothing shows that a sweep has not happened. This leaves time for several.
    std::thread::sleep(Duration::from_millis(6 * DELETE_DELAY_MS));
    assert_eq!(objects(&tiered), before);

    restart(&mut tiered, swap);
    let problem = tiered.wait_problem(1, CONFLICT);
    written.write_segments(1, 100);
    written.verify(&tiered.cluster);

    let (_, token) = problem.rsplit_once(&format!("create the empty object s3://{BUCKET}/")).expect("has a remedy");
    assert!(problem.contains(&format!("delete the objects in s3://{BUCKET}/{owner} ")), "{problem}");
    tiered.store.keys(&owner).iter().for_each(|key| _ = tiered.store.delete(key));
    tiered.store.put(token.trim_end(), &[]);
    tiered.wait_no_problem();
    tiered.wait_evicted("t");
    written.verify(&tiered.cluster);
}

fn restart(tiered: &mut Tiered, script: &str) {
    stop(tiered, script);
    start(tiered);
}

/// Stops the nodes, and runs a shell script beside the directory `data` of each.
fn stop(tiered: &mut Tiered, script: &str) {
    (1..=3).for_each(|id| tiered.cluster.node(id).ask_to_stop());
    for id in 1..=3 {
        let node = tiered.cluster.node_mut(id);
        assert!(node.wait_for_exit().success());
        let dir = node.data_dir().with_file_name("");
        assert!(Command::new("sh").args(["-c", script]).current_dir(dir).status().expect("the shell runs").success());
    }
}

fn start(tiered: &mut Tiered) {
    (1..=3).for_each(|id| tiered.cluster.start_node(id));
    tiered.cluster.wait_healthy();
}
