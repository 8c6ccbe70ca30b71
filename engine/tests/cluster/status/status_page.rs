//! The status page, rendered in a real browser, shows the cluster and detects a failed node.

use std::path::Path;
use std::process::Command;

use serde_json::Value;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::{eventually, skipped};

/// The exit code of `page.py` if Chromium is not installed.
const NO_CHROMIUM: i32 = 77;

/// Returns the rendered contents of a node's status page, or `None` if no browser is available.
fn render(cluster: &Cluster, id: u64) -> Option<Value> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/status/page.py");
    let url = format!("http://{}/", cluster.node(id).admin_address());
    let output = Command::new("python3").arg(script).args([&url, "--seconds", "4"]).output();
    let Some(output) = output.ok().filter(|output| output.status.code() != Some(NO_CHROMIUM)) else {
        skipped("Chromium or python3 is not installed");
        return None;
    };
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Some(serde_json::from_slice(&output.stdout).expect("JSON"))
}

#[test]
#[ignore = "long: starts a browser"]
fn the_page_shows_the_cluster() {
    let mut cluster = Cluster::start(3);
    cluster.register("clicks", &[]);
    cluster.client(1).put("clicks", b"x").expect("PUT");
    let Some(seen) = render(&cluster, 2) else { return };
    assert_eq!(
        (&seen["health"], &seen["stale"], &seen["errors"]),
        (&"healthy".into(), &false.into(), &Value::Array(vec![]))
    );
    assert_eq!(seen["overflow"], false, "the page overflows horizontally");
    let rows = seen["nodes"].as_array().expect("rows");
    assert!(rows.len() == 3 && rows.iter().all(|row| row.as_str().is_some_and(|row| row.contains("ready"))), "{seen}");
    assert_eq!(rows.iter().filter(|row| row.as_str().is_some_and(|row| row.contains("Raft leader"))).count(), 1);
    assert!(seen["topics"][0].as_str().is_some_and(|row| row.starts_with("clicks")), "{seen}");
    cluster.node_mut(3).kill();
    eventually("the page shows that a node is gone", || render(&cluster, 2).filter(|seen| seen["health"] != "healthy"));
}
