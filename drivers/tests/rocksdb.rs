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
fn synced_durability_stores_and_reads_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut setup = common::setup(dir.path(), &["tuned", "batch"]);
    setup.durability = Durability::Synced;
    common::embedded_round_trip(&RocksDb, &setup);
}

#[test]
fn an_unknown_option_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut setup = common::setup(dir.path(), &["put"]);
    setup.settings.insert("write_bufer_size".into(), 1.into());
    let Err(error) = RocksDb.open(&setup) else { panic!("it was opened") };
    assert!(error.to_string().contains("write_bufer_size"), "{error}");
}

/// Opens a database and returns the contents of its file whose name begins with `start`.
fn read_db_file(start: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    drop(RocksDb.open(&common::setup(dir.path(), &["put"])).unwrap());
    let mut files = std::fs::read_dir(dir.path().join("db")).unwrap().map(Result::unwrap);
    let file = files.find(|file| file.file_name().to_string_lossy().starts_with(start)).unwrap();
    std::fs::read_to_string(file.path()).unwrap()
}

/// A prebuilt library of another version may link and run, but misinterpret options.
#[test]
fn the_library_has_the_version_that_the_binding_is_made_for() {
    let options = read_db_file("OPTIONS-");
    let loaded = options.lines().find_map(|line| line.trim().strip_prefix("rocksdb_version=")).unwrap();
    assert_eq!(loaded, rocksdb_version());
    assert!(RocksDb.version(&Tools::default()).contains(loaded), "provenance names it");
}

/// The whole write-ahead log is checksummed, so a software CRC would be unfair to `RocksDB`.
#[test]
fn checksums_use_the_instruction_of_the_cpu() {
    let log = read_db_file("LOG");
    let line = log.lines().find(|line| line.contains("Fast CRC32 supported")).unwrap();
    assert!(line.contains("supported: Supported"), "{line}");
}
