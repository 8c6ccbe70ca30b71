//! A [`Case`] as the keys and values of a workload file, with their units and their names in a report.

use byte_unit::Byte;
use serde_json::{Map, Value, json};

use super::case::Case;
use super::labels::count;
use super::units::{exact, exact_bytes, speed};

/// A key with one of these prefixes is a setting of a client or a server. Its system knows which ones exist.
const SETTING_PREFIXES: [&str; 5] = ["producer.", "consumer.", "kafka.", "walrus.", "rocksdb."];
/// The keys of a file that do not describe the load.
pub const ROWS: &str = "rows";
pub const ROUNDS: &str = "rounds";
/// Columns that a file sets through other keys, or not at all.
const DERIVED: [&str; 4] = ["record_bytes_min", "record_bytes_max", "settings", "varies"];
/// How similar a known key must be to an unknown one to be suggested, from 0 to 1.
const SIMILARITY_MIN: f64 = 0.8;

impl Case {
    /// Returns every key that a file can set with its value, which is `null` if it has none.
    pub fn parameters(&self) -> Map<String, Value> {
        let Value::Object(mut parameters) = json!(self) else { unreachable!("a case is a struct") };
        parameters.retain(|key, _| !DERIVED.contains(&key.as_str()));

        let Case { record_bytes_min: min, record_bytes_max: max, .. } = self;
        parameters.insert("record_bytes".into(), if min == max { json!(min) } else { json!(format!("{min}..{max}")) });
        parameters.extend(self.settings());
        parameters
    }

    /// Returns the further settings of clients and servers, by their keys in the file.
    pub fn settings(&self) -> Map<String, Value> {
        serde_json::from_str(&self.settings).unwrap_or_default()
    }

    /// Returns the case with another value for one key. A number may be a string with a unit, and `"none"` removes
    /// an optional value.
    pub fn with(&self, key: &str, value: &Value) -> Result<Case, String> {
        if value.is_array() || value.is_object() {
            return Err(format!("`{key}` takes a value or a list of values, and not {value}"));
        }
        if SETTING_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
            let mut settings = self.settings();
            settings.insert(key.to_owned(), value.clone());
            return Ok(Case { settings: json!(settings).to_string(), ..self.clone() });
        }

        let defaults = Case::default().parameters();
        let default = defaults.get(key).ok_or_else(|| unknown(key, &defaults))?;
        let invalid = |why: &str| format!("`{key}` cannot be {value}: {why}");
        let mut fields = json!(self);
        match (key, value.as_str()) {
            ("record_bytes", Some(text)) => {
                let (min, max) = text.split_once("..").unwrap_or((text, text));
                fields["record_bytes_min"] = with_unit(key, min).map_err(invalid)?;
                fields["record_bytes_max"] = with_unit(key, max).map_err(invalid)?;
            }
            ("record_bytes", None) => {
                fields["record_bytes_min"] = value.clone();
                fields["record_bytes_max"] = value.clone();
            }
            (_, Some("none")) if default.is_null() => fields[key] = Value::Null,
            (_, Some(text)) if !default.is_string() => fields[key] = with_unit(key, text).map_err(invalid)?,
            _ => fields[key] = value.clone(),
        }
        serde_json::from_value(fields).map_err(|error| invalid(&in_plain_words(key, &error)))
    }

    /// Returns the keys of [`Case::varies`].
    pub fn varied(&self) -> impl Iterator<Item = &str> {
        self.varies.split_whitespace()
    }
}

fn unknown(key: &str, defaults: &Map<String, Value>) -> String {
    let known = defaults.keys().map(String::as_str).chain([ROWS, ROUNDS]);
    let scored = known.map(|known| (strsim::jaro_winkler(key, known), known));
    match scored.max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((similarity, known)) if similarity >= SIMILARITY_MIN => {
            format!("unknown key `{key}`; did you mean {known}? docs/benchmark-reference.md lists the keys")
        }
        _ => format!("unknown key `{key}`; docs/benchmark-reference.md lists the keys"),
    }
}

/// Replaces the names of Rust's types in a message.
fn in_plain_words(key: &str, error: &serde_json::Error) -> String {
    let text = error.to_string();
    match text.rsplit_once("expected ").map(|(_, expected)| expected) {
        _ if key == "keys" => "expected a number of keys, \"unique\", \"repeated\" or \"none\"".to_owned(),
        Some("u32" | "u64" | "usize") => "expected a whole number that is neither negative nor too large".to_owned(),
        Some("f64") => "expected a number".to_owned(),
        Some(expected) => format!("expected {expected}"),
        None => text,
    }
}

/// Converts a text to the unit with which `key` ends. A text that is no number stays, because it may be a keyword.
fn with_unit(key: &str, text: &str) -> Result<Value, &'static str> {
    let text = text.trim();
    let seconds = || humantime::parse_duration(text).ok().map(|duration| duration.as_secs_f64());
    let number = match key.rsplit('_').next() {
        _ if key.ends_with("_bytes_per_s") => {
            return parse_speed(text).map(Value::from).ok_or("expected a speed, such as \"20 MB/s\" or \"1 Gbit/s\"");
        }
        _ if key.ends_with("_per_s") => {
            parse_count(text.trim_end_matches("/s")).ok_or("expected records per second, such as 20000 or \"20k\"")?
        }
        Some("bytes") => {
            let bytes = Byte::parse_str(text, true).ok().and_then(Byte::as_u64_checked);
            return bytes.map(Value::from).ok_or("expected a size, such as 512, \"4 KiB\" or \"1 GB\"");
        }
        Some("ms") => parse_count(text).or(seconds().map(|s| s * 1e3)).ok_or("expected a time, such as \"5 ms\"")?,
        Some("s") => parse_count(text).or(seconds()).ok_or("expected a time, such as \"10 s\" or \"5 min\"")?,
        Some("pct") => parse_count(text.trim_end_matches('%')).ok_or("expected a percentage, such as \"50%\"")?,
        _ => match parse_count(text) {
            Some(number) => number,
            None => return Ok(text.into()),
        },
    };
    // Decimal fractions are not exact: 1.1 × 1,000 is 1100.0000000000002.
    let is_whole = number >= 0.0 && (number - number.round()).abs() < 1e-6;
    Ok(if is_whole { json!(number.round() as u64) } else { json!(number) })
}

