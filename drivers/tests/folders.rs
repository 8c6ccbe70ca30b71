//! Tests of the folder-only systems that are installed (`make setup SYSTEMS=redis,valkey,nats`).
#![allow(clippy::unwrap_used)]

mod common;

use walrus_drivers::{Deployment, Durability, registry};

fn keeps_what_it_acknowledged(name: &str, settings: &str, durability: Durability) {
    let dir = tempfile::tempdir().unwrap();
    let mut setup = common::setup(dir.path(), &["tuned"]);
    let system = registry::find(&setup.tools, name, Deployment::Networked).unwrap();
    if let Err(missing) = system.check(&setup.tools) {
        eprintln!("skipped: {name}: {missing}");
        return;
    }
    let file = walrus_drivers::folder::table(None, name).unwrap();
    setup.settings = file[settings].as_table().unwrap().clone();
    setup.durability = durability;
    let mut server = common::networked_round_trip(&*system, &mut setup);
    let session = system.open(&setup).unwrap();
    assert!(session.remove_topics().unwrap());
    session.create_topics().unwrap();
    let mut reader = session.consumer(0, false).unwrap();
    assert_eq!(reader.fetch(std::time::Duration::ZERO, &mut |_| ()).unwrap(), 0, "removed topics are empty");
    server.stop().unwrap();
}

#[test]
fn redis_and_valkey() {
    for name in ["redis", "valkey"] {
        keeps_what_it_acknowledged(name, "tuned", Durability::PageCache);
        keeps_what_it_acknowledged(name, "synced", Durability::Synced);
    }
}

#[test]
fn nats() {
    keeps_what_it_acknowledged("nats", "vanilla", Durability::PageCache);
    keeps_what_it_acknowledged("nats", "tuned", Durability::PageCache);
    keeps_what_it_acknowledged("nats", "synced", Durability::Synced);
}
