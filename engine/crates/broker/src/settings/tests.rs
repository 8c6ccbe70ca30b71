use walrus_metadata::state::Compaction;

use super::*;

fn new_topic() -> TopicConfig {
    // With this durability, the settings for flushing have Kafka's defaults.
    let settings = TopicSettings { durability: Some(Durability::PageCache), ..TopicSettings::default() };
    topics::config_of(&Config::default(), settings)
}

fn of(node: &Config) -> Defaults<'_> {
    Defaults { node, members: 3, cluster: TopicDefaults::default(), racks: Some(racks(&["a", "b"])) }
}

fn racks(names: &[&str]) -> KnownRacks {
    KnownRacks { names: names.iter().map(|name| (*name).to_owned()).collect() }
}

fn changed(config: TopicConfig, name: &str, operation: Operation, value: &str) -> Result<TopicConfig, BrokerError> {
    alter(config, &[Change { name, operation, value: Some(value) }], &of(&Config::default()))
}

fn with(pairs: &[(&str, &str)]) -> TopicConfig {
    let changes: Vec<Change<'_>> = pairs.iter().map(|(name, value)| Change::set(name, Some(value))).collect();
    alter(new_topic(), &changes, &of(&Config::default())).expect("the settings are valid")
}

fn entry(config: &TopicConfig, name: &str, node: &Config) -> Entry {
    let all = describe_topic(config, &of(node));
    all.into_iter().find(|entry| entry.value.name == name).expect("the setting exists")
}

fn reported(config: &TopicConfig, name: &str) -> (String, Source) {
    let Value { text, source, .. } = entry(config, name, &Config::default()).value;
    (text, source)
}

#[test]
fn the_documentation_lists_every_setting() {
    let row = |setting: &Setting| {
        let default = match setting.default {
            UNLIMITED => "2⁶³ − 1",
            "" => "empty",
            default => default,
        };
        format!("| `{}` | {} | {default} | {} |\n", setting.name, setting.kind, setting.effect)
    };
    let table = format!("|---|---|---|---|\n{}\n", SETTINGS.iter().map(row).collect::<String>());
    let page = include_str!("../../../../../docs/topic-settings.md");
    assert!(page.contains(&table), "docs/topic-settings.md must contain this table:\n{table}");
}

#[test]
fn every_default_is_reported_can_be_set_explicitly_and_can_be_removed_again() {
    // The default rotation depends on how the topic was created, and has a test of its own.
    for Setting { name, default, .. } in SETTINGS.iter().filter(|setting| !setting.name.starts_with("walrus.")) {
        assert_eq!(reported(&new_topic(), name), ((*default).to_owned(), Source::Default), "{name}");
        let set = with(&[(*name, *default)]);
        assert_eq!(reported(&set, name), ((*default).to_owned(), Source::Topic), "{name}");
        assert_eq!(changed(set, name, Operation::Delete, ""), Ok(new_topic()), "{name}");
    }
}

#[test]
fn values_are_reported_in_the_form_that_kafka_uses() {
    for (name, sent, expected) in [
        ("cleanup.policy", " compact , delete", "compact,delete"),
        ("cleanup.policy", "", ""),
        ("preallocate", "TRUE", "true"),
        ("retention.bytes", "-5", "-5"),
        ("retention.ms", " +007 ", "7"),
        ("min.cleanable.dirty.ratio", "1", "1.0"),
        ("leader.replication.throttled.replicas", "0:1, 1:2", "0:1,1:2"),
    ] {
        assert_eq!(reported(&with(&[(name, sent)]), name).0, expected, "{name}");
    }
}

#[test]
fn a_list_of_replicas_that_is_too_long_to_store_becomes_all_replicas() {
    let name = "leader.replication.throttled.replicas";
    assert_eq!(reported(&with(&[(name, &vec!["0:1"; 2000].join(","))]), name).0, "*");
}

