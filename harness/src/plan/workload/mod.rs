//! A workload is a file that describes the load for every system. The built-in ones are in `harness/workloads`.
//!
//! ```text
//! TOML file ─────────┐
//! OpenMessaging YAML ┼─▶ entries ──▶ one case per combination of list values ──▶ checked, and named by what differs
//! profile, --set ────┘   a later entry replaces an earlier one with the same key
//! ```
//!
//! **Invariant:** every entry keeps the place where it was written, so that an error can name it.

mod check;
mod check_cluster;
mod entries;
mod open_messaging;

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Map, Value, json};

pub use self::entries::Entry;
use super::profile::RowName;
use crate::results::case::{Case, Kind};
use crate::results::parameters::{ROUNDS, ROWS};

// Defines `BUILT_IN`, with the name and the text of each file in `harness/workloads`.
include!(concat!(env!("OUT_DIR"), "/workloads.rs"));

/// The rows of a case that names none: both brokers under both Kafka clients, and both libraries.
const DEFAULT_ROWS: [&str; 6] = [
    "walrus-kafka/light-tuned",
    "kafka/light-tuned",
    "walrus-kafka/tuned",
    "kafka/tuned",
    "walrus-embedded/tuned",
    "rocksdb/batch-tuned",
];
/// More cases than this would run for days, so they are a mistake in the lists.
const CASES_MAX: usize = 1000;

/// The cases of a file.
#[derive(Debug, Clone)]
pub struct Workload {
    /// The name of a built-in workload, or that of the file without its directory.
    pub name: String,
    pub cases: Vec<Defined>,
    /// For a file of OpenMessaging Benchmark, its translation and what differs.
    pub translation: Option<String>,
}

/// A case with what the file says about running it.
#[derive(Debug, Clone)]
pub struct Defined {
    pub case: Case,
    pub rows: Vec<RowName>,
    pub rounds: Option<u32>,
    pub places: Places,
}

/// Where a case and each of its keys were written.
#[derive(Debug, Clone, Default)]
pub struct Places {
    of_case: String,
    of_keys: BTreeMap<String, String>,
}

impl Places {
    /// Prefixes a message with the places of the keys that it has in backticks, or else with that of the case.
    pub fn locate(&self, message: &str) -> String {
        let keys = message.split('`').skip(1).step_by(2).filter_map(|quoted| quoted.split(' ').next());
        let mut places: Vec<&str> = Vec::new();
        for place in keys.filter_map(|key| self.of_keys.get(key)) {
            if !places.contains(&place.as_str()) {
                places.push(place);
            }
        }
        format!("{}: {message}", if places.is_empty() { self.of_case.clone() } else { places.join(", ") })
    }
}

/// What a profile and the command line change in a workload.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    /// Selects the cases that have one of the given values for each of these keys.
    pub only: Vec<Entry>,
    pub of_profile: Vec<Entry>,
    /// Unlike those of the profile, these become part of the cases' names.
    pub of_user: Vec<Entry>,
}

/// Returns the names of the built-in workloads.
pub fn names() -> impl Iterator<Item = &'static str> {
    BUILT_IN.iter().map(|(name, _)| *name)
}

/// Separates the driver files of OpenMessaging Benchmark from the workloads. Fails if they have none to apply to.
pub fn split_off_drivers(sources: &[String]) -> Result<(Vec<&String>, Vec<&String>), String> {
    let is_driver =
        |source: &&String| is_yaml(source) && read(source).is_ok_and(|text| open_messaging::is_driver(source, &text));
    let (drivers, workloads): (Vec<_>, Vec<_>) = sources.iter().partition(is_driver);
    match drivers.first() {
        Some(driver) if workloads.is_empty() || !workloads.iter().all(|source| is_yaml(source)) => Err(format!(
            "{driver} is a driver file of OpenMessaging Benchmark, and describes no load; give it with workload files of \
             that tool only, as in WORKLOAD=workload.yaml,{driver}"
        )),
        _ => Ok((drivers, workloads)),
    }
}

/// Like [`load`], but once with each of these driver files, if there are any.
pub fn load_with(source: &str, drivers: &[&String], changes: &Changes) -> Result<Vec<Workload>, String> {
    if drivers.is_empty() {
        return Ok(vec![load(source, changes)?]);
    }
    let with = |driver: &&String| {
        let name = format!("{}+{}", file_name(source), file_name(driver));
        parse(&name, source, &read(source)?, Some((driver, &read(driver)?)), changes)
    };
    drivers.iter().map(with).collect()
}

