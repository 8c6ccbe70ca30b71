//! `RocksDB` in each variant; needs `--features rocksdb`.
#![cfg(feature = "rocksdb")]
#![allow(clippy::unwrap_used)]

mod common;

use walrus_drivers::rocksdb::{RocksDb, rocksdb_version};
use walrus_drivers::{Durability, System, Tools};

const VANILLA: &str = "optimize_level_style_compaction = 17179869184
text_keys = true
wal_sync_interval_ms = 1000";

#[test]
fn every_variant_stores_and_reads_back() {
    for (variant, settings) in [("vanilla", VANILLA), ("put", ""), ("batch", "batch_bytes = 100000")] {
        let dir = tempfile::tempdir().unwrap();
        let mut setup = common::setup(dir.path(), &[variant]);
        setup.settings = settings.parse().unwrap();
        common::embedded_round_trip(&RocksDb, &setup);
    }
}

#[test]
fn the_synced_tier_works_too() {
    let dir = tempfile::tempdir().unwrap();
    let mut setup = common::setup(dir.path(), &["tuned", "batch"]);
    setup.durability = Durability::Synced;
    common::embedded_round_trip(&RocksDb, &setup);
}

#[test]
fn an_unknown_option_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut setup = common::setup(dir.path(), &["put"]);
    setup.settings.insert("write_bufer_size".into(), 1.into());
    let Err(error) = RocksDb.open(&setup) else { panic!("it was opened") };
    assert!(error.to_string().contains("write_bufer_size"), "{error}");
}

/// What the library wrote about itself into the file of its database whose name starts like this.
fn own_words(start: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    drop(RocksDb.open(&common::setup(dir.path(), &["put"])).unwrap());
    let mut files = std::fs::read_dir(dir.path().join("db")).unwrap().map(Result::unwrap);
    let file = files.find(|file| file.file_name().to_string_lossy().starts_with(start)).unwrap();
    std::fs::read_to_string(file.path()).unwrap()
}

/// A ready-made library of another version may link and run, and take one option for another.
#[test]
fn the_library_has_the_version_that_the_binding_is_made_for() {
    let options = own_words("OPTIONS-");
    let loaded = options.lines().find_map(|line| line.trim().strip_prefix("rocksdb_version=")).unwrap();
    assert_eq!(loaded, rocksdb_version());
    assert!(RocksDb.version(&Tools::default()).contains(loaded), "provenance names it");
}

/// Every byte of the write-ahead log is summed up: without the CPU's help that would be a handicap.
#[test]
fn checksums_use_the_instruction_of_the_cpu() {
    let log = own_words("LOG");
    let line = log.lines().find(|line| line.contains("Fast CRC32 supported")).unwrap();
    assert!(line.contains("supported: Supported"), "{line}");
}
