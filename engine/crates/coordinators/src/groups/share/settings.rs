//! A share group's settings. The broker validates them, and the coordinator stores those that differ from the default.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use walrus_config::{GroupConfig, SHARE_DELAY_MS_MAX};
use walrus_security::StoredPrincipal;

/// The longest lock, and the longest delay before a redelivery.
pub const DELAY_MAX: Duration = Duration::from_millis(SHARE_DELAY_MS_MAX);

/// A setting's name, and its default unless [`StoredSettings::with_defaults`] gives it another.
#[derive(Clone, Copy)]
pub struct Key {
    pub name: &'static str,
    pub default: &'static str,
}

impl Key {
    pub const LOCK_DURATION: Key = Key { name: "share.record.lock.duration.ms", default: "30000" };
    pub const DELIVERIES_MAX: Key = Key { name: "share.delivery.count.limit", default: "5" };
    pub const UNFINISHED_MAX: Key = Key { name: "share.partition.max.record.locks", default: "2000" };
    pub const START: Key = Key { name: "share.auto.offset.reset", default: "latest" };
    pub const ISOLATION: Key = Key { name: "share.isolation.level", default: "read_uncommitted" };
    pub const MAY_RENEW: Key = Key { name: "share.renew.acknowledge.enable", default: "true" };
    pub const BACKOFF: Key = Key { name: "share.redelivery.backoff.ms", default: "0" };
    pub const SESSION_TIMEOUT: Key = Key { name: "share.session.timeout.ms", default: "45000" };
    pub const HEARTBEAT_INTERVAL: Key = Key { name: "share.heartbeat.interval.ms", default: "5000" };
    pub const DEAD_LETTER_TOPIC: Key = Key { name: "errors.deadletterqueue.topic.name", default: "" };
    pub const COPIES_RECORD: Key = Key { name: "errors.deadletterqueue.copy.record.enable", default: "true" };
}

/// The client that last changed the dead-letter settings. Each copy is checked against its permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Author {
    pub principal: StoredPrincipal,
    pub host: IpAddr,
}

/// The settings that were made on a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredSettings {
    pub values: BTreeMap<String, String>,
    /// `None` if the dead-letter topic was named in open mode.
    pub author: Option<Author>,
}

impl StoredSettings {
    /// Returns the value in effect.
    pub fn get(&self, key: Key) -> &str {
        self.values.get(key.name).map_or(key.default, String::as_str)
    }

    /// Adds the defaults that depend on the node's flags.
    #[must_use]
    pub fn with_defaults(mut self, config: &GroupConfig) -> Self {
        let defaults = [
            (Key::HEARTBEAT_INTERVAL, config.share_heartbeat_interval_ms.to_string()),
            (Key::COPIES_RECORD, config.has_extensions.to_string()),
        ];
        for (key, default) in defaults {
            self.values.entry(key.name.to_owned()).or_insert(default);
        }
        self
    }

    /// Returns true if a record is given up after `share.delivery.count.limit` deliveries. The default limit applies
    /// only if a dead-letter topic keeps the record, or under Kafka's rules.
    pub fn limits_deliveries(&self, config: &GroupConfig) -> bool {
        self.values.contains_key(Key::DELIVERIES_MAX.name)
            || !self.get(Key::DEAD_LETTER_TOPIC).is_empty()
            || !config.has_extensions
    }

    fn parsed<T: FromStr>(&self, key: Key) -> T {
        self.get(key).parse().or_else(|_| key.default.parse()).ok().expect("the default is valid")
    }
}

/// Where a group starts in a partition that it has not read before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    Earliest,
    Latest,
    /// At the first record that is at most this old.
    ByDuration(Duration),
}

impl FromStr for Start {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "earliest" => Ok(Start::Earliest),
            "latest" => Ok(Start::Latest),
            _ => text
                .strip_prefix("by_duration:")
                .and_then(iso_duration)
                .map(Start::ByDuration)
                .ok_or("expected earliest, latest, or a duration such as by_duration:P1DT12H"),
        }
    }
}