/// Loads a built-in workload, or a file whose name ends in `.toml`, `.yaml` or `.yml`.
pub fn load(source: &str, changes: &Changes) -> Result<Workload, String> {
    if let Some((name, text)) = BUILT_IN.iter().find(|(name, _)| *name == source) {
        return parse(name, &format!("harness/workloads/{name}.toml"), text, None, changes);
    }

    if !is_yaml(source) && Path::new(source).extension().is_none_or(|ending| ending != "toml") {
        let names = names().collect::<Vec<_>>().join(", ");
        return Err(format!("unknown workload `{source}`; give the path of a .toml or .yaml file, or one of {names}"));
    }
    parse(&file_name(source), source, &read(source)?, None, changes)
}

fn is_yaml(file: &str) -> bool {
    Path::new(file).extension().is_some_and(|ending| ending == "yaml" || ending == "yml")
}

fn file_name(file: &str) -> String {
    Path::new(file).file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn read(file: &str) -> Result<String, String> {
    std::fs::read_to_string(file).map_err(|error| format!("failed to read {file}: {error}"))
}

/// Returns the cases in the `text` of a file. `driver` is the path and the text of a driver file.
fn parse(
    name: &str,
    file: &str,
    text: &str,
    driver: Option<(&str, &str)>,
    changes: &Changes,
) -> Result<Workload, String> {
    let (tables, translation) = if is_yaml(file) {
        let (entries, translation) = open_messaging::translate(file, text, driver)?;
        (vec![(file.to_owned(), entries)], Some(translation))
    } else {
        (entries::of_toml(file, text)?, None)
    };

    let stem = Path::new(file).file_stem().unwrap_or_default().to_string_lossy();
    let mut cases: Vec<Defined> = Vec::new();
    for (place, own) in &tables {
        let title = Entry { key: "title".into(), value: json!(stem), place: place.clone() };
        // A rate for the whole workload is not meant for its cases at full speed, unless it has no others.
        let is_meant = |change: &&Entry| {
            accepts(own, change, changes) || !tables.iter().any(|(_, other)| accepts(other, change, changes))
        };
        let changed = changes.of_profile.iter().chain(&changes.of_user).filter(is_meant);
        let entries = merged([&title].into_iter().chain(own).chain(changed));

        let selected = |case: &Case| changes.only.iter().all(|entry| has_value(case, entry));
        for defined in expand(place, &entries, selected)? {
            match cases.iter_mut().find(|known| known.case == defined.case) {
                Some(known) => {
                    known.rows.retain(|row| !defined.rows.contains(row));
                    known.rows.extend(defined.rows);
                }
                None => cases.push(defined),
            }
        }
    }

    if cases.is_empty() {
        return Err(format!("{file}: the profile's `only` selects none of its cases"));
    }
    note_differences(&mut cases, &changes.of_user);
    Ok(Workload { name: name.to_owned(), cases, translation })
}

/// Returns false if the kind that a table states cannot have the key of `change`.
fn accepts(table: &[Entry], change: &Entry, changes: &Changes) -> bool {
    let stated = table.iter().chain(&changes.of_user).rfind(|entry| entry.key == "kind");
    let kind = stated.and_then(|entry| serde_json::from_value::<Kind>(entry.value.clone()).ok());
    kind.is_none_or(|kind| kind.needs(&change.key) != Some(false))
}

/// Returns true if the case has one of the values of `filter`.
fn has_value(case: &Case, filter: &Entry) -> bool {
    filter.values().iter().any(|value| case.with(&filter.key, value).is_ok_and(|changed| changed == *case))
}

/// Keeps the last entry for each key.
fn merged<'e>(entries: impl Iterator<Item = &'e Entry>) -> Vec<&'e Entry> {
    let mut merged: Vec<&Entry> = Vec::new();
    for entry in entries {
        merged.retain(|earlier| earlier.key != entry.key);
        merged.push(entry);
    }
    merged
}

