//! The settings of share groups: validates changes, and reports the current values. The coordinator stores them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use walrus_client::protocol::valid_name;
use walrus_common::collections::CollectOrdered;
use walrus_config::{Config, GroupConfig};
use walrus_context::access::{Operation, Resource, Session};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_coordinators::groups::share::{Author, Configure, DELAY_MAX, Key, Start, StoredSettings};

use super::table::{Setting, setting};
use super::{Change, Entry, Kind, Source, Value, apply_each, reject_unless_reset};
use crate::Broker;
use crate::share_groups::explain;

const DELAY_MS_MAX: i32 = DELAY_MAX.as_millis() as i32;
/// How a group without a delivery limit reports it. Kafka has no such value, so it is the largest one.
const UNLIMITED: &str = "2147483647";

const fn of_group(key: Key, kind: Kind, effect: &'static str) -> Setting {
    setting(key.name, "", kind, key.default).effect(effect)
}

static SETTINGS: &[Setting] = &[
    of_group(Key::START, Kind::Text, "Where the group starts: earliest, latest or by_duration:PnDTnHnMnS.")
        .check(|value, _| value.parse::<Start>().map(drop).map_err(str::to_owned)),
    of_group(
        Key::ISOLATION,
        Kind::Word(&["read_uncommitted", "read_committed"]),
        "Whether aborted records are delivered.",
    ),
    of_group(Key::LOCK_DURATION, Kind::Int(1, DELAY_MS_MAX), "How long a member may hold a record.").check(
        |value, Config { groups, .. }| {
            within(value, groups.share_min_record_lock_duration_ms..=groups.share_max_record_lock_duration_ms)
        },
    ),
    of_group(Key::MAY_RENEW, Kind::Boolean, "Whether a member may renew its locks."),
    of_group(Key::DELIVERIES_MAX, Kind::Int(2, 10_000), "Deliveries after which a record counts as rejected.")
        .check(|value, node| within(value, 2..=node.groups.share_max_delivery_count_limit)),
    of_group(Key::BACKOFF, Kind::Int(0, DELAY_MS_MAX), "Delay before the second delivery. It doubles with each one.")
        .check(|_, node| {
            let remedy = "Kafka lacks this setting; to use it, set --group-extensions to true";
            if node.groups.has_extensions { Ok(()) } else { Err(remedy.into()) }
        }),
    of_group(Key::UNFINISHED_MAX, Kind::Int(100, 10_000), "Maximum number of unfinished records in a partition.")
        .check(|value, node| within(value, 100..=node.groups.share_max_partition_max_record_locks)),
    of_group(Key::SESSION_TIMEOUT, Kind::Int(1, i32::MAX), "A member is evicted after this long without a heartbeat.")
        .check(|value, Config { groups, .. }| {
            within(value, groups.share_min_session_timeout_ms..=groups.share_max_session_timeout_ms)
        }),
    of_group(Key::HEARTBEAT_INTERVAL, Kind::Int(1, i32::MAX), "Time between a member's heartbeats.").check(
        |value, Config { groups, .. }| {
            within(value, groups.share_min_heartbeat_interval_ms..=groups.share_max_heartbeat_interval_ms)
        },
    ),
    of_group(Key::DEAD_LETTER_TOPIC, Kind::Text, "The topic for rejected and exhausted records. Empty discards them.")
        .check(check_dead_letter_name),
    of_group(Key::COPIES_RECORD, Kind::Boolean, "Whether a dead letter has the record's key, value and headers."),
];

/// Checks a number against a range that depends on the node's flags.
fn within(value: &str, range: RangeInclusive<u64>) -> Result<(), String> {
    if value.parse().is_ok_and(|number: u64| range.contains(&number)) {
        return Ok(());
    }
    Err(format!("must be from {} to {}; see the --group-share-* flags", range.start(), range.end()))
}

fn check_dead_letter_name(name: &str, node: &Config) -> Result<(), String> {
    let prefix = node.groups.dead_letter_prefix.as_deref().unwrap_or_default();
    if name.is_empty() {
        Ok(())
    } else if !valid_name(name.as_bytes()) || name.starts_with("__") {
        Err("expected a topic name that does not begin with __".into())
    } else if !name.starts_with(prefix) {
        // Kafka accepts such a name, and then drops the letters.
        Err(format!("must begin with {prefix}; see --errors-deadletterqueue-topic-name-prefix"))
    } else {
        Ok(())
    }
}

