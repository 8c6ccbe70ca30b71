//! Tests the reading of workload files, and the errors that they get.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::results::case::Keys;
use crate::results::{RowKey, labels};

fn load_as(file: &str, text: &str, arguments: &[&str]) -> Result<Workload, String> {
    let of_user = arguments.iter().map(|argument| Entry::of_argument(argument)).collect::<Result<_, _>>()?;
    parse(file, file, text, None, &Changes { of_user, ..Changes::default() })
}

fn cases(text: &str, arguments: &[&str]) -> Vec<Case> {
    load_as("mine.toml", text, arguments).unwrap().cases.into_iter().map(|defined| defined.case).collect()
}

fn names(text: &str, arguments: &[&str]) -> Vec<String> {
    cases(text, arguments).into_iter().map(|case| labels::case_name(&RowKey { case, ..RowKey::default() })).collect()
}

#[test]
fn every_built_in_workload_is_an_ordinary_file_and_its_resolved_form_has_the_same_cases() {
    for (name, text) in BUILT_IN {
        let built_in = load(name, &Changes::default()).unwrap().cases;
        let expected: Vec<Case> = built_in.iter().map(|defined| defined.case.clone()).collect();
        assert_eq!(cases(text, &[]), expected);

        let resolved: String = built_in.iter().map(|defined| defined.to_toml(6)).collect();
        assert_eq!(cases(&resolved, &[]), expected);
    }
    assert!(load("wirtes", &Changes::default()).unwrap_err().contains("writes-burst"));
}

#[test]
fn a_key_changes_no_other_and_only_the_default_kind_follows_the_rate() {
    let mine = Case { title: "mine".into(), ..Case::default() };
    assert_eq!(cases("partitions = 16", &[]), [Case { partitions: 16, ..mine.clone() }]);
    assert_eq!(cases("rate_per_s = '5k'", &[]), [Case { kind: Kind::Tail, rate_per_s: Some(5000), ..mine }]);
}

#[test]
fn lists_make_a_case_for_each_combination_which_is_named_by_what_differs() {
    let text = "title = 'Orders'\nproducers = 4\ntopics = [1, 16]\ncodec = ['none', 'lz4']";
    let expected = ["no codec, 1 topic", "lz4, 1 topic", "no codec, 16 topics", "lz4, 16 topics"];
    assert_eq!(names(text, &[]), expected.map(|name| format!("Orders, {name}")));

    let text = "groups = 1\n[[case]]\n[[case]]\nconsumer.fetch.min.bytes = 4096";
    assert_eq!(names(text, &[]), ["mine, default consumer.fetch.min.bytes", "mine, consumer.fetch.min.bytes 4,096"]);
}

#[test]
fn the_command_line_overrides_any_key_and_shows_in_the_name() {
    assert_eq!(
        names("record_bytes = 100", &["record_bytes=1KiB,2KiB"]),
        ["mine, 1 KiB records", "mine, 2 KiB records"]
    );
    assert_eq!(names("topics = [1, 2]", &["topics=3"]), ["mine, 3 topics"]);

    let mixed = "[[case]]\nkind = 'timed'\n[[case]]\nrate_per_s = 1";
    let rates: Vec<_> = cases(mixed, &["rate_per_s=9"]).iter().map(|case| case.rate_per_s).collect();
    assert_eq!(rates, [None, Some(9)]);
    let error = load_as("mine.toml", "kind = 'timed'", &["rate_per_s=9"]).unwrap_err();
    assert!(error.starts_with("SET=rate_per_s=9, mine.toml:1: "), "{error}");
}

#[test]
fn a_mistake_is_refused_with_its_line_and_a_remedy() {
    for (second_line, problem) in [
        ("partition = 4", "unknown key `partition`; did you mean partitions?"),
        ("codec = 'zip'", "expected one of `gzip`"),
        ("codec = lz4", "needs quotes"),
        ("record_bytes = '1 KiBB'", "expected a size"),
        ("record_bytes = 8", "from 16"),
        ("linger_ms = 0.5", "expected a whole number"),
        ("rate_per_s = 0", "at least 1"),
        ("kind = 'tail'", "needs `rate_per_s`"),
        ("workers = 4", "remove it"),
        ("partitions = []", "empty list"),
        ("topics = 0", "at least 1"),
        ("replicas = 3", "raise `nodes`"),
        ("members = 2", "needs `groups`"),
        ("commit_each_poll = true", "needs `groups`"),
        ("search_rate = true", "to start from"),
        ("lag_bytes = '1 GB'", "change the kind"),
        ("sticky_bytes = 100\nkeys = 5", "remove `sticky_bytes`"),
        ("key_skew = 1", "a number of `keys`"),
        ("producer.linger.ms = 5", "use linger_ms"),
        ("producer.acks = 0", "acknowledged"),
        ("consumer.auto.offset.reset = 'latest'", "set by the harness"),
        ("walrus.data-dir = 'here'", "set by the harness"),
        ("producer.fetch.min.bytes = 1", "other kind of client"),
        ("producer.sasl.password = 'secret'", "@client.properties"),
        ("producers = 3", "duplicate key"),
        ("case = []", "[[case]]"),
        ("rows = ['kafka/tunde']", "tunde"),
        ("rounds = [1, 2]", "one whole number"),
        ("[case]", "[[case]]"),
    ] {
        let error = load_as("mine.toml", &format!("producers = 2\n{second_line}"), &[]).unwrap_err();
        assert!(error.contains("mine.toml:2: ") && error.contains(problem), "{error}");
    }
}