/// Returns a checked case for each combination of the entries' values that is `selected`.
fn expand(place: &str, entries: &[&Entry], selected: impl Fn(&Case) -> bool) -> Result<Vec<Defined>, String> {
    let of_keys = entries.iter().map(|entry| (entry.key.clone(), entry.place.clone())).collect();
    let places = Places { of_case: place.to_owned(), of_keys };
    let stated = |key: &str| entries.iter().find(|entry| entry.key == key).map(|entry| &entry.value);
    let rows = rows(stated(ROWS)).map_err(|why| places.locate(&why))?;
    let rounds = stated(ROUNDS).map(rounds).transpose().map_err(|why| places.locate(why))?;

    let mut cases = vec![Case::default()];
    for entry in entries.iter().filter(|entry| ![ROWS, ROUNDS].contains(&entry.key.as_str())) {
        let Entry { key, place, .. } = entry;
        let values = entry.values();
        if values.is_empty() {
            return Err(format!("{place}: `{key}` is an empty list; give it a value, or remove it"));
        }
        if cases.len() * values.len() > CASES_MAX {
            return Err(format!("{place}: with `{key}`, the lists have over {CASES_MAX} combinations; shorten them"));
        }
        let combinations = cases.iter().flat_map(|case| values.iter().map(|value| case.with(key, value)));
        cases = combinations.collect::<Result<_, _>>().map_err(|why| format!("{place}: {why}"))?;
    }

    let mut defined = Vec::new();
    for mut case in cases {
        if stated("kind").is_none() && case.rate_per_s.is_some() {
            case.kind = Kind::Tail;
        } else if stated("kind").is_none() && case.has_hosts() {
            case.kind = Kind::Capacity;
        }
        if selected(&case) {
            check::check(&case).map_err(|why| places.locate(&why))?;
            defined.push(Defined { case, rows: rows.clone(), rounds, places: places.clone() });
        }
    }
    Ok(defined)
}

fn rows(stated: Option<&Value>) -> Result<Vec<RowName>, String> {
    let default = json!(DEFAULT_ROWS);
    let names = entries::values(stated.unwrap_or(&default));
    let invalid = || format!("`{ROWS}` must be a list such as [\"walrus-kafka/tuned\", \"kafka/tuned\"]");
    let parse =
        |name: &Value| RowName::parse(name.as_str().ok_or_else(invalid)?).map_err(|why| format!("`{ROWS}`: {why}"));
    let rows: Vec<RowName> = names.iter().map(parse).collect::<Result<_, _>>()?;
    let has_twins = rows.iter().enumerate().any(|(index, row)| rows[..index].contains(row));
    if rows.is_empty() || has_twins { Err(invalid() + ", without repetitions") } else { Ok(rows) }
}

fn rounds(stated: &Value) -> Result<u32, &'static str> {
    let rounds = stated.as_u64().and_then(|rounds| u32::try_from(rounds).ok());
    rounds.filter(|rounds| *rounds > 0).ok_or("`rounds` must be one whole number above 0")
}

/// Sets [`Case::varies`] to the keys that differ among the cases with the same title and description, and those that
/// the user has changed.
fn note_differences(cases: &mut [Defined], of_user: &[Entry]) {
    let all: Vec<Map<String, Value>> = cases.iter().map(|defined| defined.case.parameters()).collect();
    for (defined, own) in cases.iter_mut().zip(&all) {
        let is_text = |key: &str| ["title", "about"].contains(&key);
        let peers: Vec<_> =
            all.iter().filter(|other| ["title", "about"].iter().all(|key| other[*key] == own[*key])).collect();
        let is_changed = |key: &String| of_user.iter().any(|entry| entry.key == *key) && key != "round_s";
        let differs = |key: &String| peers.iter().any(|peer| peer.get(key) != own.get(key));

        let keys = peers.iter().flat_map(|peer| peer.keys());
        let mut keys: Vec<&str> =
            keys.filter(|key| !is_text(key) && (is_changed(key) || differs(key))).map(String::as_str).collect();
        keys.sort_unstable();
        keys.dedup();
        defined.case.varies = keys.join(" ");
    }
}

impl Defined {
    /// Writes the case as a table of a workload file, with every parameter that has a value.
    pub fn to_toml(&self, rounds: u32) -> String {
        let mut parameters = self.case.parameters();
        parameters.retain(|_, value| !value.is_null());
        parameters.insert(ROWS.into(), self.rows.iter().map(RowName::to_string).collect());
        parameters.insert(ROUNDS.into(), rounds.into());
        format!("[[case]]\n{}", toml::to_string(&parameters).expect("parameters are strings, numbers and booleans"))
    }
}

#[cfg(test)]
mod tests;
