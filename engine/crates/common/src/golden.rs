//! Test helper that pins JSON formats.
//!
//! Stored and transmitted JSON is derived from Rust names, so a rename can change a format, and a renamed
//! `#[serde(default)]` field silently loads as its default. A fixture is a JSON array of values of one type, in which
//! every variant occurs and every field has a non-default value at least once. If a test fails after a rename, add
//! `#[serde(rename = "...")]` and leave the fixture unchanged. Extend a fixture when you add a field or a variant.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Asserts that every value in `fixture` is unchanged by a round trip through `T`, and that the fixture contains
/// every variant of every enum that occurs in it.
#[track_caller]
pub fn check<T: Serialize + Deserialize<'static>>(fixture: &str) {
    check_except::<T>(fixture, &[]);
}

/// Like [`check`], but an enum that has a variant named in `partial` need not be complete. For enums that belong to
/// a dependency or have their own fixture.
#[track_caller]
pub fn check_except<T: Serialize + Deserialize<'static>>(fixture: &str, partial: &[&str]) {
    let values: Vec<Value> = serde_json::from_str(fixture).expect("the fixture is a JSON array");
    assert!(!values.is_empty(), "the fixture is empty");
    // Maps all variants of an enum to those that the fixture contains.
    let mut enums: BTreeMap<Vec<String>, BTreeSet<String>> = BTreeMap::new();
    for value in &values {
        let decoded = decode::<T>(value).unwrap_or_else(|error| panic!("cannot deserialize {value}: {error}"));
        assert_eq!(&serde_json::to_value(decoded).expect("serializes"), value, "the JSON format has changed");
        for (pointer, tag) in possible_tags(value, "") {
            if let Some(variants) = variants_at::<T>(value, &pointer) {
                enums.entry(variants).or_default().insert(tag);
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

/// Returns the JSON pointer and tag of everything that could be an enum: strings, and objects with one key.
fn possible_tags(value: &Value, pointer: &str) -> Vec<(String, String)> {
    let (tag, children): (_, Vec<(String, &Value)>) = match value {
        Value::String(text) => (Some(text), Vec::new()),
        Value::Array(items) => (None, items.iter().enumerate().map(|(at, item)| (at.to_string(), item)).collect()),
        Value::Object(fields) => (
            fields.keys().next().filter(|_| fields.len() == 1),
            fields.iter().map(|(key, field)| (key.replace('~', "~0").replace('/', "~1"), field)).collect(),
        ),
        _ => (None, Vec::new()),
    };
    let nested = children.into_iter().flat_map(|(key, child)| possible_tags(child, &format!("{pointer}/{key}")));
    tag.map(|tag| (pointer.to_owned(), tag.clone())).into_iter().chain(nested).collect()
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
    #[should_panic(expected = r#"lacks the variants ["Err"]"#)]
    fn detects_a_missing_nested_variant() {
        check::<Sample>(r#"[{"results": [{"Ok": 1}]}]"#);
    }
}
