//! A cluster in secure mode fails over and keeps its users and ACLs.

use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use kafka_protocol::messages::{AlterClientQuotasRequest, AlterUserScramCredentialsRequest};
use kafka_protocol::protocol::StrBytes;
use walrus_client::{Client, ClientConfig, ErrorCode, Login};
use walrus_common::types::TopicSettings;
use walrus_security::{Password, Scram};
use walrus_testkit::cluster::{Cluster, allow_all, client_config};
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use crate::support::under_load::UnderLoad;

/// Kafka's code for topics in ACLs.
const TOPIC: i8 = 2;

/// Creates the user `alice` with the password `right`.
fn create_alice(cluster: &Cluster) {
    let (salt, salted) = Scram::Sha256.salt_password(&Password::new("right"), 4096).expect("is salted");
    let user = ScramCredentialUpsertion::default()
        .with_name(StrBytes::from_static_str("alice"))
        .with_mechanism(Scram::Sha256.code())
        .with_iterations(4096)
        .with_salt(salt.into())
        .with_salted_password(salted.expose().to_vec().into());
    let request = AlterUserScramCredentialsRequest::default().with_upsertions(vec![user]);
    eventually("the user is created", || {
        cluster.node(2).call_as_admin(&request, 0).is_ok_and(|response| response.results[0].error_code == 0)
    });
}

#[test]
fn failovers_and_repairs_over_tls_lose_nothing() {
    let mut under_load = UnderLoad::start(Cluster::start_secure(3, &[FAILOVER]), &["segment_entries=2000"]);
    under_load.kill_and_restart(under_load.leader());
    under_load.wait_for_recovery();
    under_load.cluster.wait_fully_replicated(1);
    under_load.cluster.replace_disk(under_load.cluster.raft_leader());
    under_load.wait_for_recovery();
    under_load.verify();
}

#[test]
fn a_paused_follower_catches_up_over_tls_and_can_take_over() {
    let mut cluster = Cluster::start_secure(3, &[FAILOVER]);
    cluster.register("t", &[]);
    let leader = cluster.leader(1, "t");
    let slow = cluster.other_than(&[leader, cluster.raft_leader()]);
    let mut client = cluster.client(leader);
    eventually("the segment is open", || client.put("t", b"first").ok());
    cluster.node(slow).pause();
    // More than the sockets and the replication queue hold.
    let records: Vec<Vec<u8>> = (0..40).map(|number| vec![b'A' + number; 500_000]).collect();
    records.iter().for_each(|record| eventually("a record is stored", || client.put("t", record).is_ok()));
    cluster.node(slow).resume();
    cluster.wait_healthy();
    cluster.wait_fully_replicated(leader);
    cluster.node_mut(leader).kill();
    let mut client = cluster.client(slow);
    eventually("the follower completes the quorum", || client.put("t", b"last").ok());
    let (mut found, mut offset) = (Vec::new(), 0);
    while found.last().is_none_or(|last| last != b"last") {
        eventually("the next records are read", || {
            let fetched = client.fetch("t", offset, 100, 4 << 20, std::time::Duration::ZERO).ok()?;
            found.extend(fetched.records.iter().map(<[u8]>::to_vec));
            offset = fetched.next_offset;
            Some(())
        });
    }
    assert!(records.iter().all(|record| found.contains(record)), "a record is missing");
}

#[test]
fn users_and_acls_survive_a_full_restart_and_reach_a_new_node() {
    let mut cluster = Cluster::prepare_here(4, &[FAILOVER]);
    cluster.set_secure(true);
    cluster.node_mut(4).is_member = false;
    cluster.start_all_fresh();
    ["hers", "other"].into_iter().for_each(|topic| cluster.register(topic, &[]));
    create_alice(&cluster);
    cluster.node(3).create_acls(vec![allow_all("alice", TOPIC, "hers")]);

    (1..=3).for_each(|id| cluster.node_mut(id).kill());
    (1..=4).for_each(|id| cluster.start_node(id));
    cluster.wait_healthy();
    let log_in = |id, password: &str| {
        let login = Some(Login { user: "alice".into(), password: Password::new(password) });
        Client::with_config(ClientConfig { login, ..client_config(&cluster.node(id).client_address()) })
    };
    for id in 1..=4 {
        let mut alice = eventually("alice logs in", || log_in(id, "right").ok());
        eventually("alice writes to her topic", || alice.put("hers", b"x").ok());
        assert_eq!(alice.put("other", b"x").expect_err("she has no ACL").code(), Some(ErrorCode::Forbidden));
    }
    assert_eq!(log_in(4, "wrong").err().and_then(|error| error.code()), Some(ErrorCode::Unauthenticated));
}

#[test]
fn a_partition_quota_holds_for_racing_requests_and_after_a_failover() {
    let mut cluster = Cluster::start_secure(3, &[FAILOVER]);
    let entry = EntryData::default()
        .with_entity(vec![EntityData::default().with_entity_type("user".into()).with_entity_name(Some("alice".into()))])
        .with_ops(vec![OpData::default().with_key("max_partitions".into()).with_value(10.0)]);
    let request = AlterClientQuotasRequest::default().with_entries(vec![entry]);
    eventually("the quota is set", || {
        cluster.node(1).call_as_admin(&request, 1).is_ok_and(|response| response.entries[0].error_code == 0)
    });
    cluster.node(1).create_acls(vec![allow_all("alice", TOPIC, "*")]);
    create_alice(&cluster);
    let log_in = |cluster: &Cluster, id: u64| {
        eventually("alice logs in", || {
            let login = Some(Login { user: "alice".into(), password: Password::new("right") });
            Client::with_config(ClientConfig { login, ..client_config(&cluster.node(id).client_address()) }).ok()
        })
    };
    let settings = TopicSettings { partitions: Some(10), ..TopicSettings::default() };
    let clients = [1, 2, 3].map(|id| (format!("t{id}"), log_in(&cluster, id)));
    let threads =
        clients.map(|(topic, mut alice)| std::thread::spawn(move || alice.register(&topic, settings).is_ok()));
    let created = threads.map(|thread| thread.join().expect("does not panic"));
    assert_eq!(created.iter().filter(|is_created| **is_created).count(), 1);

    let leader = cluster.raft_leader();
    cluster.node_mut(leader).kill();
    let mut alice = log_in(&cluster, cluster.other_than(&[leader]));
    eventually("the quota applies", || {
        alice.register("more", settings).is_err_and(|error| error.to_string().contains("max_partitions"))
    });
}
