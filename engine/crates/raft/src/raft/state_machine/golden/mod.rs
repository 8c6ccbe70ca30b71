//! Pins the JSON of the Raft log, snapshots, `cluster.json` and metadata RPCs. See [`walrus_common::golden`].

use walrus_common::golden;
use walrus_common::types::PartitionId;
use walrus_metadata::state::{Command, Outcome, PartitionInfo, SegmentInfo, State, TopicConfig, TopicInfo};

use super::{Content, OnlyMeta, decode_content};
use crate::identity::Identity;
use crate::raft::compression::pack;
use crate::raft::types::Entry;
use crate::rpc::{Reply, Request};

#[test]
fn commands() {
    golden::check::<Command>(concat!(
        include_str!("level1/commands.json"),
        include_str!("level2/commands.json"),
        include_str!("level3/security_commands.json"),
        include_str!("level3/owners.json"),
        include_str!("level3/index_limits.json"),
        include_str!("level3/quota_commands.json"),
        include_str!("level3/defaults_commands.json"),
        include_str!("level3/offload_commands.json"),
        include_str!("level4/commands.json"),
        include_str!("level5/throttle_commands.json"),
        include_str!("level5/partition_commands.json"),
    ));
}

#[test]
fn outcomes() {
    golden::check::<Outcome>(include_str!("level1/outcomes.json"));
}

#[test]
fn log_entries() {
    // Commands have their own fixture.
    golden::check_except::<Entry>(include_str!("level1/entries.json"), &["CreateTopic"]);
}

#[test]
fn cluster_json() {
    golden::check_local::<Identity>(include_str!("level1/cluster.json"));
}

#[test]
fn rpc_requests() {
    // Commands and log entries have their own fixtures.
    golden::check_except::<Request>(
        concat!(
            include_str!("level1/requests.json"),
            include_str!("level4/requests.json"),
            include_str!("level5/requests.json")
        ),
        &["CreateTopic", "Blank"],
    );
}

#[test]
fn rpc_replies() {
    // Outcomes have their own fixture.
    golden::check_except::<Reply>(
        concat!(
            include_str!("level1/replies.json"),
            include_str!("level2/replies.json"),
            include_str!("level3/replies.json"),
            include_str!("level3/grant.json"),
            include_str!("level4/replies.json"),
            include_str!("level5/replies.json")
        ),
        &["Applied"],
    );
}

#[test]
fn snapshot() {
    golden::check::<Content>(include_str!("level1/snapshot.json"));
}

#[test]
fn access_in_a_snapshot() {
    // The fixture of the commands has all variants of the enums in an ACL.
    golden::check_except::<Content>(
        include_str!("level2/access_snapshot.json"),
        &["Topic", "Literal", "Read", "Allow"],
    );
}

#[test]
fn quotas_of_client_ids_and_addresses() {
    // The fixture of the commands has all entities.
    golden::check_except::<walrus_security::quota::Quotas>(include_str!("level3/quotas.json"), &["ClientId"]);
}

#[test]
fn user_with_a_superseded_credential() {
    golden::check::<walrus_security::access::User>(include_str!("level3/user.json"));
}

#[test]
fn topic_defaults_in_a_snapshot() {
    // The fixture of the commands has all variants of the enums in a topic's config.
    golden::check_except::<State>(include_str!("level3/defaults_state.json"), &["balance", "synced", "all"]);
}

#[test]
fn throttles_in_a_snapshot() {
    golden::check::<State>(include_str!("level5/throttles_state.json"));
}

#[test]
fn security_modes_in_a_snapshot() {
    // The fixture of the commands has all modes.
    golden::check_except::<State>(include_str!("level3/security_state.json"), &["Secure"]);
}

#[test]
fn transactional_and_compacted_partition() {
    // The fixture of the snapshot has all phases.
    golden::check_except::<PartitionInfo>(include_str!("level2/partition.json"), &["Sealed"]);
}

#[test]
fn mirror() {
    golden::check_except::<TopicConfig>(include_str!("level3/mirror_config.json"), &["balance", "synced", "all"]);
    golden::check_except::<SegmentInfo>(include_str!("level3/mirrored_segment.json"), &["Sealed"]);
    golden::check_except::<TopicInfo>(include_str!("level4/promoted_topic.json"), &["balance", "synced", "all"]);
}

#[test]
fn tiered_storage() {
    golden::check::<PartitionInfo>(include_str!("level3/offloaded_partition.json"));
    golden::check::<State>(include_str!("level3/owner_tokens_state.json"));
}

#[test]
fn partition_after_a_forced_recovery() {
    golden::check::<PartitionInfo>(include_str!("level3/forced_partition.json"));
}

#[test]
fn a_snapshot_without_topic_records_is_converted() {
    let [old]: [serde_json::Value; 1] =
        serde_json::from_str(include_str!("level1/legacy_snapshot.json")).expect("is JSON");
    let state = decode_content(&pack(old.to_string().into_bytes())).expect("is converted").state;
    let topic = &state.topics["orders"];
    assert_eq!((state.topics.len(), topic.id, topic.configured, topic.config.replicas), (1, PartitionId(100), 47, 17));
    let found: Vec<_> = state.partitions_of("orders").map(|info| (info.id.0, info.name(), info.losses)).collect();
    assert_eq!(found, [(100, "orders".to_owned(), 50), (101, "orders/1".to_owned(), 78)]);
}

#[test]
fn snapshot_header() {
    let [header]: [OnlyMeta; 1] = serde_json::from_str(include_str!("level1/snapshot.json")).expect("deserializes");
    assert_eq!(header.cluster_id.as_deref(), Some("0123456789abcdef0123456789abcdef"));
}

#[test]
fn partition_with_holes_and_accepted_losses() {
    golden::check::<PartitionInfo>(include_str!("level4/partition.json"));
}