#[test]
fn events_and_hardware_that_cannot_work_are_refused() {
    for (line, problem) in [
        ("events = '1 s: reboot leader'", "The actions are"),
        ("events = '1 s: kill node 4'", "no such node"),
        ("events = '1 s: kill node 1; 2 s: freeze node 2; 3 s: resume'", "another node is down"),
        ("events = '1 s: freeze leader'", "add a resume"),
        ("events = '1 s: resume'", "no node is frozen"),
        ("events = '10 s: kill leader'", "a second after the last one"),
        ("events = '1 s: slow disk 1 to 1 MB/s'", "needs `disk_bytes_per_s`"),
        ("kind = 'failover'", "needs `events`"),
        ("disk_bytes = '1 GB'", "needs `disk_bytes_per_s`"),
        ("disk_bytes_per_s = 20", "at least 100,000"),
        ("read_back = true", "`link_bytes_per_s`"),
        ("round_trip_ms = 2", "needs `zones`"),
        ("zones = 4", "raise `nodes`"),
        ("leader_zone = 'c'\nzones = 2", "raise `zones`"),
        ("round_trips = 'a-d: 1 ms'\nzones = 3", "raise `zones`"),
        ("events = '1 s: cut zone c'", "no such zone"),
        ("events = '1 s: cut zone c'\nzones = 3", "restore zone c"),
        ("events = '1 s: cut zone a; 2 s: restore zone a'\nzones = 3", "the clients are there"),
        ("events = '1 s: restore zone c'\nzones = 3", "not cut off"),
        ("dedicated_controller = true", "more `nodes` than `replicas`"),
    ] {
        let text = format!("{line}\nnodes = 3\nreplicas = 3\nrate_per_s = 10\nround_s = 10");
        let error = load_as("mine.toml", &text, &[]).unwrap_err();
        assert!(error.starts_with("mine.toml:1") && error.contains(problem), "{error}");
    }
}

#[test]
fn the_example_of_own_disks_and_links_measures_their_capacity() {
    let reference = include_str!("../../../../docs/benchmark-reference.md");
    let example = reference.split("```").find_map(|block| block.strip_prefix("toml")).unwrap();
    assert_eq!(cases(example, &[])[0].kind, Kind::Capacity);
}

const ALL_KEYS: &str = "\
name: Two topics # A comment.
topics: 2
partitionsPerTopic: 4
producersPerTopic: 3
subscriptionsPerTopic: 2
consumerPerSubscription: 9
messageSize: 1024
producerRate: 5000
useRandomizedPayloads: true
randomBytesRatio: 0.25
randomizedPayloadPoolSize: 1000
payloadFile: \"payload/one.data\"
keyDistributor: KEY_ROUND_ROBIN
consumerBacklogSizeGB: 10
backlogDrainRatio: 0.5
testDurationMinutes: 5 # Another.
warmupDurationMinutes: 1
sampleRateMillis: 2000
logIntervalMillis: 5000
randomTopicNames: false
";

#[test]
fn every_key_of_open_messaging_is_translated_or_named_among_the_differences() {
    let workload = load_as("theirs.yaml", ALL_KEYS, &[]).unwrap();
    let case = &workload.cases[0].case;
    assert_eq!((case.title.as_str(), case.kind, case.rate_per_s), ("Two topics", Kind::CatchUp, Some(5000)));
    assert_eq!((case.lag_bytes, case.sticky_bytes), (Some((5 << 20) * 1040), None));
    assert_eq!([case.topics, case.partitions, case.producers, case.groups, case.members], [2, 4, 6, 2, 8]);
    assert_eq!((case.record_bytes_max, case.compressible_pct, case.keys), (1040, 75, Some(Keys::Count(10_000))));

    for line in ALL_KEYS.lines() {
        let without = load_as("theirs.yaml", &ALL_KEYS.replace(line, ""), &[]);
        assert!(without.map_or(true, |without| without.translation != workload.translation), "{line} has no effect");
    }
}

const PLAIN: &str = "messageSize: 512\nsubscriptionsPerTopic: 1\nconsumerPerSubscription: 1\nproducerRate: 2000\n";

fn translated(text: &str) -> Case {
    load_as("theirs.yaml", text, &[]).unwrap().cases.remove(0).case
}

