//! The topic settings of tiered storage, and their defaults for the cluster.

use kafka_protocol::messages::FindCoordinatorRequest;
use serde_json::json;
use walrus_testkit::eventually;

use super::{EARLIEST, LATEST_TIERED, Tiered};
use crate::read_committed::cli::{self, run};

impl Tiered {
    /// Asserts that the changes are rejected with a message that names `setting` first, and contains `remedy`.
    #[track_caller]
    fn assert_rejected(&self, changes: &str, setting: &str, remedy: &str) {
        let message = self.alter("t", changes).expect_err(changes);
        assert!(message.starts_with(&format!("{setting}: ")) && message.contains(remedy), "{changes}: {message}");
    }
}

#[test]
fn tiering_needs_a_bucket() {
    let enable = "remote.storage.enable";
    let without_bucket = Tiered::start_with(|config| config.remote_storage = None);
    without_bucket.assert_rejected("remote.storage.enable=true", enable, "--remote-storage");
    assert!(without_bucket.alter("", "remote.storage.enable=true").is_err());
}

#[test]
fn settings_that_tiering_could_not_follow_are_rejected_only_with_it() {
    let tiered = Tiered::start();
    let (ms, bytes) = ("local.retention.ms", "local.retention.bytes");
    for (changes, setting, remedy) in [
        ("retention.ms=5000 local.retention.ms=5001", ms, "exceed retention.ms"),
        ("retention.ms=5000 local.retention.ms=-1", ms, "exceed retention.ms"),
        ("retention.bytes=5000 local.retention.bytes=5001", bytes, "exceed retention.bytes"),
        ("cleanup.policy=compact,delete local.retention.ms=5", ms, "compact"),
        ("remote.log.copy.disable=true local.retention.bytes=5", bytes, "remote.log.copy.disable"),
        ("remote.copy.lag.ms=1", "remote.copy.lag.ms", "set it to 0"),
        ("remote.copy.lag.bytes=0", "remote.copy.lag.bytes", "set it to -1"),
    ] {
        tiered.assert_rejected(&format!("remote.storage.enable=true {changes}"), setting, remedy);
        tiered.set(changes);
        tiered.assert_rejected("remote.storage.enable=true", setting, remedy);
        let names: Vec<&str> = changes.split(' ').filter_map(|change| change.split('=').next()).collect();
        tiered.set(&names.join(" "));
    }
    tiered.set("remote.storage.enable=true local.retention.ms=-1 remote.copy.lag.ms=0 cleanup.policy=compact");
    tiered.set("cleanup.policy retention.ms=5000 local.retention.ms=5000 remote.log.copy.disable=true");
    tiered.assert_rejected("retention.ms=4999", ms, "exceed retention.ms");
}

#[test]
fn turning_tiering_off_needs_consent_and_deletes_the_evicted_records() {
    let tiered = Tiered::evicted();
    for change in ["remote.storage.enable=false", "remote.storage.enable"] {
        tiered.assert_rejected(change, "remote.storage.enable", "remote.log.delete.on.disable=true");
    }
    tiered.assert_rejected("cleanup.policy=compact local.retention.ms", "cleanup.policy", "only in the bucket");
    tiered.set("remote.log.copy.disable=true local.retention.ms remote.log.delete.on.disable=true");
    tiered.assert_readable(0..35);
    tiered.set("remote.storage.enable");
    assert_eq!([EARLIEST, LATEST_TIERED].map(|timestamp| tiered.list_offset(timestamp)), [30, -1]);
    tiered.set("cleanup.policy=compact");
}

#[test]
fn a_default_tiers_all_but_the_internal_topics_and_its_removal_deletes_nothing() {
    let flags = ["remote.storage.enable=true", "local.retention.ms=100"];
    let mut tiered = Tiered::start_with(|config| {
        config.topic_defaults = flags.map(|flag| flag.parse().expect("a default")).into();
    });
    tiered.produce(0..35);
    tiered.await_eviction(30);
    tiered.assert_rejected("remote.storage.enable=false", "remote.storage.enable", "remote.log.delete.on.disable");
    for only_per_topic in ["remote.log.delete.on.disable=true", "remote.log.copy.disable=true", "=true"] {
        assert!(tiered.alter("", only_per_topic).is_err(), "{only_per_topic}");
    }

    let broker = &tiered.broker;
    let internal = "topic create __consumer_offsets --config remote.storage.enable=true";
    let rejected = cli::command(broker, internal).output().expect("walrus-cli runs");
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("cannot be tiered"), "{rejected:?}");
    eventually("there is a coordinator", || tiered.kafka().call(&FindCoordinatorRequest::default(), 2).error_code == 0);
    run(broker, "topic create opted-out --config remote.storage.enable=false");
    run(broker, "topic create compacted --config cleanup.policy=compact");
    let tiering = |topic: &str| cli::json(broker, &format!("topic describe {topic}"))["tiering"].take();
    assert!(tiering("__consumer_offsets").is_null() && tiering("opted-out").is_null());
    let keeps_all = json!({ "offloads": true, "local_retention_ms": null, "local_retention_bytes": null });
    assert_eq!(tiering("compacted"), keeps_all);

    // With this consent, removing the topic's own `remote.storage.enable` would delete the records.
    tiered.set("remote.log.delete.on.disable=true");
    tiered.broker.config.topic_defaults.clear();
    tiered.broker.restart();
    eventually("the defaults are removed", || tiered.state()["settings"]["inherited"].is_null());
    tiered.set("max.message.bytes=100000");
    tiered.assert_readable(0..35);
    tiered.set("remote.storage.enable=false");
    assert_eq!(tiered.list_offset(EARLIEST), 30);
}

#[test]
fn a_conflict_that_a_default_has_caused_does_not_block_other_changes() {
    let tiered = Tiered::start();
    tiered.set("remote.storage.enable=true local.retention.ms=9000");
    assert_eq!(tiered.alter("", "log.retention.ms=5000"), Ok(()));
    tiered.set("max.message.bytes=100000");
    tiered.assert_rejected("retention.ms=6000", "local.retention.ms", "exceed retention.ms");
}

#[test]
fn the_cli_sets_and_shows_the_settings() {
    let tiered = Tiered::start();
    let broker = &tiered.broker;
    run(broker, "topic create u --retention 30d -c remote.storage.enable=true -c local.retention.ms=1d");
    run(broker, "topic alter u -c local.retention.bytes=1GiB");
    let shown = run(broker, "topic describe u").0;
    assert!(shown.contains("on; the disks keep 1d or 1") && shown.contains("86400000 (1d)"), "{shown}");
    run(broker, "topic alter u -c remote.log.copy.disable=true -c local.retention.ms=-2 --reset local.retention.bytes");
    assert!(run(broker, "topic describe u").0.contains("paused"));
}
