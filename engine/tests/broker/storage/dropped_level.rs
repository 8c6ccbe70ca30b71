//! A cluster at a feature level that this release has dropped is refused, with an error that names the remedy.

use std::process::Command;

use walrus_testkit::process::{Broker, binary};
use walrus_testkit::text::RawClient;

#[test]
fn a_cluster_at_level_3_is_refused_until_the_previous_release_has_raised_it() {
    let dir = tempfile::tempdir().expect("a directory");
    drop(Broker::start_in(dir.path(), &["--test-levels", "3"]));
    let start = ["--client-port=0", "--raft-port=0", "--admin-port=0", "--data-dir"];
    for arguments in [&start[..], &["force-new-cluster", "--yes"]] {
        let output = Command::new(binary()).args(arguments).arg(dir.path()).output().expect("walrus runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("at feature level 3"), "{error}");
        assert!(error.contains("run Walrus 0.4.0 on every node"), "{error}");
    }

    let previous = Broker::start_in(dir.path(), &["--test-levels", "3-4"]);
    let reply = RawClient::connect(previous.address).call("CLUSTER upgrade");
    assert_eq!(reply, r#"{"level":4,"previous_level":3}"#);
    drop(previous);
    let broker = Broker::start_in(dir.path(), &[]);
    assert_eq!(RawClient::connect(broker.address).call("REGISTER t"), "OK");
}
