//! Pins the JSON of the Raft log, snapshots, `cluster.json` and metadata RPCs. See [`walrus_common::golden`].

use super::{Content, OnlyMeta};
use crate::identity::Identity;
use crate::raft::types::Entry;
use crate::rpc::{Reply, Request};
use crate::state::{Command, Outcome};
use walrus_common::golden;

#[test]
fn commands() {
    golden::check::<Command>(include_str!("commands.json"));
}

#[test]
fn outcomes() {
    golden::check::<Outcome>(include_str!("outcomes.json"));
}

#[test]
fn log_entries() {
    // Commands have their own fixture.
    golden::check_except::<Entry>(include_str!("entries.json"), &["CreateTopic"]);
}

#[test]
fn cluster_json() {
    golden::check::<Identity>(include_str!("cluster.json"));
}

#[test]
fn rpc_requests() {
    // Commands and log entries have their own fixtures.
    golden::check_except::<Request>(include_str!("requests.json"), &["CreateTopic", "Blank"]);
}

#[test]
fn rpc_replies() {
    // Outcomes have their own fixture, and fatal errors belong to openraft.
    golden::check_except::<Reply>(include_str!("replies.json"), &["Applied", "Panicked"]);
}

#[test]
fn snapshot() {
    golden::check::<Content>(include_str!("snapshot.json"));
}

#[test]
fn snapshot_header() {
    let [header]: [OnlyMeta; 1] = serde_json::from_str(include_str!("snapshot.json")).expect("deserializes");
    assert_eq!(header.cluster_id.as_deref(), Some("0123456789abcdef0123456789abcdef"));
}
