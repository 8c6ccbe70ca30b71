//! Test helpers that pin the formats that nodes store and send.
//!
//! Stored and transmitted JSON is derived from Rust names, so a rename can change a format, and a renamed
//! `#[serde(default)]` field silently loads as its default. Each type has one fixture: a JSON array of values, in which
//! every variant occurs and every field has a non-default value at least once.
//!
//! The values of a released [feature level](crate::level) must stay: keep an old name with a `rename` attribute, and
//! only add values. After adding one, run the tests with `UPDATE_GOLDEN=1`, which rewrites every fixture as the code
//! now writes it. `make check SUITE=upgrade` fails if a fixture has lost a value of the previous release.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs};

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use crate::golden_fixture as fixture;

/// The expected form of some values. It comes from [`fixture!`], or from a string.
#[derive(Clone, Copy)]
pub struct Fixture {
    pub text: &'static str,
    /// The source file of the test, and the path from its folder to the fixture.
    pub file: Option<(&'static str, &'static str)>,
}

/// Includes the [`Fixture`](crate::golden::Fixture) at a path that is relative to the calling file.
#[macro_export]
macro_rules! golden_fixture {
    ($path:literal) => {
        $crate::golden::Fixture { text: include_str!($path), file: Some((file!(), $path)) }
    };
}

impl From<&'static str> for Fixture {
    fn from(text: &'static str) -> Self {
        Fixture { text, file: None }
    }
}

impl Fixture {
    /// Returns the values of a JSON fixture.
    #[track_caller]
    pub fn decode<T: Deserialize<'static>>(self) -> Vec<T> {
        serde_json::from_str(self.text).expect("the fixture suits the type; edit it if the format has changed")
    }

    /// Returns the text, after replacing the file with `current` if `UPDATE_GOLDEN` is set.
    fn updated(self, current: impl FnOnce() -> String) -> String {
        let Some((source, path)) = self.file.filter(|_| env::var_os("UPDATE_GOLDEN").is_some()) else {
            return self.text.to_owned();
        };
        // The source's path starts at the root of the workspace, but a test runs in the folder of its package.
        let package = env::current_dir().expect("the test has a working directory");
        let root = package.ancestors().find(|dir| dir.join(source).exists()).expect("the source exists");
        let text = current();
        fs::write(root.join(Path::new(source).with_file_name(path)), &text).expect("the fixture is writable");
        text
    }

    /// Returns the values of a JSON fixture of `T`, which is written with one value per line.
    fn values<T: Serialize + Deserialize<'static>>(self) -> Vec<Value> {
        let text = self.updated(|| {
            let line = |value: &T| serde_json::to_string(value).expect("serializes");
            let lines: Vec<String> = self.decode().iter().map(line).collect();
            format!("[\n  {}\n]\n", lines.join(",\n  "))
        });
        serde_json::from_str(&text).expect("the fixture is a JSON array")
    }
}

/// The fields of each of openraft's structs, in alphabetical order. They ignore unknown fields, so only these fixtures
/// notice when a new version of openraft changes them.
const OPENRAFT_STRUCTS: [&str; 10] = [
    "addr",
    "committed leader_id",
    "configs nodes",
    "entries leader_commit prev_log_id vote",
    "index leader_id",
    "last_log_id vote vote_granted",
    "log_id membership",
    "log_id payload",
    "node_id term",
    "vote",
];

/// Asserts that every value in `fixture` is unchanged by a round trip through `T`, that the fixture contains every
/// variant of every enum that occurs in it, and that an unknown field is rejected everywhere. A node that dropped such
/// a field would diverge from the others.
#[track_caller]
pub fn check<T: Serialize + Deserialize<'static>>(fixture: impl Into<Fixture>) {
    check_except::<T>(fixture, &[]);
}

/// Like [`check`], but an enum that has a variant named in `partial` need not be complete. For enums that belong to
/// a dependency or have their own fixture.
#[track_caller]
pub fn check_except<T: Serialize + Deserialize<'static>>(fixture: impl Into<Fixture>, partial: &[&str]) {
    let values = fixture.into().values::<T>();
    check_round_trip::<T>(&values, partial);
    for value in values {
        for (pointer, part) in parts(&value, "") {
            let Some(fields) = part.as_object() else { continue };
            let names = fields.keys().map(String::as_str).collect::<BTreeSet<_>>();
            let is_foreign = OPENRAFT_STRUCTS.iter().any(|known| known.split(' ').eq(names.iter().copied()));
            let mut probe = value.clone();
            probe.pointer_mut(&pointer).expect("exists")["?"] = Value::Null;
            assert!(is_foreign || decode::<T>(&probe).is_err(), "{part} lacks #[serde(deny_unknown_fields)]");
        }
    }
}

