//! Tests of the ceilings, which store nothing readable but must acknowledge every record exactly once.
#![allow(clippy::unwrap_used)]

mod common;

use walrus_drivers::null::Null;
use walrus_drivers::{Durability, System, dir_bytes};

#[test]
fn null_acknowledges_everything() {
    let dir = tempfile::tempdir().unwrap();
    let setup = common::setup(dir.path(), &[]);
    common::produce_all(&*Null.open(&setup).unwrap(), &setup);
}

/// Produces with these settings and checks that the files have grown by what was sent.
#[cfg(target_os = "linux")]
fn raw_stores_what_was_sent(durability: Durability, settings: &toml::Table, one_in_flight: bool) {
    let dir = tempfile::tempdir().unwrap();
    let mut setup = common::setup(dir.path(), &[]);
    setup.durability = durability;
    setup.one_in_flight = one_in_flight;
    setup.settings = settings.clone();
    let session = walrus_drivers::raw::Raw.open(&setup).unwrap();
    common::produce_all(&*session, &setup);
    let record_bytes = |id| (0..common::RECORDS_PER_PRODUCER).map(move |t| common::record(id, t).len());
    let sent: usize = (0..setup.producers).flat_map(record_bytes).sum();
    let stored = dir_bytes(dir.path());
    assert!(stored >= sent as u64, "{stored} of {sent} bytes with {settings:?}");
}

#[cfg(target_os = "linux")]
#[test]
fn raw_writes_every_byte() {
    // Each stride is coprime to the size of every dimension, so the sample covers every value of each.
    for (durability, stride) in [(Durability::PageCache, 7), (Durability::Synced, 17)] {
        for settings in walrus_drivers::raw::combinations(durability).into_iter().step_by(stride) {
            raw_stores_what_was_sent(durability, &settings, false);
        }
    }
    raw_stores_what_was_sent(Durability::PageCache, &toml::Table::new(), true);
    let shared: toml::Table = "writers = 1\nio = 'io_uring'".parse().unwrap();
    raw_stores_what_was_sent(Durability::PageCache, &shared, true);
}

#[cfg(target_os = "linux")]
#[test]
fn raw_rejects_a_synced_run_without_fsync() {
    let dir = tempfile::tempdir().unwrap();
    let mut setup = common::setup(dir.path(), &[]);
    setup.durability = Durability::Synced;
    setup.settings.insert("flush".into(), "none".into());
    let Err(error) = walrus_drivers::raw::Raw.open(&setup) else { panic!("it was opened") };
    assert!(error.to_string().contains("dsync"), "{error}");
}
