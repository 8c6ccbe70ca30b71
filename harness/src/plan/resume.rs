//! Checks that a run can be resumed.
//!
//! A resumed run keeps its existing rows, so new rows must be measured with the same binaries, settings and durations.
//! A fingerprint of these is stored in `env.json`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::{Map, Value, json};
use walrus_drivers::Tools;

use crate::plan::profile::Profile;
use crate::results;
use crate::results::ENV_FILE;

/// Computes the fingerprint: one named value for each input that affects the results. `settings` is keyed by system.
pub fn of(tools: &Tools, profile: &Profile, settings: &BTreeMap<String, Value>) -> Value {
    // The harness binary is excluded: it varies with its cargo features, and its embedded engine matches the broker's.
    let programs = [("walrus", &tools.walrus_bin), ("the baseline", &tools.baseline_bin)];
    // An unreadable binary cannot run either, and the preflight check reports it.
    let of_file = |path: &Path| fs::read(path).ok().map(|bytes| checksum(&bytes));
    let programs = programs.into_iter().filter_map(|(name, path)| Some((name.to_owned(), of_file(path.as_deref()?)?)));
    let of_table =
        |(name, table): (&String, &Value)| (format!("settings of {name}"), checksum(table.to_string().as_bytes()));
    let seconds = ("seconds".to_owned(), json!(seconds(profile)));
    Value::Object(programs.chain(settings.iter().map(of_table)).chain([seconds]).collect())
}

fn checksum(bytes: &[u8]) -> Value {
    json!(format!("{:016x}", crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, bytes)))
}

/// Describes the durations and volumes. The text is part of stored fingerprints.
fn seconds(profile: &Profile) -> String {
    let Profile { closed_s_max, sustained_s, timed_s, open_s, open_warmup_s, .. } = profile;
    let Profile { warmup_window_s, warmup_s_max, retention_bytes_max, burst_bytes_max, .. } = profile;
    format!(
        "closed loops {closed_s_max} s at most, sustained {sustained_s} s, timed {timed_s} s, open {open_s} s after \
         {open_warmup_s} s; brokers warmed for {warmup_s_max} s at most, in windows of {warmup_window_s} s; \
         retention {retention_bytes_max} and bursts {burst_bytes_max} at most"
    )
}

/// Fails if `out` holds rows that were measured with a different fingerprint.
pub fn check(out: &Path, now: &Value) -> Result<(), String> {
    if !results::has_rows(out) {
        return Ok(());
    }
    let env = results::read_env(&out.join(ENV_FILE)).map_err(|error| error.to_string())?;
    // Each resumption stores its own fingerprint.
    let parts = std::iter::once(&env).chain(env["continued"].as_array().into_iter().flatten());
    let mut changed: Vec<&str> = parts
        .flat_map(|part| part["fingerprint"].as_object().map_or(vec!["programs"], |before| changes(before, now)))
        .collect();
    changed.sort_unstable();
    changed.dedup();
    if changed.is_empty() {
        return Ok(());
    }
    Err(format!(
        "cannot resume {}: its rows were measured with a different configuration ({}); choose another directory with \
         --out",
        out.display(),
        changed.join(", ")
    ))
}

/// Returns the keys whose values differ. A key that only one side has cannot affect the other side's rows.
fn changes<'b>(before: &'b Map<String, Value>, now: &Value) -> Vec<&'b str> {
    let differs = |name: &str, value: &Value| now.get(name).is_some_and(|now| now != value);
    before.iter().filter(|(name, value)| differs(name, value)).map(|(name, _)| name.as_str()).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::plan::profile;
    use crate::results::csv;

    /// Returns the fingerprint for the given broker binary contents, Kafka setting and duration.
    fn fingerprint(broker: &str, setting: u32, sustained_s: f64) -> Value {
        let dir = tempfile::tempdir().unwrap();
        let walrus_bin = dir.path().join("walrus");
        fs::write(&walrus_bin, broker).unwrap();
        let tools = Tools { walrus_bin: Some(walrus_bin), ..Tools::default() };
        let profile = Profile { sustained_s, ..profile::find("smoke").unwrap() };
        of(&tools, &profile, &BTreeMap::from([("kafka".to_owned(), json!({ "tuned": { "linger.ms": setting } }))]))
    }

    #[test]
    fn resuming_requires_the_same_fingerprint_and_reports_what_changed() {
        let out = tempfile::tempdir().unwrap();
        let before = fingerprint("a build", 5, 2.0);
        fs::write(out.path().join(ENV_FILE), json!({ "fingerprint": before }).to_string()).unwrap();
        let another = fingerprint("another build", 5, 2.0);
        assert_eq!(check(out.path(), &another), Ok(()), "nothing was measured yet");

        fs::write(out.path().join(csv::SUMMARY_FILE), "").unwrap();
        assert_eq!(check(out.path(), &before), Ok(()));
        let resumed = json!({ "fingerprint": before, "continued": [{ "fingerprint": { "settings of mine": 1 } }] });
        fs::write(out.path().join(ENV_FILE), resumed.to_string()).unwrap();
        assert_eq!(check(out.path(), &before), Ok(()));
        assert!(check(out.path(), &json!({ "settings of mine": 2 })).is_err(), "a system that was added later");
        for (now, changed) in [
            (another, "(walrus)"),
            (fingerprint("a build", 6, 2.0), "(settings of kafka)"),
            (fingerprint("a build", 5, 3.0), "(seconds)"),
        ] {
            let rejected = check(out.path(), &now).unwrap_err();
            assert!(rejected.contains(changed) && rejected.contains("another directory with --out"), "{rejected}");
        }
    }

    #[test]
    fn a_run_without_a_fingerprint_is_not_resumed() {
        let out = tempfile::tempdir().unwrap();
        fs::write(out.path().join(csv::SUMMARY_FILE), "").unwrap();
        assert!(check(out.path(), &fingerprint("a build", 5, 2.0)).is_err());
    }
}
