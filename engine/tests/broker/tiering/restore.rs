//! `walrus-cli` reads and restores a topic from the bucket of a cluster that has stopped.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde_json::{Value, json};
use walrus_testkit::eventually;

use super::Tiered;
use crate::kafka::client::Client;
use crate::kafka::holes::{READ_COMMITTED, Seen, read_to_end};
use crate::read_committed::cli::{command, json, run};
use crate::support::TestBroker;

/// Stops the broker, and returns the flag that names its bucket.
fn stop(tiered: &mut Tiered) -> String {
    tiered.broker.stop();
    format!("--remote file://{}", tiered.bucket.path().display())
}

#[test]
fn a_broker_without_a_bucket_gets_the_offloaded_records_once() {
    let mut tiered = Tiered::start();
    tiered.set("remote.storage.enable=true local.retention.ms=100 retention.ms=9000000000000");
    tiered.produce(0..35);
    tiered.await_eviction(30);
    let remote = stop(&mut tiered);
    let target = TestBroker::start();
    let lines: String = (0..30).map(|offset| format!("{offset}\n")).collect();
    assert_eq!(run(&target, &format!("consume t {remote}")).0, lines);
    assert_eq!(json(&target, &format!("topic restore t {remote} --check"))["records"], 30);

    let restore = format!("topic restore t {remote} --skip-offsets 100");
    assert_eq!(json(&target, &restore)["records"], 30);
    assert_eq!(json(&target, &restore)["records"], 0);
    assert_eq!(run(&target, "consume t").0, lines);
    let state = target.client().json("STATE t");
    assert_eq!(state["next_offset"], 130);
    assert_eq!(state["settings"]["retention_ms"], 9_000_000_000_000_u64);
    assert_eq!(
        read_to_end(&mut Client::connect(&target), 29, READ_COMMITTED, 1),
        [Seen::Record(29), Seen::Marker(129)]
    );
}

/// Returns when each file and folder below `root` was last modified. That of a folder also reveals a temporary file.
fn modification_times(root: &Path) -> BTreeMap<PathBuf, SystemTime> {
    let mut times = BTreeMap::new();
    let mut paths = vec![root.to_owned()];
    while let Some(path) = paths.pop() {
        paths.extend(path.read_dir().into_iter().flatten().map(|entry| entry.expect("an entry").path()));
        let modified = path.metadata().and_then(|metadata| metadata.modified()).expect("it exists");
        times.insert(path, modified);
    }
    times
}

#[test]
fn the_cli_never_writes_to_the_bucket_even_if_it_finds_damage() {
    let mut tiered = Tiered::evicted();
    let remote = stop(&mut tiered);
    let target = TestBroker::start();
    for (lost, code) in [("nothing", 0), (".manifest", 6), ("2.seg", 6)] {
        let paths = modification_times(tiered.bucket.path()).into_keys();
        for path in paths.filter(|path| path.to_string_lossy().ends_with(lost)) {
            std::fs::remove_file(path).expect("exists");
        }
        let before = modification_times(tiered.bucket.path());
        for line in ["consume t".to_owned(), format!("topic restore t --as without-{lost}")] {
            assert_eq!(attempt(&target, &format!("{line} {remote} --accept-loss")).0, Some(code), "{line}");
        }
        attempt(&target, &format!("topic restore --check {remote}"));
        assert_eq!(modification_times(tiered.bucket.path()), before, "{lost}");
    }
}

#[test]
fn a_restore_lacks_what_was_never_offloaded_and_names_such_a_partition() {
    let mut tiered = Tiered::evicted();
    run(&tiered.broker, "topic create unsealed --config remote.storage.enable=true");
    run(&tiered.broker, "produce unsealed x");
    run(&tiered.broker, "topic create pair --partitions 2 -c remote.storage.enable=true -c local.retention.ms=100");
    run(&tiered.broker, "produce pair --partition 1 x");
    eventually("the record is evicted", || json(&tiered.broker, "state pair/1")["remote"]["first_local_offset"] == 1);
    let remote = stop(&mut tiered);
    let target = TestBroker::start();
    let (_, messages) = run(&target, &format!("topic restore {remote}"));
    assert!(messages.contains("no records of these partitions of `pair`: 0\n"), "{messages}");
    assert_eq!(["0", "1"].map(|index| run(&target, &format!("consume pair --partition {index}")).0), ["", "x\n"]);
    assert!(target.client().call("STATE unsealed").starts_with("ERR "));
}