/// Parses `20 MB/s` or `1 Gbit/s` into bytes per second. A small `b` means bits, as is usual for links.
pub(super) fn parse_speed(text: &str) -> Option<u64> {
    Byte::parse_str(text.trim_end_matches("/s"), false).ok()?.as_u64_checked()
}

/// Parses `20000`, `20k` or `1.5 M`.
fn parse_count(text: &str) -> Option<f64> {
    let scaled =
        [('k', 1e3), ('M', 1e6)].into_iter().find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, factor)));
    let (digits, factor) = scaled.unwrap_or((text, 1.0));
    digits.trim().parse::<f64>().ok().filter(|number| number.is_finite()).map(|number| number * factor)
}

/// Formats a value with its unit, for an axis: `64 KiB`, `5 ms`, `lz4`.
pub fn value_name(key: &str, value: &Value) -> String {
    match (value, value.as_u64(), key.rsplit('_').next()) {
        (Value::Null, ..) => "none".to_owned(),
        (Value::String(text), _, Some("bytes")) if text.contains("..") => format!("{} B", text.replace("..", "–")),
        (Value::String(text), ..) => text.clone(),
        (_, Some(bytes), Some("bytes")) => exact_bytes(bytes),
        (_, Some(rate), _) if key.ends_with("_bytes_per_s") => speed(rate),
        (_, Some(rate), _) if key.ends_with("_per_s") && rate % 1000 == 0 => format!("{} k/s", exact(rate / 1000)),
        (_, Some(rate), _) if key.ends_with("_per_s") => format!("{}/s", exact(rate)),
        (_, _, Some(unit @ ("ms" | "s"))) => format!("{} {unit}", value.to_string().trim_end_matches(".0")),
        (_, _, Some("pct")) => format!("{}%", value.to_string().trim_end_matches(".0")),
        (_, Some(number), _) => exact(number),
        _ => value.to_string(),
    }
}

/// Names a parameter: `record size`, `key skew`.
pub fn key_name(key: &str) -> String {
    match key {
        "rate_per_s" => "offered rate".to_owned(),
        "memory_bytes" => "memory limit".to_owned(),
        _ if key.ends_with("_bytes_per_s") => key.replace("_bytes_per_s", " speed"),
        _ if key.contains('.') => key.to_owned(),
        _ => {
            let stem = ["_ms", "_s", "_pct"].iter().find_map(|unit| key.strip_suffix(unit)).unwrap_or(key);
            stem.replace("_bytes", " size").replace('_', " ")
        }
    }
}

/// Names a parameter with its value, as a part of a case's name: `64 KiB records`, `16 partitions`, `linger 5 ms`.
pub fn describe(key: &str, value: &Value) -> String {
    const COUNTS: [&str; 10] =
        ["topics", "partitions", "producers", "groups", "members", "nodes", "zones", "replicas", "workers", "keys"];
    let name = value_name(key, value);
    match (key, value) {
        ("record_bytes", _) => format!("{name} records"),
        (_, Value::Number(_)) if COUNTS.contains(&key) => count(name.as_str(), key.trim_end_matches('s')),
        ("codec" | "kind" | "durability" | "events", Value::String(_)) => name,
        ("codec" | "keys" | "events" | "zones", Value::Null) => format!("no {key}"),
        (_, Value::Null) => format!("default {}", key_name(key)),
        (_, Value::Bool(is_on)) => format!("{} {}", key_name(key), if *is_on { "on" } else { "off" }),
        _ => format!("{} {name}", key_name(key)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn values_take_units_and_are_named_with_them() {
        for (key, given, stored, name) in [
            ("record_bytes", "64 KiB", json!(65_536), "64 KiB records"),
            ("record_bytes", "100..1kB", json!("100..1000"), "100–1000 B records"),
            ("segment_bytes", "1GB", json!(1_000_000_000), "segment size 1,000,000,000 B"),
            ("rate_per_s", "1.1k/s", json!(1100), "offered rate 1,100/s"),
            ("link_bytes_per_s", "1 Gbit/s", json!(125_000_000), "link speed 125 MB/s"),
            ("linger_ms", "1 s", json!(1000), "linger 1000 ms"),
            ("round_s", "5 min", json!(300.0), "round 300 s"),
            ("compressible_pct", "50%", json!(50), "compressible 50%"),
            ("keys", "10k", json!(10_000), "10,000 keys"),
            ("topics", "1", json!(1), "1 topic"),
            ("codec", "none", Value::Null, "no codec"),
            ("kafka.num.io.threads", "4", json!("4"), "kafka.num.io.threads 4"),
        ] {
            let value = &Case::default().with(key, &json!(given)).unwrap().parameters()[key];
            assert_eq!((value, describe(key, value).as_str()), (&stored, name));
        }
    }
}