/// Like [`check`], but allows unknown fields. For files that never leave their node, and for stored
/// records whose reader would otherwise skip them.
#[track_caller]
pub fn check_local<T: Serialize + Deserialize<'static>>(fixture: impl Into<Fixture>) {
    check_round_trip::<T>(&fixture.into().values::<T>(), &[]);
}

/// Asserts that `fixture` lists these binary messages in hexadecimal, one per line.
#[track_caller]
pub fn check_bytes(fixture: impl Into<Fixture>, messages: impl IntoIterator<Item = Vec<u8>>) {
    let mut found = String::new();
    for message in messages {
        message.iter().try_for_each(|byte| write!(found, "{byte:02x}")).expect("a string accepts any text");
        found.push('\n');
    }
    assert_eq!(found, fixture.into().updated(|| found.clone()), "the binary format has changed");
}

/// Returns the bytes that `write` produces.
pub fn written(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut bytes);
    bytes
}

#[track_caller]
fn check_round_trip<T: Serialize + Deserialize<'static>>(values: &[Value], partial: &[&str]) {
    assert!(!values.is_empty(), "the fixture is empty");
    // Maps all variants of an enum to those that the fixture contains.
    let mut enums: BTreeMap<Vec<String>, BTreeSet<String>> = BTreeMap::new();
    for value in values {
        let decoded = decode::<T>(value).unwrap_or_else(|error| panic!("cannot deserialize {value}: {error}"));
        assert_eq!(&serde_json::to_value(decoded).expect("serializes"), value, "the JSON format has changed");
        for (pointer, part) in parts(value, "") {
            if let Some(tag) = possible_tag(part)
                && let Some(variants) = variants_at::<T>(value, &pointer)
            {
                enums.entry(variants).or_default().insert(tag.clone());
            }
        }
    }
    for (variants, found) in enums {
        let is_partial = variants.iter().any(|name| partial.contains(&name.as_str()));
        let missing: Vec<_> = variants.iter().filter(|name| !found.contains(*name)).collect();
        assert!(is_partial || missing.is_empty(), "the fixture lacks the variants {missing:?}");
    }
}

/// Leaks the text, so that `T` may borrow from it.
fn decode<T: Deserialize<'static>>(value: &Value) -> serde_json::Result<T> {
    serde_json::from_str(value.to_string().leak())
}

/// Returns `value` and everything in it, each with its JSON pointer.
fn parts<'a>(value: &'a Value, pointer: &str) -> Vec<(String, &'a Value)> {
    let children: Vec<(String, &Value)> = match value {
        Value::Array(items) => items.iter().enumerate().map(|(at, item)| (at.to_string(), item)).collect(),
        Value::Object(fields) => {
            fields.iter().map(|(key, field)| (key.replace('~', "~0").replace('/', "~1"), field)).collect()
        }
        _ => Vec::new(),
    };
    let nested = children.into_iter().flat_map(|(key, child)| parts(child, &format!("{pointer}/{key}")));
    std::iter::once((pointer.to_owned(), value)).chain(nested).collect()
}

/// Returns the tag if `value` could be an enum: a string, or an object with one key.
fn possible_tag(value: &Value) -> Option<&String> {
    match value {
        Value::String(text) => Some(text),
        Value::Object(fields) => fields.keys().next().filter(|_| fields.len() == 1),
        _ => None,
    }
}

/// Returns the variants of the enum at `pointer`, if there is one. Serde lists them when it rejects an unknown tag.
fn variants_at<T: Deserialize<'static>>(value: &Value, pointer: &str) -> Option<Vec<String>> {
    let mut probe = value.clone();
    *probe.pointer_mut(pointer)? = "?".into();
    let error = decode::<T>(&probe).err()?.to_string();
    let expected = error.strip_prefix("unknown variant `?`")?;
    Some(expected.split('`').skip(1).step_by(2).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Sample {
        #[serde(default)]
        results: Vec<Result<u8, u8>>,
    }

    #[test]
    #[should_panic(expected = "the JSON format has changed")]
    fn detects_a_renamed_default_field() {
        check::<Sample>(r#"[{"outcomes": [{"Ok": 1}, {"Err": 2}]}]"#);
    }

    #[test]
    #[should_panic(expected = "deny_unknown_fields")]
    fn detects_a_struct_that_drops_unknown_fields() {
        check::<Sample>(r#"[{"results": [{"Ok": 1}]}, {"results": [{"Err": 2}]}]"#);
    }

    #[test]
    #[should_panic(expected = r#"lacks the variants ["Err"]"#)]
    fn detects_a_missing_nested_variant() {
        check::<Sample>(r#"[{"results": [{"Ok": 1}]}]"#);
    }
}
