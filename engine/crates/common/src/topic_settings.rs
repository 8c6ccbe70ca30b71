//! Parses and formats the `key=value` settings of the `REGISTER` request.

use std::fmt;
use std::str::FromStr;

use crate::types::{AckPolicy, Durability, Rotation, TopicSettings};

/// An invalid setting in a `REGISTER` request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    #[error("`{0}` is not of the form key=value")]
    NotAPair(String),
    #[error(
        "there is no setting `{0}`; there are partitions, rotate, replicas, durability, acks, segment_entries, segment_bytes, retention_bytes, retention_ms"
    )]
    UnknownKey(String),
    #[error("`{0}` is set twice")]
    Twice(&'static str),
    #[error("{key}: {reason}")]
    BadValue { key: &'static str, reason: String },
}

impl TopicSettings {
    /// Applies one `key=value` pair. Fails if the key is unknown or already set, or if the value is invalid.
    pub fn set(&mut self, pair: &str) -> Result<(), SettingError> {
        let (key, value) = pair.split_once('=').ok_or_else(|| SettingError::NotAPair(clip(pair)))?;
        match key {
            "partitions" => fill(&mut self.partitions, "partitions", positive(value)),
            "rotate" => fill(&mut self.rotation, "rotate", Rotation::from_str(value)),
            "replicas" => fill(&mut self.replicas, "replicas", positive(value)),
            "durability" => fill(&mut self.durability, "durability", Durability::from_str(value)),
            "acks" => fill(&mut self.acks, "acks", AckPolicy::from_str(value)),
            "segment_entries" => fill(&mut self.segment_entries, "segment_entries", positive(value)),
            "segment_bytes" => fill(&mut self.segment_bytes, "segment_bytes", positive(value)),
            "retention_bytes" => fill(&mut self.retention_bytes, "retention_bytes", positive(value)),
            "retention_ms" => fill(&mut self.retention_ms, "retention_ms", positive(value)),
            unknown => Err(SettingError::UnknownKey(clip(unknown))),
        }
    }
}

impl fmt::Display for TopicSettings {
    /// Writes ` key=value` for each setting that is present, as it follows the topic name in `REGISTER`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        pair(f, "partitions", self.partitions)?;
        pair(f, "rotate", self.rotation)?;
        pair(f, "replicas", self.replicas)?;
        pair(f, "durability", self.durability)?;
        pair(f, "acks", self.acks)?;
        pair(f, "segment_entries", self.segment_entries)?;
        pair(f, "segment_bytes", self.segment_bytes)?;
        pair(f, "retention_bytes", self.retention_bytes)?;
        pair(f, "retention_ms", self.retention_ms)
    }
}

fn pair(f: &mut fmt::Formatter<'_>, key: &str, value: Option<impl fmt::Display>) -> fmt::Result {
    value.map_or(Ok(()), |value| write!(f, " {key}={value}"))
}

fn fill<T>(slot: &mut Option<T>, key: &'static str, value: Result<T, String>) -> Result<(), SettingError> {
    let value = value.map_err(|reason| SettingError::BadValue { key, reason })?;
    match slot.replace(value) {
        None => Ok(()),
        Some(_) => Err(SettingError::Twice(key)),
    }
}

fn positive<T: FromStr + PartialOrd + From<u8>>(value: &str) -> Result<T, String> {
    match digits::<T>(value) {
        Some(number) if number >= T::from(1) => Ok(number),
        _ => Err(format!("`{}` is not a whole number above 0", clip(value))),
    }
}

/// Escapes `text` and truncates it to 32 characters, so that an error message never repeats an entire payload.
pub fn clip(text: &str) -> String {
    let mut short: String = text.chars().take(32).flat_map(char::escape_debug).collect();
    if text.chars().nth(32).is_some() {
        short.push('…');
    }
    short
}

/// Parses a number that consists only of digits. Unlike `u64::from_str`, this rejects a sign.
pub fn digits<T: FromStr>(word: &str) -> Option<T> {
    if word.bytes().all(|byte| byte.is_ascii_digit()) { word.parse().ok() } else { None }
}