#[test]
fn invalid_values_are_rejected_with_the_name_of_the_setting() {
    let long = vec!["delete"; 2000].join(",");
    for (name, value) in [
        ("segment.bytes", "1048575"),
        ("segment.bytes", "2147483648"),
        ("retention.ms", "-2"),
        ("retention.ms", ""),
        ("retention.ms", "9223372036854775808"),
        ("min.insync.replicas", "two"),
        ("flush.messages", "0"),
        ("compression.type", "brotli"),
        ("compression.gzip.level", "0"),
        ("cleanup.policy", "compact,"),
        ("message.timestamp.type", "logappendtime"),
        ("min.cleanable.dirty.ratio", "NaN"),
        ("preallocate", "yes"),
        ("remote.storage.enable", "True"),
        ("max.message.bytes", "67108865"),
        ("leader.replication.throttled.replicas", "*,0:1"),
        ("leader.replication.throttled.replicas", long.as_str()),
        ("cleanup.policy", long.as_str()),
        ("message.timestamp.difference.max.ms", "1"),
    ] {
        let error = changed(new_topic(), name, Operation::Set, value).expect_err(name);
        assert!(error.kind == ErrorKind::InvalidConfig && error.text.starts_with(name), "{error}");
    }
    let lagging = with(&[("max.compaction.lag.ms", "5")]);
    assert!(changed(lagging, "min.compaction.lag.ms", Operation::Set, "6").is_err());
    assert!(changed(new_topic(), "retention.ms", Operation::Append, "1").is_err());
    let invalid = |changes: &[Change<'_>]| alter(new_topic(), changes, &of(&Config::default())).is_err();
    assert!(invalid(&[Change::set("retention.ms", None)]) && invalid(&[Change::set("retention.ms", Some("1")); 2]));
}

#[test]
fn lists_are_edited_starting_from_the_value_in_effect() {
    let mut config = new_topic();
    for (operation, operand, expected, keeps_all) in [
        (Operation::Append, "compact", "delete,compact", false),
        (Operation::Append, "compact,delete", "delete,compact", false),
        (Operation::Subtract, "delete", "compact", true),
        (Operation::Subtract, "compact,delete", "", true),
    ] {
        config = changed(config, "cleanup.policy", operation, operand).expect("the change is valid");
        assert_eq!((reported(&config, "cleanup.policy").0.as_str(), config.ignores_retention), (expected, keeps_all));
        assert_eq!(config.compaction().is_some(), expected.contains("compact"));
    }
}

#[test]
fn compaction_follows_the_reported_settings() {
    let policy = ("cleanup.policy", "compact");
    let alterable = SETTINGS.iter().filter(|setting| setting.name != DURABILITY);
    let mut defaults: Vec<_> = alterable.map(|setting| (setting.name, setting.default)).collect();
    defaults[0] = policy;
    let config = with(&[policy]);
    assert_eq!(config.compaction(), with(&defaults).compaction());
    assert_eq!(reported(&config, "segment.ms"), ("604800000".into(), Source::Default));
    let lags = [("min.compaction.lag.ms", "2"), ("max.compaction.lag.ms", "3")];
    let chosen = with(&[policy, ("delete.retention.ms", "1"), ("min.cleanable.dirty.ratio", "1e-7"), lags[0], lags[1]]);
    let expected = Compaction { delete_retention_ms: 1, min_dirty_ratio: 1e-7, min_lag_ms: 2, max_lag_ms: Some(3) };
    assert_eq!(chosen.compaction(), Some(expected));
    let from_an_old_version = TopicConfig { ignores_retention: true, ..new_topic() };
    assert_eq!(from_an_old_version.compaction(), None);
}

#[test]
fn either_flush_setting_makes_a_topic_synced_until_both_are_removed() {
    let both = with(&[("flush.messages", "1000"), ("flush.ms", "0")]);
    let one = changed(both, "flush.messages", Operation::Set, UNLIMITED).expect("valid");
    assert_eq!(one.effective_durability(), Durability::Synced);
    let none = changed(one, "flush.ms", Operation::Delete, "").expect("valid");
    assert_eq!(none.effective_durability(), Durability::PageCache);
}

#[test]
fn the_commit_quorum_is_the_majority_or_the_minimum_if_the_segment_can_reach_it() {
    let quorum = |minimum, replicas| with(&[("min.insync.replicas", minimum)]).commit_quorum(2, replicas);
    assert_eq!([quorum("1", 3), quorum("3", 3), quorum("3", 2)], [2, 3, 2]);
    assert_eq!(quorum("4", 3), 3, "the replication factor is 3");
}

#[test]
fn segments_follow_the_retention_unless_they_are_configured() {
    let retention = [("retention.bytes", "80000000"), ("retention.ms", "8000")];
    let derived = with(&retention);
    assert!(derived.effective_segment_bytes() < 10_100_000);
    assert_eq!(reported(&derived, "segment.bytes"), (derived.effective_segment_bytes().to_string(), Source::Default));
    assert_eq!(reported(&derived, "segment.ms"), ("1000".into(), Source::Default));
    let chosen = with(&[retention, [("segment.bytes", "1073741824"), ("segment.ms", "9000")]].concat());
    assert_eq!((chosen.effective_segment_bytes(), chosen.effective_segment_ms()), (1 << 30, Some(9000)));
}

#[test]
fn settings_from_register_count_as_set_on_the_topic_and_a_replacement_resets_them() {
    let node = Config::default();
    let settings = TopicSettings { retention_ms: Some(5), segment_bytes: Some(1 << 30), ..TopicSettings::default() };
    let config = TopicConfig { durability: Durability::PageCache, ..topics::config_of(&node, settings) };
    assert_eq!(reported(&config, "retention.ms"), ("5".into(), Source::Topic));
    assert_eq!(reported(&config, "segment.bytes").1, Source::Topic);
    let mut changes = vec![Change::set("segment.ms", Some("7"))];
    reset_others(&mut changes);
    assert_eq!(alter(config, &changes, &of(&node)), Ok(with(&[("segment.ms", "7")])));
}

#[test]
fn synonyms_are_listed_in_order_of_precedence() {
    let node = Config { segment_bytes: 5_000_000, ..Config::default() };
    let synonyms = entry(&with(&[("segment.bytes", "2000000")]), "segment.bytes", &node).synonyms;
    let synonyms: Vec<_> = synonyms.iter().map(|value| (value.name, value.text.as_str(), value.source)).collect();
    let expected = [
        ("segment.bytes", "2000000", Source::Topic),
        ("log.segment.bytes", "5000000", Source::Broker),
        ("log.segment.bytes", "1073741824", Source::Default),
    ];
    assert_eq!(synonyms, expected);
}

#[test]
fn rotation_can_change_and_a_reset_restores_that_of_the_new_topic() {
    let fixed = with(&[("walrus.rotation", "never")]);
    assert_eq!(fixed.effective().rotation.to_string(), "never");
    assert!(changed(fixed.clone(), "walrus.rotation", Operation::Set, "often").is_err());

    let reset = changed(fixed, "walrus.rotation", Operation::Delete, "").expect("is valid");
    assert_eq!(reported(&reset, "walrus.rotation"), ("always".to_owned(), Source::Default));
}

#[test]
fn a_kafka_topic_that_is_created_with_one_replica_never_rotates_by_default() {
    let node = Config::default();
    let defaults = Defaults { members: 1, ..of(&node) };
    let created = |replicas| defaults.new_topic(defaults.for_kafka(TopicSettings { replicas, ..Default::default() }));
    assert_eq!(reported(&created(Some(1)), "walrus.rotation"), ("never".to_owned(), Source::Default));
    // This topic has one replica only until the cluster grows.
    assert_eq!(created(None).effective_rotation(), Rotation::Load);

    let moving = changed(created(Some(1)), "walrus.rotation", Operation::Set, "load").expect("is valid");
    assert_eq!(moving.effective_rotation(), Rotation::Load);
    let reset = changed(moving, "walrus.rotation", Operation::Delete, "").expect("is valid");
    assert_eq!(reset.effective_rotation(), Rotation::Never);
}

#[test]
fn leader_racks_must_have_a_node_unless_the_topic_has_them_already() {
    const NAME: &str = "walrus.leader.racks";
    assert_eq!(reported(&with(&[(NAME, "b, a")]), NAME), ("b,a".to_owned(), Source::Topic));
    assert!(["a,a", "a,,b", "c"].iter().all(|value| changed(with(&[]), NAME, Operation::Set, value).is_err()));

    let known = racks(&["a", "b"]);
    assert_eq!(known.check("a,c", ""), Err("no node is in rack `c`; the racks are a, b".to_owned()));
    assert_eq!(known.check("a,c", "c"), Ok(()));
    assert!(racks(&[]).check("a", "").is_err_and(|error| error.contains("--rack")));
}
