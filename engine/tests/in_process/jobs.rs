//! Tests what the runner promises for every background job, including those that are yet to be written.

use std::sync::Arc;

use walrus_bucket::Bucket;
use walrus_bucket::memory::MemoryObjects;
use walrus_client::protocol::status::{JobKind, Problem, Severity};
use walrus_common::types::TopicSettings;
use walrus_testkit::process::segment_files;

use crate::nodes::{Running, eventually};

/// Returns the texts of the problems that make the cluster unhealthy.
pub fn problems(node: &Running) -> Vec<String> {
    let mut client = node.client();
    let reply = client.call_raw(b"CLUSTER status").expect("the node answers");
    let json = &reply[reply.iter().position(|byte| *byte == b'{').expect("the reply is JSON")..];
    let mut status: serde_json::Value = serde_json::from_slice(json).expect("the reply is JSON");
    let problems: Vec<Problem> = serde_json::from_value(status["problems"].take()).expect("it lists the problems");
    problems.into_iter().filter(|problem| problem.severity > Severity::Note).map(|problem| problem.text).collect()
}

#[test]
#[ignore = "slow"]
fn each_job_that_keeps_failing_is_a_problem_until_it_succeeds() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Running::start_tiered(dir.path(), Bucket::new("memory:", Arc::new(MemoryObjects::default())));
    let jobs = &node.context().jobs;
    let is_reported = |kind: &JobKind| problems(&node).iter().any(|text| text.contains(kind.action()));
    JobKind::ALL.iter().for_each(|kind| jobs.inject_fault(*kind, true));
    JobKind::ALL.iter().for_each(|kind| eventually(&format!("{kind:?} is reported"), || is_reported(kind)));
    for (index, kind) in JobKind::ALL.iter().enumerate() {
        jobs.inject_fault(*kind, false);
        eventually(&format!("the problem of {kind:?} ends"), || !is_reported(kind));
        assert!(JobKind::ALL[index + 1..].iter().all(is_reported), "the other problems stay");
    }
    assert_eq!(problems(&node), [""; 0]);
}

#[test]
fn the_guide_lists_every_job() {
    let guide = include_str!("../../../docs/health.md");
    JobKind::ALL.iter().for_each(|kind| assert!(guide.contains(&format!("| `{}` |", kind.name())), "{kind:?}"));
}

#[test]
fn a_file_that_cannot_be_deleted_is_tried_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Running::start_tiered(dir.path(), Bucket::new("memory:", Arc::new(MemoryObjects::default())));
    let mut client = node.client();
    client.register("t", TopicSettings::default()).expect("is registered");
    client.put("t", b"a record").expect("is stored");
    let file = segment_files(dir.path()).remove(0);
    std::fs::remove_file(&file).and_then(|()| std::fs::create_dir(&file)).expect("a directory takes its place");
    client.call_raw(b"DELETE t").expect("is deleted");
    eventually("two attempts have failed", || node.context().jobs.errors(JobKind::Removal) >= 2);
    // Hold the job back while the name is free, or it would find nothing to delete.
    let jobs = &node.context().jobs;
    jobs.inject_fault(JobKind::Removal, true);
    let errors = jobs.errors(JobKind::Removal);
    eventually("the running attempt has ended", || jobs.errors(JobKind::Removal) > errors);
    std::fs::remove_dir(&file).and_then(|()| std::fs::write(&file, "")).expect("a file takes its place");
    jobs.inject_fault(JobKind::Removal, false);
    eventually("the file is deleted", || !file.exists());
}
