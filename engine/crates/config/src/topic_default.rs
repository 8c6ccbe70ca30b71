//! The syntax of `--topic-default`. The broker's table of topic settings validates the names and values.

use std::str::FromStr;

use super::setting::{parse_bytes, parse_millis};

/// The default of one topic setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicDefault {
    pub name: String,
    /// The value as Kafka writes it, without a unit.
    pub value: String,
}

impl FromStr for TopicDefault {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, such as retention.ms=7d")?;
        let number = match name.rsplit('.').next().filter(|_| value.parse::<i64>().is_err()) {
            Some("ms") => Some(parse_millis(value).ok_or("expected whole milliseconds, or a time such as 30s or 7d")?),
            Some("bytes") => Some(parse_bytes(value).ok_or("expected bytes, or a size such as 512MiB or 20MB")?),
            _ => None,
        };
        let value = number.map_or_else(|| value.to_owned(), |number| number.to_string());
        Ok(TopicDefault { name: name.to_owned(), value })
    }
}