#[test]
fn the_rate_the_consumers_and_the_backlog_of_open_messaging_decide_the_kind() {
    for (from, to, expected) in [
        ("2000", "2000", (Kind::Tail, Some(2000), false, 1)),
        ("2000", "0", (Kind::Tail, Some(10_000), true, 1)),
        ("2000", "10000000", (Kind::Timed, None, false, 1)),
        ("PerTopic: 1", "PerTopic: 0", (Kind::Ack, Some(2000), false, 0)),
        ("Subscription: 1", "Subscription: 0", (Kind::Ack, Some(2000), false, 0)),
    ] {
        let case = translated(&PLAIN.replace(from, to));
        assert_eq!((case.kind, case.rate_per_s, case.search_rate, case.consumers()), expected, "{to}");
        assert_eq!(case.sticky_records(), Some(256));
    }
    for gib in [3, 300] {
        assert_eq!(translated(&format!("{PLAIN}consumerBacklogSizeGB: {gib}")).lag_bytes, Some(gib << 30));
    }
}

const DRIVER: &str = "\
driverClass: io.openmessaging.benchmark.driver.kafka.KafkaBenchmarkDriver
replicationFactor: 3
reset: true
topicConfig: |
  flush.messages=1
  retention.ms=600000
commonConfig: |
  linger.ms=7
  sasl.jaas.config=Login \\
    secret
producerConfig: |
  # A comment.
  batch.size = 65536
  compression.type=lz4
  acks=all
consumerConfig: |
  enable.auto.commit=false
  fetch.max.wait.ms=20
";

fn with_driver(driver: &str) -> Result<Workload, String> {
    parse("theirs", "theirs.yaml", PLAIN, Some(("driver.yaml", driver)), &Changes::default())
}

#[test]
fn a_driver_file_gives_the_replicas_and_the_settings_and_the_others_are_named_without_values() {
    let Workload { cases, translation, .. } = with_driver(DRIVER).unwrap();
    let case = &cases[0].case;
    assert_eq!((case.nodes, case.replicas, case.durability), (3, 3, walrus_drivers::Durability::Synced));
    assert_eq!([case.linger_ms, case.batch_bytes, case.sticky_bytes], [Some(7), Some(65_536), Some(65_536)]);
    assert!(case.commit_each_poll && case.codec.is_some() && case.idempotent == Some(true) && !case.system_producer);
    assert_eq!(case.settings, r#"{"consumer.fetch.wait.max.ms":20}"#);

    let shown = translation.unwrap();
    assert!(["reset", "retention.ms", "sasl.jaas.config"].iter().all(|name| shown.contains(name)), "{shown}");
    assert!(!shown.contains("secret"), "{shown}");

    let other = with_driver(&DRIVER.replace("=all", "=1").replace("commit=false", "commit=True")).unwrap();
    assert!(!other.cases[0].case.commit_each_poll && other.cases[0].case.idempotent == Some(false));
}

#[test]
fn a_driver_file_that_cannot_be_followed_or_has_no_workload_is_refused() {
    for (driver, problem) in [
        ("driverClass: a.PulsarBenchmarkDriver\nclient:\n  ioThreads: 8", "PulsarBenchmarkDriver is not supported"),
        (&DRIVER.replace("=all", "=0"), "only acknowledged records count"),
        (&DRIVER.replace("acks=all", "partitioner.class=Mine"), "`partitioner.class` is not supported"),
        (&DRIVER.replace("messages=1", "messages=9"), "supported only as 1"),
    ] {
        let error = with_driver(driver).unwrap_err();
        assert!(error.starts_with("driver.yaml:") && error.contains(problem), "{error}");
    }

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("driver.yaml").display().to_string();
    std::fs::write(&path, DRIVER).unwrap();
    for sources in [vec![path.clone()], vec!["typical".to_owned(), path]] {
        assert!(split_off_drivers(&sources).unwrap_err().contains("describes no load"));
    }
}

#[test]
fn a_mistake_in_an_open_messaging_file_is_refused_with_its_line() {
    for (second_line, problem) in [
        ("consumersPerSubscription: 1", "`consumersPerSubscription` is no key"),
        ("topics: many", "expected a whole number"),
        ("topics: [1, 2]", "a single value"),
        ("topics: 0", "at least 1"),
        ("messageSize: 200", "appears twice"),
        ("keyDistributor: HASH", "expected NO_KEY"),
        ("consumerBacklogSizeGB: 1", "needs subscriptions"),
        (
            "consumerBacklogSizeGB: 1\nsubscriptionsPerTopic: 1\nconsumerPerSubscription: 1",
            "needs a fixed producerRate",
        ),
        ("producerRateList: [[0, 0, 10], [0, 5, 20]]", "`producerRateList` is not supported"),
        ("partitionsPerTopicList:\n  - 1\n  - 2", "`partitionsPerTopicList` is not supported"),
        ("consumerOnly: true", "is not supported"),
    ] {
        let error = load_as("theirs.yaml", &format!("messageSize: 100\n{second_line}"), &[]).unwrap_err();
        assert!(error.contains("theirs.yaml:2") && error.contains(problem), "{error}");
    }
}
