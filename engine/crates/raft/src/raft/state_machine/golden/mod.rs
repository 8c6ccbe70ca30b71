//! Pins the JSON of the Raft log, snapshots, `cluster.json` and metadata RPCs. See [`walrus_common::golden`].

use walrus_common::golden;
use walrus_metadata::state::{Command, Outcome, PartitionInfo};

use super::{Content, OnlyMeta};
use crate::identity::Identity;
use crate::raft::types::Entry;
use crate::rpc::{Reply, Request};

#[test]
fn commands() {
    // The cause `unknown` of a recovery is the default, and so is never written.
    golden::check_except::<Command>(golden::fixture!("commands.json"), &["unknown"]);
}

#[test]
fn outcomes() {
    golden::check::<Outcome>(golden::fixture!("outcomes.json"));
}

#[test]
fn log_entries() {
    // Commands have their own fixture.
    golden::check_except::<Entry>(golden::fixture!("entries.json"), &["CreateTopic"]);
}

#[test]
fn cluster_json() {
    golden::check_local::<Identity>(golden::fixture!("cluster.json"));
}

#[test]
fn rpc_requests() {
    // Commands and log entries have their own fixtures.
    golden::check_except::<Request>(golden::fixture!("requests.json"), &["CreateTopic", "Blank"]);
}

#[test]
fn rpc_replies() {
    // Outcomes have their own fixture.
    golden::check_except::<Reply>(golden::fixture!("replies.json"), &["Applied"]);
}

#[test]
fn snapshot() {
    // The fixture of the commands has all rotations and entities of quotas, and all variants of the enums in an ACL.
    let partial = ["Topic", "Literal", "Read", "Allow", "ClientId", "load"];
    golden::check_except::<Content>(golden::fixture!("snapshot.json"), &partial);
}

#[test]
fn snapshot_header() {
    let header: OnlyMeta = golden::fixture!("snapshot.json").decode().remove(0);
    assert_eq!(header.cluster_id.as_deref(), Some("0123456789abcdef0123456789abcdef"));
}

#[test]
fn optional_parts_of_a_partition() {
    // The fixture of the snapshot has all phases.
    golden::check_except::<PartitionInfo>(golden::fixture!("partitions.json"), &["Sealed"]);
}
