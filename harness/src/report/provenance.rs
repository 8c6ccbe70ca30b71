//! Presents `env.json` in the report: machine, versions, command line and warnings.
//!
//! The page lists the whole file, so new fields appear without a change here. Only the command line, the warnings and
//! the systems are looked up by name.

use maud::Markup;
use serde_json::Value;

use super::html::{Cell, table};
use crate::results::units::human_bytes;

/// Returns the command line of the run.
pub fn command_line(env: &Value) -> Option<String> {
    match find(env, "command_line").or_else(|| find(env, "command"))? {
        Value::String(text) => Some(text.clone()),
        Value::Array(words) => Some(words.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" ")),
        _ => None,
    }
}

/// Returns the distinct warnings of the run and all its resumptions.
pub fn warnings(env: &Value) -> Vec<String> {
    let parts = std::iter::once(env).chain(env["continued"].as_array().into_iter().flatten());
    let mut all: Vec<String> = Vec::new();
    for warning in parts.filter_map(|part| part["warnings"].as_array()).flatten().filter_map(Value::as_str) {
        if !all.iter().any(|known| known == warning) {
            all.push(warning.to_owned());
        }
    }
    all
}

/// Renders a table of each system's version and licence.
pub fn systems(env: &Value) -> Markup {
    let warnings = warnings(env);
    let is_missing = |system: &str| warnings.iter().any(|words| words.starts_with(&format!("{system} is missing")));
    let row = |(system, version): (&String, &Value)| {
        let version = if is_missing(system) { "not run" } else { version.as_str().unwrap_or_default() };
        vec![Cell::text(system), Cell::text(version), Cell::text(env["licences"][system].as_str().unwrap_or("unknown"))]
    };
    let rows: Vec<Vec<Cell>> = env["versions"].as_object().into_iter().flatten().map(row).collect();
    table("", "The systems, named after their directories.", &["System", "Version", "Licence"], &rows)
}

/// Flattens `env.json` into name-value pairs, joining nested names with dots.
pub fn flatten(env: &Value) -> Vec<(String, String)> {
    let mut pairs = Vec::new();
    collect("", env, &mut pairs);
    pairs
}

/// Returns the first value with this name at any depth, preferring outer levels.
pub fn find<'v>(value: &'v Value, name: &str) -> Option<&'v Value> {
    let Value::Object(map) = value else { return None };
    map.get(name).or_else(|| map.values().find_map(|inner| find(inner, name)))
}

fn collect(name: &str, value: &Value, pairs: &mut Vec<(String, String)>) {
    let join = |key: &str| if name.is_empty() { key.to_owned() } else { format!("{name}.{key}") };
    match value {
        Value::Null => {}
        Value::Object(map) => map.iter().for_each(|(key, inner)| collect(&join(key), inner, pairs)),
        Value::Array(items) if items.iter().any(|i| i.is_object() || i.is_array()) => {
            for (i, item) in items.iter().enumerate() {
                collect(&join(&i.to_string()), item, pairs);
            }
        }
        Value::Array(items) => pairs.push((name.to_owned(), items.iter().map(plain).collect::<Vec<_>>().join(" "))),
        other => pairs.push((name.to_owned(), readable(name, other))),
    }
}

/// Formats a value for display. Values whose name ends in `_bytes` are formatted as sizes.
pub fn readable(name: &str, value: &Value) -> String {
    let bytes = value.as_f64().filter(|_| name.ends_with("_bytes"));
    bytes.map_or_else(|| plain(value), human_bytes)
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_is_found_as_text_or_words_at_any_depth() {
        let words = serde_json::json!({"run": {"command_line": ["harness", "run"]}});
        assert_eq!(command_line(&words).as_deref(), Some("harness run"));
        let text = serde_json::json!({"command_line": "make bench-all"});
        assert_eq!(command_line(&text).as_deref(), Some("make bench-all"));
        assert_eq!(command_line(&Value::Null), None);
    }

    #[test]
    fn warnings_are_deduplicated_across_resumptions() {
        let env = serde_json::json!({"warnings": ["a"], "continued": [{"warnings": ["b", "a"]}, {}]});
        assert_eq!(warnings(&env), ["a", "b"]);
    }

    #[test]
    fn nested_values_are_listed_by_their_path() {
        let env = serde_json::json!({"cpu": {"model": "X", "cores": 2}, "flags": ["a", "b"]});
        let pairs = flatten(&env);
        assert!(pairs.contains(&("cpu.model".into(), "X".into())));
        assert!(pairs.contains(&("flags".into(), "a b".into())));
    }

    #[test]
    fn a_system_has_version_and_licence_in_one_row() {
        let html = systems(&serde_json::json!({
            "versions": {"kafka": "4.4.0", "nats": "2.15"},
            "licences": {"kafka": "Apache-2.0"},
            "warnings": ["nats is missing: it is not installed"],
        }))
        .into_string();
        assert!(html.lines().any(|row| row.contains("4.4.0") && row.contains("Apache-2.0")), "{html}");
        assert!(html.contains("not run") && !html.contains("2.15"), "{html}");
    }
}
