//! Tests the reading of workload files, and the errors that they get.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::results::case::Keys;
use crate::results::{RowKey, labels};

fn load_as(file: &str, text: &str, arguments: &[&str]) -> Result<Workload, String> {
    let of_user = arguments.iter().map(|argument| Entry::of_argument(argument)).collect::<Result<_, _>>()?;
    parse(file, file, text, &Changes { of_user, ..Changes::default() })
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
        ("key_skew = 1", "a number of `keys`"),
        ("producer.linger.ms = 5", "use linger_ms"),
        ("producer.acks = 0", "acknowledged"),
        ("consumer.auto.offset.reset = 'latest'", "set by the harness"),
        ("walrus.data-dir = 'here'", "set by the harness"),
        ("producer.fetch.min.bytes = 1", "other kind of client"),
        ("producers = 3", "duplicate key"),
        ("case = []", "[[case]]"),
        ("rows = ['kafka/tunde']", "tunde"),
        ("rounds = [1, 2]", "one whole number"),
        ("[case]", "[[case]]"),
    ] {
        let error = load_as("mine.toml", &format!("producers = 2\n{second_line}"), &[]).unwrap_err();
        assert!(error.starts_with("mine.toml:2: ") && error.contains(problem), "{error}");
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
        ("dedicated_controller = true", "more `nodes` than `replicas`"),
    ] {
        let text = format!("{line}\nnodes = 3\nreplicas = 3\nrate_per_s = 10\nround_s = 10");
        let error = load_as("mine.toml", &text, &[]).unwrap_err();
        assert!(error.starts_with("mine.toml:1") && error.contains(problem), "{error}");
    }
}

#[test]
fn the_example_of_the_guide_to_clusters_measures_their_capacity() {
    let guide = include_str!("../../../../docs/benchmark-clusters.md");
    let example = guide.split("```").find_map(|block| block.strip_prefix("toml")).unwrap();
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
";

#[test]
fn every_key_of_open_messaging_is_translated_or_named_among_the_differences() {
    let workload = load_as("theirs.yaml", ALL_KEYS, &[]).unwrap();
    let case = &workload.cases[0].case;
    assert_eq!((case.title.as_str(), case.kind, case.rate_per_s), ("Two topics", Kind::Backlog, Some(5000)));
    assert_eq!([case.topics, case.partitions, case.producers, case.groups, case.members], [2, 4, 6, 2, 8]);
    assert_eq!((case.record_bytes_max, case.compressible_pct, case.keys), (1040, 75, Some(Keys::Count(10_000))));

    for line in ALL_KEYS.lines() {
        let without = load_as("theirs.yaml", &ALL_KEYS.replace(line, ""), &[]);
        assert!(without.map_or(true, |without| without.translation != workload.translation), "{line} has no effect");
    }
}

#[test]
fn both_ways_in_which_open_messaging_asks_for_the_highest_rate_are_a_closed_loop() {
    for rate in [0, 10_000_000] {
        let workload = load_as("theirs.yaml", &format!("messageSize: 100\nproducerRate: {rate}"), &[]).unwrap();
        assert_eq!((workload.cases[0].case.kind, workload.cases[0].case.rate_per_s), (Kind::Timed, None));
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
        ("consumerBacklogSizeGB: 1", "needs a fixed producerRate"),
    ] {
        let error = load_as("theirs.yaml", &format!("messageSize: 100\n{second_line}"), &[]).unwrap_err();
        assert!(error.contains("theirs.yaml:2") && error.contains(problem), "{error}");
    }
}
