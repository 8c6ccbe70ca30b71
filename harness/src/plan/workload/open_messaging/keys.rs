//! The keys of a YAML file or of a block of Java properties, each with the place where it was written.

use std::collections::BTreeMap;
use std::str::FromStr;

use saphyr_parser::{Event, Parser};

/// The keys that have a value, and have not been taken yet.
#[derive(Debug, Clone, Default)]
pub(super) struct Keys {
    /// The value and the place of each key. A list or a map is `None`.
    left: BTreeMap<String, (Option<String>, String)>,
    origin: String,
    /// The place of the key that was taken last, or the file if it was missing.
    pub(super) place: String,
}

impl Keys {
    /// Reads a file that is one YAML map.
    pub(super) fn of_yaml(file: &str, text: &str) -> Result<Keys, String> {
        let mut left = BTreeMap::new();
        let mut key: Option<(String, String)> = None;
        let mut depth = 0;
        for event in Parser::new_from_str(text) {
            let (event, span) =
                event.map_err(|error| format!("{file}:{}: invalid YAML: {}", error.marker().line(), error.info()))?;
            let place = format!("{file}:{}", span.start.line());
            let value = match (event, depth, key.is_some()) {
                (Event::MappingStart(..), 0, _) | (Event::MappingStart(..) | Event::SequenceStart(..), _, true) => {
                    depth += 1;
                    continue;
                }
                (Event::Scalar(name, ..), 1, false) => {
                    key = Some((name.into_owned(), place));
                    continue;
                }
                (Event::MappingEnd | Event::SequenceEnd, ..) => {
                    depth -= 1;
                    key.take_if(|_| depth == 1);
                    continue;
                }
                (Event::Scalar(value, ..), 1, true) => Some(value.into_owned()),
                (Event::Scalar(..) | Event::Alias(_), _, true) => None,
                (Event::MappingStart(..) | Event::SequenceStart(..) | Event::Scalar(..) | Event::Alias(_), ..) => {
                    return Err(format!("{place}: a file of OpenMessaging Benchmark is one map of keys and values"));
                }
                _ => continue,
            };

            let is_nested = depth > 1;
            let Some((name, place)) = (if is_nested { key.clone() } else { key.take() }) else { continue };
            let is_null = value.as_deref().is_some_and(|value| ["", "~", "null"].contains(&value.trim()));
            if !is_null && left.insert(name.clone(), (value, place.clone())).is_some() && !is_nested {
                return Err(format!("{place}: `{name}` appears twice; remove one"));
            }
        }
        Ok(Keys { left, origin: file.to_owned(), place: file.to_owned() })
    }

    /// Takes a key whose value has a Java property on each line, and returns those.
    pub(super) fn properties(&mut self, key: &str) -> Result<Keys, String> {
        let text: String = self.take(key, "a text")?.unwrap_or_default();
        // A backslash continues a line, which is usual within a password's setting.
        let text = text.replace("\\\n", "");
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', '!']));
        let property = |line: &str| {
            let (name, value) = line.split_once(['=', ':', ' ']).unwrap_or((line, ""));
            (name.to_owned(), (Some(value.trim_start_matches(['=', ':', ' ']).to_owned()), self.place.clone()))
        };
        Ok(Keys { left: lines.map(property).collect(), origin: self.origin.clone(), place: self.place.clone() })
    }

    /// Adds those of the `defaults` that are missing.
    pub(super) fn or(mut self, defaults: &Keys) -> Keys {
        self.left = defaults.left.clone().into_iter().chain(self.left).collect();
        self
    }

    /// Removes a key and parses its value. `expected` describes a valid one in the error.
    pub(super) fn take<T: FromStr>(&mut self, key: &str, expected: &str) -> Result<Option<T>, String> {
        self.place.clone_from(&self.origin);
        let Some((text, place)) = self.left.remove(key) else { return Ok(None) };
        let text = text.ok_or_else(|| format!("{place}: `{key}` must have a single value"))?;
        let value = text.parse().map_err(|_| format!("{place}: `{key}` cannot be {text}: expected {expected}"))?;
        self.place = place;
        Ok(Some(value))
    }

    pub(super) fn count(&mut self, key: &str, default: u64) -> Result<u64, String> {
        Ok(self.take::<u32>(key, "a whole number")?.map_or(default, u64::from))
    }

    pub(super) fn flag(&mut self, key: &str) -> Result<Option<bool>, String> {
        let text: Option<String> = self.take(key, "true or false")?;
        let invalid = |_| format!("{}: `{key}` must be true or false", self.place);
        text.map(|text| text.to_ascii_lowercase().parse().map_err(invalid)).transpose()
    }

    /// Removes a key whatever its value. Returns true if it was there.
    pub(super) fn discard(&mut self, key: &str) -> bool {
        self.left.remove(key).is_some()
    }

    /// Fails if one of these keys is there.
    pub(super) fn refuse(&self, keys: &[&str], remedy: &str) -> Result<(), String> {
        match self.left().find(|(key, _)| keys.contains(key)) {
            Some((key, place)) => {
                Err(format!("{place}: `{key}` is not supported, and would change the load; {remedy}"))
            }
            None => Ok(()),
        }
    }

    /// Returns the name and the place of each key that has not been taken.
    pub(super) fn left(&self) -> impl Iterator<Item = (&str, &str)> {
        self.left.iter().map(|(key, (_, place))| (key.as_str(), place.as_str()))
    }
}
