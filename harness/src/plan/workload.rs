//! Workloads describe the load that is applied to every system. They are defined in `harness/workloads/*.toml`.
//!
//! ```toml
//! about = "…"
//! [[case]]
//! kind = "burst"              # any field of `Case`; the others keep their defaults
//! producers = [1, 2, 4]       # a list makes one case per value, and several lists one per combination
//! systems = ["walrus"]        # only these (default: all)
//! ```

use std::collections::HashSet;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::results::case::Case;

/// The built-in workloads.
const TEXTS: [(&str, &str); 24] = [
    ("writes-burst", include_str!("../../workloads/writes-burst.toml")),
    ("sustained", include_str!("../../workloads/sustained.toml")),
    ("writes-synced", include_str!("../../workloads/writes-synced.toml")),
    ("typical", include_str!("../../workloads/typical.toml")),
    ("typical-fanout", include_str!("../../workloads/typical-fanout.toml")),
    ("typical-backlog", include_str!("../../workloads/typical-backlog.toml")),
    ("typical-replicated", include_str!("../../workloads/typical-replicated.toml")),
    ("typical-tls", include_str!("../../workloads/typical-tls.toml")),
    ("typical-tiered", include_str!("../../workloads/typical-tiered.toml")),
    ("latency", include_str!("../../workloads/latency.toml")),
    ("read", include_str!("../../workloads/read.toml")),
    ("read-backlog", include_str!("../../workloads/read-backlog.toml")),
    ("scaling", include_str!("../../workloads/scaling.toml")),
    ("cluster", include_str!("../../workloads/cluster.toml")),
    ("failover", include_str!("../../workloads/failover.toml")),
    ("transactions", include_str!("../../workloads/transactions.toml")),
    ("transactions-slow-fsync", include_str!("../../workloads/transactions-slow-fsync.toml")),
    ("compaction", include_str!("../../workloads/compaction.toml")),
    ("quiet-partitions", include_str!("../../workloads/quiet-partitions.toml")),
    ("codecs", include_str!("../../workloads/codecs.toml")),
    ("queue", include_str!("../../workloads/queue.toml")),
    ("queue-slow-fsync", include_str!("../../workloads/queue-slow-fsync.toml")),
    ("offsets-slow-fsync", include_str!("../../workloads/offsets-slow-fsync.toml")),
    ("trickle-slow-fsync", include_str!("../../workloads/trickle-slow-fsync.toml")),
];

/// A named list of cases.
#[derive(Debug, Clone, PartialEq)]
pub struct Workload {
    /// Name as in the CSV.
    pub name: String,
    /// A one-line description.
    pub about: String,
    /// Each case, with the only systems that may run it. An empty list means all.
    pub cases: Vec<(Case, Vec<String>)>,
}

/// An error while loading a workload.
#[derive(Debug, thiserror::Error)]
pub enum WorkloadError {
    #[error("unknown workload `{0}`; choose one of {1}")]
    Unknown(String, String),
    /// The workload's definition is invalid.
    #[error("workload {0}: {1}")]
    Bad(String, String),
}

/// Returns the names of all workloads.
pub fn names() -> impl Iterator<Item = &'static str> {
    TEXTS.iter().map(|(name, _)| *name)
}

/// Loads the workload `name`. A non-empty `rates_per_s` overrides its rates.
pub fn find(name: &str, rates_per_s: &[u64]) -> Result<Workload, WorkloadError> {
    let (_, text) = TEXTS
        .iter()
        .find(|(known, _)| *known == name)
        .ok_or_else(|| WorkloadError::Unknown(name.to_owned(), names().collect::<Vec<_>>().join(", ")))?;
    parse(name, text, rates_per_s).map_err(|why| WorkloadError::Bad(name.to_owned(), why))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    about: String,
    case: Vec<Cases>,
}

/// A `[[case]]` table.
#[derive(Deserialize)]
struct Cases {
    #[serde(default)]
    systems: Vec<String>,
    #[serde(flatten)]
    parameters: Map<String, Value>,
}

fn parse(name: &str, text: &str, rates_per_s: &[u64]) -> Result<Workload, String> {
    let file: File = toml::from_str(text).map_err(|error| error.to_string())?;
    let mut cases = Vec::new();
    for Cases { systems, mut parameters } in file.case {
        if let Some(rates) = parameters.get_mut("rate_per_s").filter(|_| !rates_per_s.is_empty()) {
            *rates = json!(rates_per_s);
        }
        cases.extend(expand(&parameters)?.into_iter().map(|case| (case, systems.clone())));
    }

    let mut keys = HashSet::new();
    if let Some((case, _)) = cases.iter().find(|(case, _)| !keys.insert(case.key())) {
        return Err(format!("two cases would have the run id `{}`; put them into separate workloads", case.key()));
    }
    Ok(Workload { name: name.to_owned(), about: file.about, cases })
}

/// Returns one case for each combination of the parameters' values.
fn expand(parameters: &Map<String, Value>) -> Result<Vec<Case>, String> {
    let mut cases = vec![Case::default()];
    for (key, value) in parameters {
        let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        if values.is_empty() {
            return Err(format!("`{key}` is an empty list"));
        }
        let combinations = cases.iter().flat_map(|case| values.iter().map(move |value| with(case, key, value)));
        cases = combinations.collect::<Result<_, _>>()?;
    }
    cases.iter().try_for_each(Case::check)?;
    Ok(cases)
}

/// Returns `case` with another value for one parameter.
fn with(case: &Case, key: &str, value: &Value) -> Result<Case, String> {
    let mut fields = json!(case);
    let field = fields.get_mut(key).ok_or_else(|| format!("unknown key `{key}`; see docs/benchmark-workloads.md"))?;
    *field = value.clone();
    serde_json::from_value(fields).map_err(|error| format!("`{key}`: {error}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn every_workload_parses() {
        for name in names() {
            find(name, &[]).unwrap();
        }
        assert!(find("wirtes", &[]).unwrap_err().to_string().contains("writes-burst"));
    }

    fn cases(parameters: &str) -> Result<Vec<Case>, String> {
        let workload = parse("mine", &format!("about = ''\n[[case]]\n{parameters}"), &[])?;
        Ok(workload.cases.into_iter().map(|(case, _)| case).collect())
    }

    #[test]
    fn lists_make_a_case_for_each_combination_and_change_no_other_parameter() {
        let expected =
            [(1, 1), (1, 3), (16, 1), (16, 3)].map(|(topics, nodes)| Case { topics, nodes, ..Case::default() });
        let found: HashSet<Case> = cases("topics = [1, 16]\nnodes = [1, 3]").unwrap().into_iter().collect();
        assert_eq!(found, HashSet::from(expected));
    }

    #[test]
    fn a_parameter_that_is_unknown_missing_or_without_effect_is_refused_by_name() {
        for (parameters, problem) in [
            ("partition = 4", "unknown key `partition`"),
            ("codec = 'zip'", "`codec`: unknown variant"),
            ("kind = 'tail'", "needs `rate_per_s`"),
            ("workers = 4", "cannot have `workers`"),
            ("partitions = []", "`partitions` is an empty list"),
            ("partitions = [1, 16]", "two cases would have the run id"),
            ("topics = 0", "must be at least 1"),
            ("latency_settings = true\ndurability = 'synced'", "`latency_settings` replaces"),
            ("replicas = 3", "`replicas` must be"),
        ] {
            let error = cases(parameters).unwrap_err();
            assert!(error.contains(problem), "{error}");
        }
    }
}