/// Returns the settings that were explicitly set on a group. The result is empty if it is not a share group.
pub async fn load(broker: &Arc<Broker>, group: &str) -> Result<StoredSettings, BrokerError> {
    let request = Configure { group: group.to_owned(), ..Configure::default() };
    broker.configure_share_group(request).await.map_err(|error| explain(&error))
}

pub fn describe(stored: &StoredSettings, config: &GroupConfig) -> Vec<Entry> {
    let defaults = StoredSettings::default().with_defaults(config);
    let describe = |setting: &Setting| {
        let value = |text: &str, source| Value { name: setting.name, text: text.to_owned(), source };
        let own = stored.values.get(setting.name).map(|text| value(text, Source::Group));
        let default = if setting.name == Key::DELIVERIES_MAX.name && !stored.limits_deliveries(config) {
            UNLIMITED
        } else {
            defaults.values.get(setting.name).map_or(setting.default, String::as_str)
        };
        let synonyms: Vec<_> = own.into_iter().chain([value(default, Source::Default)]).collect();
        Entry {
            value: synonyms[0].clone(),
            synonyms,
            kind: setting.kind,
            is_read_only: false,
            documentation: setting.effect,
        }
    };
    let exists = |setting: &&Setting| setting.name != Key::BACKOFF.name || config.has_extensions;
    SETTINGS.iter().filter(exists).map(describe).collect()
}

/// Applies all changes or none. If the request `replaces` the settings, those that it omits get their defaults.
pub async fn configure(
    broker: &Arc<Broker>,
    session: &Session,
    group: &str,
    changes: &[Change<'_>],
    replaces: bool,
    validate_only: bool,
) -> Result<(), BrokerError> {
    if group.is_empty() {
        return Err(BrokerError::new(ErrorKind::BadRequest, "there are no defaults for all groups; name one"));
    }
    let reset = SETTINGS.iter().filter(|_| replaces);
    let mut values: BTreeMap<_, _> = reset.map(|setting| (setting.name.to_owned(), None)).collect_ordered();
    apply_each(changes, |change| {
        let Some(setting) = SETTINGS.iter().find(|setting| setting.name == change.name) else {
            return reject_unless_reset(
                change,
                "unknown group setting; only share groups have any, see docs/queues.md",
            );
        };
        values.insert(setting.name.to_owned(), setting.changed(change, "", &broker.context.config, None)?);
        Ok(())
    })?;
    if let Some(topic) = values.get(Key::DEAD_LETTER_TOPIC.name).and_then(Option::as_ref).filter(|it| !it.is_empty()) {
        session.require(Operation::Write, Resource::Topic(topic))?;
        // Catch up first, because the topic may just have been enabled for dead letters through another node.
        broker.log.catch_up().await?;
        check_dead_letter_topic(broker, topic).await?;
    }
    let author = session.principal().zip(session.host()).map(|(it, host)| Author { principal: it.into(), host });
    let owner = session.owner().map(str::to_owned);
    let request =
        Configure { group: group.to_owned(), values: values.into_iter().collect(), validate_only, author, owner };
    broker.configure_share_group(request).await.map(drop).map_err(|error| explain(&error))
}

/// Returns the number of partitions of a topic that can take dead letters. Fails with `InvalidConfig` for any other.
pub(crate) async fn check_dead_letter_topic(broker: &Broker, name: &str) -> Result<u32, BrokerError> {
    let problem = match broker.log.partition(name).await.map(|partition| partition.config()) {
        Err(rejection) if rejection.kind == ErrorKind::UnknownTopic => "does not exist; create it",
        Err(rejection) => return Err(rejection),
        Ok(config) if !config.takes_dead_letters() => {
            "is not enabled; set errors.deadletterqueue.group.enable=true on it"
        }
        Ok(config) if config.has_compact_policy() => {
            "is compacted, which would drop letters; use cleanup.policy=delete"
        }
        Ok(config) if config.is_mirror() => "is a mirror; promote it",
        Ok(config) => return Ok(config.partitions),
    };
    Err(BrokerError::new(ErrorKind::InvalidConfig, format!("the dead-letter topic {name} {problem}")))
}
