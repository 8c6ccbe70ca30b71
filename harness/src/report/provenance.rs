//! Presents `env.json` in the report: machine, versions, command line and warnings.
//!
//! The page lists the whole file, so new fields appear without a change here.

use maud::Html;
use serde_json::Value;

use super::html::table;
use crate::results::labels::count;
use crate::results::units::human_bytes;

/// Describes the machine and the run in one line: `AMD EPYC, 2 cores, 23.5 GiB, ext4, kernel 6.18 · quick profile · …`.
pub fn summary(env: &Value) -> String {
    let text = |path: &str| env.pointer(path).and_then(Value::as_str).map(str::to_owned);
    let time = |name: &str| chrono::DateTime::parse_from_rfc3339(env[name].as_str()?).ok();
    let duration = match (time("started_utc"), time("ended_utc")) {
        (Some(_), None) => Some("not finished".to_owned()),
        // The time between the parts of a resumed run is not part of it.
        (Some(_), _) if env["continued"].is_array() || env["resumed"] == true => Some("resumed".to_owned()),
        (Some(start), Some(end)) => Some(format!("{} min", ((end - start).num_seconds() + 59) / 60)),
        (None, _) => None,
    };
    let machine = [
        text("/machine/cpu"),
        env["machine"]["cores"].as_u64().map(|cores| count(cores, "core")),
        env["machine"]["memory_bytes"].as_f64().map(human_bytes),
        text("/filesystem/kind"),
        text("/machine/kernel").map(|kernel| format!("kernel {kernel}")),
    ];
    let join = |parts: &[Option<String>], separator: &str| {
        let parts: Vec<&str> = parts.iter().flatten().map(String::as_str).collect();
        (!parts.is_empty()).then(|| parts.join(separator))
    };
    let parts = [
        join(&machine, ", "),
        join(&[text("/profile").map(|profile| format!("{profile} profile")), duration], ", "),
        time("started_utc").map(|start| start.date_naive().to_string()),
        text("/git_revision").filter(|revision| !revision.contains(' ')).map(|revision| format!("revision {revision}")),
    ];
    join(&parts, " · ").unwrap_or_else(|| "unknown machine".to_owned())
}

/// Returns the version of the local Kafka broker: `Kafka 4.4.0 on Java 17.0.15`.
pub fn kafka_version(env: &Value) -> Option<String> {
    // The client's version follows the comma.
    let broker = env["versions"]["kafka"].as_str()?.split(',').next()?;
    Some(format!("Kafka {}", broker.trim_start_matches("Apache Kafka ")))
}

/// Returns the distinct entries of a list in `env.json`, over the run and all its resumptions.
fn list<'v>(env: &'v Value, name: &str) -> Vec<&'v Value> {
    let parts = std::iter::once(env).chain(env["continued"].as_array().into_iter().flatten());
    let mut all = Vec::new();
    for entry in parts.filter_map(|part| part[name].as_array()).flatten() {
        if !all.contains(&entry) {
            all.push(entry);
        }
    }
    all
}

/// Describes each workload that could not run, with the reason.
pub fn skipped(env: &Value) -> Vec<String> {
    let describe = |entry: &Value| {
        let [workload, system, reason] =
            ["workload", "system", "reason"].map(|name| entry[name].as_str().unwrap_or(""));
        format!("{workload}{}{system}: {reason}", if system.is_empty() || workload.is_empty() { "" } else { " on " })
    };
    list(env, "skipped").into_iter().map(describe).collect()
}

/// Returns the distinct warnings of the run and all its resumptions.
///
/// Each resumption measures the machine again, so of warnings that differ only in their numbers, the first is kept.
pub fn warnings(env: &Value) -> Vec<String> {
    let wording = |text: &str| text.split(' ').filter(|word| word.contains(char::is_alphabetic)).collect::<String>();
    let mut seen = std::collections::HashSet::new();
    list(env, "warnings").into_iter().map(plain).filter(|text| seen.insert(wording(text))).collect()
}

/// Renders a table of each system's version and licence.
pub fn systems(env: &Value) -> Html {
    let warnings = warnings(env);
    let is_missing = |system: &str| warnings.iter().any(|words| words.starts_with(&format!("{system} is missing")));
    let row = |(system, version): (&String, &Value)| {
        let version = if is_missing(system) { "not run" } else { version.as_str().unwrap_or_default() };
        [system.as_str(), version, env["licences"][system].as_str().unwrap_or("unknown")].map(str::to_owned).into()
    };
    let rows: Vec<Vec<String>> = env["versions"].as_object().into_iter().flatten().map(row).collect();
    table("Systems", &["System", "Version", "Licence"], &rows)
}

/// Flattens `env.json` into name-value pairs, joining nested names with dots.
pub fn flatten(env: &Value) -> Vec<(String, String)> {
    let mut pairs = Vec::new();
    collect("", env, &mut pairs);
    pairs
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
    fn warnings_are_deduplicated_across_resumptions() {
        let env = serde_json::json!({"warnings": ["a"], "continued": [{"warnings": ["b", "a"]}, {}]});
        assert_eq!(warnings(&env), ["a", "b"]);
        let env = serde_json::json!({"warnings": ["v1: 9 MB"], "continued": [{"warnings": ["v1: 10 MB", "v2: 9 MB"]}]});
        assert_eq!(warnings(&env), ["v1: 9 MB", "v2: 9 MB"]);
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
