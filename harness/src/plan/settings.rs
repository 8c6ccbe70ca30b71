//! Resolves a row's settings from `drivers/systems/<name>/system.toml`.
//!
//! A row uses `[vanilla]` if its variant contains that keyword. Otherwise it uses `[latency]` if the case asks for it,
//! `[synced]` with synced durability, and `[tuned]` for the rest. A subtable named after a keyword of the variant, such
//! as `[tuned.batch]`, overrides its parent. `[tuned.cluster]` does so in a cluster, `[tuned.read]` in read cases,
//! `[tuned.compaction]` and `[tuned.queue]` in those kinds, `[tuned.single]` in a queue's polls of one record,
//! `[tuned.tiered]` with tiered storage, `[tuned.throttled]` in the kinds `capacity` and `fill`, and `[tuned.limited]`
//! with `memory_bytes`.

use std::path::Path;

use walrus_drivers::walrus::{BASELINE, Baseline};
use walrus_drivers::{DriverError, Durability, folder};

use super::profile::VARIANT_WORDS;

/// Names of the tables that hold settings.
const TABLES: [&str; 4] = ["vanilla", "tuned", "latency", "synced"];

/// Returns the settings of a row, or an empty table if the system has no file or no matching table.
pub fn for_row(
    dir: Option<&Path>,
    system: &str,
    variant: &[String],
    durability: Durability,
    is_latency: bool,
) -> Result<toml::Table, DriverError> {
    let file = read(dir, if system == BASELINE { Baseline::counterpart(variant) } else { system })?;
    let name = table_name(&file, variant, durability, is_latency);
    let Some(toml::Value::Table(table)) = file.get(name) else { return Ok(toml::Table::new()) };
    Ok(apply_overrides(table.clone(), variant))
}

/// Returns the name of the table in `file` that a row uses.
fn table_name(file: &toml::Table, variant: &[String], durability: Durability, is_latency: bool) -> &'static str {
    if variant.iter().any(|word| word == "vanilla") {
        "vanilla"
    } else if is_latency && file.contains_key("latency") {
        "latency"
    } else if durability == Durability::Synced && file.contains_key("synced") {
        "synced"
    } else {
        "tuned"
    }
}

/// Merges the subtables named by the variant's keywords into `table`.
fn apply_overrides(mut table: toml::Table, variant: &[String]) -> toml::Table {
    for word in variant {
        if let Some(toml::Value::Table(special)) = table.remove(word) {
            table.extend(special);
        }
    }
    // Drop the subtables for other variants.
    let of_load =
        ["cluster", "read", "survival", "compaction", "tiered", "queue", "single", "throttled", "limited", "hosts"];
    for word in VARIANT_WORDS.into_iter().chain(of_load) {
        if table.get(word).is_some_and(toml::Value::is_table) {
            table.remove(word);
        }
    }
    table
}

/// Reads a system's whole file. The baseline build uses the file of `walrus`.
pub fn read(dir: Option<&Path>, system: &str) -> Result<toml::Table, DriverError> {
    folder::table(dir, if system == BASELINE { "walrus" } else { system })
}

/// Returns true if `name` is a settings table, as opposed to the system's description.
pub fn is_profile(name: &str) -> bool {
    TABLES.contains(&name)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn settings(variant: &[&str], durability: Durability, is_latency: bool) -> toml::Table {
        let dir = tempfile::tempdir().unwrap();
        let text = "[vanilla]\na = 0\n[tuned]\na = 1\nb = 1\n[tuned.batch]\nb = 2\n[latency]\na = 3\n[synced]\na = 4\n";
        std::fs::create_dir(dir.path().join("x")).unwrap();
        std::fs::write(dir.path().join("x/system.toml"), text).unwrap();
        let words: Vec<String> = variant.iter().map(|&word| word.to_owned()).collect();
        for_row(Some(dir.path()), "x", &words, durability, is_latency).unwrap()
    }

    #[test]
    fn the_variant_durability_and_load_choose_the_table() {
        assert_eq!(settings(&["vanilla"], Durability::Synced, true)["a"].as_integer(), Some(0));
        assert_eq!(settings(&["tuned"], Durability::PageCache, true)["a"].as_integer(), Some(3));
        assert_eq!(settings(&["tuned"], Durability::Synced, false)["a"].as_integer(), Some(4));
        let put = settings(&["put", "tuned"], Durability::PageCache, false);
        assert_eq!(put.to_string(), "a = 1\nb = 1\n");
        let batch = settings(&["batch", "tuned"], Durability::PageCache, false);
        assert_eq!(batch["b"].as_integer(), Some(2));
    }

    #[test]
    fn every_reader_asks_for_the_same_number_of_bytes() {
        let tuned = |system: &str, key: &str| read(None, system).unwrap()["tuned"][key].as_integer().unwrap();
        let kafka = tuned("kafka", "consumer.fetch.message.max.bytes");
        for system in ["walrus", "walrus-embedded", "rocksdb"] {
            assert_eq!(tuned(system, "fetch_bytes"), kafka, "{system}");
        }
    }

    #[test]
    fn every_client_lingers_equally_long_at_a_fixed_rate() {
        let linger = |system: &str, variant: &str, key: &str| {
            let words = [variant.to_owned(), "tuned".to_owned()];
            for_row(None, system, &words, Durability::PageCache, true).unwrap()[key].as_integer().unwrap()
        };
        for system in ["kafka", "kafka-java", "walrus-kafka", BASELINE] {
            assert_eq!(1000 * linger(system, "light", "producer.linger.ms"), linger("walrus", "put", "linger_us"));
        }
    }

    #[test]
    fn a_system_without_a_file_has_no_settings_and_a_broken_file_is_an_error() {
        assert!(for_row(None, "nosuch", &[], Durability::PageCache, false).unwrap().is_empty());
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("x")).unwrap();
        std::fs::write(dir.path().join("x/system.toml"), "= 3").unwrap();
        assert!(read(Some(dir.path()), "x").is_err());
    }
}