/// Parses `PnDTnHnMnS`, the subset of ISO 8601 that Kafka accepts.
fn iso_duration(text: &str) -> Option<Duration> {
    let text = text.to_ascii_lowercase();
    let both = text.strip_prefix('p')?;
    let (date, time) = both.split_once('t').unwrap_or((both, ""));
    // An `M` before the `T` would mean months.
    let has_only = |part: &str, units: &str| part.chars().all(|it| it.is_ascii_digit() || units.contains(it));
    let is_valid = has_only(date, "d") && has_only(time, "hms.") && !time.contains("ms");
    humantime::parse_duration(&format!("{date} {time}")).ok().filter(|_| is_valid)
}

/// The values in effect, parsed once.
#[derive(Debug, Clone, Copy)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent settings")]
pub(super) struct Settings {
    pub(super) lock_duration: Duration,
    /// `None` if there is no limit. See [`failing`](super::failing).
    pub(super) deliveries_max: Option<u16>,
    pub(super) unfinished_max: u64,
    pub(super) start: Start,
    pub(super) reads_committed: bool,
    pub(super) may_renew: bool,
    pub(super) backoff: Duration,
    pub(super) session_timeout: Duration,
    pub(super) heartbeat_interval: Duration,
    pub(super) has_dead_letter_topic: bool,
    pub(super) has_extensions: bool,
}

impl Settings {
    /// Returns the count of a record's last delivery, if that comes alone. As in Kafka, it needs a limit of three or
    /// more.
    pub(super) fn isolated_last_delivery(&self) -> Option<u16> {
        self.deliveries_max.filter(|limit| *limit > 2)
    }

    pub(super) fn of(stored: &StoredSettings, config: &GroupConfig) -> Self {
        let stored = stored.clone().with_defaults(config);
        let duration = |key| Duration::from_millis(stored.parsed(key));
        Settings {
            lock_duration: duration(Key::LOCK_DURATION),
            deliveries_max: stored.limits_deliveries(config).then(|| stored.parsed(Key::DELIVERIES_MAX)),
            unfinished_max: stored.parsed(Key::UNFINISHED_MAX),
            start: stored.parsed(Key::START),
            reads_committed: stored.get(Key::ISOLATION) == "read_committed",
            may_renew: stored.parsed(Key::MAY_RENEW),
            backoff: duration(Key::BACKOFF),
            session_timeout: duration(Key::SESSION_TIMEOUT),
            heartbeat_interval: duration(Key::HEARTBEAT_INTERVAL),
            has_dead_letter_topic: !stored.get(Key::DEAD_LETTER_TOPIC).is_empty(),
            has_extensions: config.has_extensions,
        }
    }

    /// Returns how long a record waits after this many failed deliveries.
    pub(super) fn backoff_after(&self, deliveries: u16) -> Duration {
        let factor = deliveries.checked_sub(1).map_or(0, |doublings| 2_u32.saturating_pow(doublings.into()));
        self.backoff.saturating_mul(factor).min(DELAY_MAX)
    }
}

impl Default for Settings {
    fn default() -> Self {
        Settings::of(&StoredSettings::default(), &GroupConfig::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_the_form_that_kafka_accepts() {
        let ms = |text| iso_duration(text).map(|duration| duration.as_millis());
        assert_eq!(["PT1H", "P1DT2M", "p2d", "PT1.5S"].map(ms), [3_600_000, 86_520_000, 172_800_000, 1500].map(Some));
        assert_eq!(["P", "PT", "P1M", "PT1D", "PT5MS", "1H", "PT-1H", "PT5"].map(ms), [None; 8]);
    }

    #[test]
    fn the_backoff_doubles_up_to_its_limit() {
        let settings = Settings { backoff: Duration::from_secs(3), ..Settings::default() };
        assert_eq!([0, 1, 2, 3, 9999].map(|it| settings.backoff_after(it).as_secs()), [0, 3, 6, 12, 43_200]);
    }
}
