//! The types of setting values, and their validation.

use std::fmt;

use walrus_common::topic_settings::{clip, digits};

/// Maximum length of a value. Every node keeps the settings of every topic in memory.
const VALUE_BYTES_MAX: usize = 4096;

/// The values that a setting accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Boolean,
    /// A 32-bit number within these bounds.
    Int(i32, i32),
    /// A 64-bit number with this minimum.
    Long(i64),
    /// A fraction from 0 to 1.
    Ratio,
    /// One of these words.
    Word(&'static [&'static str]),
    /// A list of these words.
    Words(&'static [&'static str]),
    /// A list of `partition:broker` pairs, or `*`.
    Replicas,
    /// A list of racks, each at most once.
    Racks,
    /// Any text. The setting has a check of its own.
    Text,
}

impl Kind {
    pub(super) fn is_list(self) -> bool {
        matches!(self, Kind::Words(_) | Kind::Replicas | Kind::Racks)
    }

    /// Validates a value and returns it in the form in which Kafka reports it.
    pub(super) fn normalize(self, value: &str) -> Result<String, String> {
        if value.len() > VALUE_BYTES_MAX {
            // `kafka-reassign-partitions.sh --throttle` lists every replica of its plan, and must not fail on a large
            // topic. The throttles apply to all replicas anyway, so `*` means the same.
            if self == Kind::Replicas && items(value).all(is_replica) {
                return Ok("*".into());
            }
            return Err(format!("a value can have at most {VALUE_BYTES_MAX} bytes"));
        }
        let value = value.trim();
        let number = |min: i64, max: i64| value.parse::<i64>().ok().filter(|number| (min..=max).contains(number));
        let list = || items(value).collect::<Vec<_>>().join(",");
        let normalized = match self {
            Kind::Boolean => Some(value.to_ascii_lowercase()).filter(|word| word == "true" || word == "false"),
            Kind::Int(min, max) => number(min.into(), max.into()).map(|number| number.to_string()),
            Kind::Long(min) => number(min, i64::MAX).map(|number| number.to_string()),
            // Unlike `Display`, `Debug` writes a whole number with a decimal point, as Java does.
            Kind::Ratio => {
                value.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio)).map(|ratio| format!("{ratio:?}"))
            }
            Kind::Word(words) => words.contains(&value).then(|| value.to_owned()),
            Kind::Words(words) => items(value).all(|item| words.contains(&item)).then(list),
            Kind::Racks => {
                let is_new = |(at, rack): (usize, &str)| !rack.is_empty() && items(value).take(at).all(|it| it != rack);
                items(value).enumerate().all(is_new).then(list)
            }
            Kind::Text => Some(value.to_owned()),
            Kind::Replicas => (value == "*" || items(value).all(is_replica)).then(list),
        };
        normalized.ok_or_else(|| format!("expected {self}, not `{}`", clip(value)))
    }
}

/// Splits a comma-separated list. An empty value is an empty list.
pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(move |_| !list.trim().is_empty())
}

fn is_replica(item: &str) -> bool {
    item.split_once(':')
        .is_some_and(|(partition, broker)| digits::<u32>(partition).and(digits::<u32>(broker)).is_some())
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Kind::Boolean => f.write_str("true or false"),
            Kind::Int(min, max) => write!(f, "{min} to {max}"),
            Kind::Long(i64::MIN) => f.write_str("a whole number"),
            Kind::Long(min) => write!(f, "{min} or more"),
            Kind::Ratio => f.write_str("0.0 to 1.0"),
            Kind::Word(words) => write!(f, "one of {}", words.join(", ")),
            Kind::Words(words) => write!(f, "a list of {}", words.join(", ")),
            Kind::Racks => f.write_str("a list of different racks"),
            Kind::Text => f.write_str("text"),
            Kind::Replicas => f.write_str("a list of partition:broker, or *"),
        }
    }
}