#[test]
fn a_restore_that_exceeds_the_retention_needs_a_choice() {
    let mut tiered = Tiered::start();
    // One batch exceeds this limit. It ends its segment, and retention keeps it because nothing else would be left.
    tiered.set("remote.storage.enable=true local.retention.ms=100 retention.bytes=100");
    tiered.produce(0..1);
    tiered.await_eviction(1);
    let restore = format!("topic restore t {}", stop(&mut tiered));
    let target = TestBroker::start();
    let refused = command(&target, &restore).output().expect("walrus-cli runs");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("has retention.bytes=100"), "{refused:?}");
    assert_eq!(json(&target, &format!("{restore} --retention unlimited"))["records"], 1);
    assert!(target.client().json("STATE t")["settings"]["retention_bytes"].is_null());
}

/// Runs a command with `--json`. Returns its exit code, its output and its messages.
fn attempt(broker: &TestBroker, line: &str) -> (Option<i32>, Value, String) {
    let output = command(broker, &format!("{line} --json")).output().expect("walrus-cli runs");
    let printed = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.code(), printed, String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn a_missing_object_is_named_and_costs_only_itself_once_its_loss_is_accepted() {
    let mut tiered = Tiered::evicted();
    let partition = tiered.folder().read_dir().expect("lists").flatten().find(|it| it.file_name().len() == 16);
    let objects = partition.expect("the partition has a folder").path().read_dir().expect("lists").flatten();
    objects
        .filter(|it| it.path().to_string_lossy().ends_with("2.seg"))
        .for_each(|it| std::fs::remove_file(it.path()).expect("exists"));
    let remote = stop(&mut tiered);
    let target = TestBroker::start();
    let restore = |flag| attempt(&target, &format!("topic restore {remote} {flag}"));
    let (code, _, messages) = restore("--skip-offsets 0");
    assert!(code == Some(1) && messages.contains("offsets 10 to 19 of t/0"), "{messages}");
    for (flag, expected) in [("--check", 1), ("--accept-loss", 6)] {
        let (code, printed, _) = restore(flag);
        let row = &printed["partitions"][0];
        let found = json!([code, printed["records"], printed["complete"], row["last_offset"], row["lost"][0]["from"]]);
        assert_eq!(found, json!([expected, 20, false, 29, 10]));
    }
    assert_eq!(run(&target, "consume t").0.lines().count(), 20);
    assert_eq!(attempt(&target, &format!("consume t {remote} --accept-loss")).0, Some(6));

    tiered.broker.restart();
    let repair = |words: &str| attempt(&tiered.broker, &format!("topic repair {words}"));
    let (code, printed, _) =
        eventually("the bucket is usable", || Some(repair("t")).filter(|(_, it, _)| !it.is_null()));
    assert_eq!((code, &printed["damaged"][0]["state"]), (Some(1), &json!("damaged")));
    assert_eq!(["t/0 --offset 5", "t/1"].map(|words| repair(words).0), [Some(0), Some(1)]);
    let (code, printed, _) = repair("t --offset 15 --accept-loss");
    let found = json!([code, printed["objects"], printed["damaged"][0]["lost"]]);
    assert_eq!(found, json!([0, 1, [{ "from": 10, "next": 20, "exact": true }]]));
    tiered.assert_readable(20..35);
    eventually("the bucket states the gap", || restore("--check").0 == Some(0));

    // The console counts the gap, which needs no second consent.
    let page = crate::admin::get(tiered.broker.admin_address().expect("has an admin port"), "/status.json").2;
    let page: Value = serde_json::from_str(&page).expect("is JSON");
    let totals =
        ["data_loss_events", "under_replicated_partitions", "under_replicated_segments"].map(|name| &page[name]);
    assert_eq!((json!(totals), page["remote_bytes_total"].as_u64() > Some(0)), (json!([1, 0, 0]), true));
    assert_eq!(json(&tiered.broker, "cluster accept-loss")["accepted"], json!([]));
    eventually("the cluster is healthy", || attempt(&tiered.broker, "cluster status").0 == Some(0));
}
