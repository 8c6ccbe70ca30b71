//! What ends with a password, and what ends with a user.

use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use kafka_protocol::messages::{AlterUserScramCredentialsRequest, DescribeClientQuotasRequest, MetadataRequest};
use walrus_security::acl::{Operation, Permission, Resource};
use walrus_security::sasl::ScramClient;
use walrus_security::{Password, Scram};
use walrus_testkit::frames;

use super::manage::{Node, PASSWORD, acl, all_acls, alter_users, create_acls, deletion, upsertion};
use super::wire::Wire;

fn credential(user: &str, scram: Scram, password: &str) -> ScramCredentialUpsertion {
    let (salt, salted) = scram.salt_password(&Password::new(password), 4096).expect("is salted");
    let upsertion = upsertion(user, password).with_mechanism(scram.code());
    upsertion.with_salt(salt.into()).with_salted_password(salted.expose().to_vec().into())
}

/// Sets the password for these mechanisms in one request.
fn set(node: &mut Node, user: &str, scrams: &[Scram], password: &str) {
    let credentials = scrams.iter().map(|scram| credential(user, *scram, password)).collect();
    assert_eq!(alter_users(&mut node.admin, credentials, vec![]), [0]);
}

fn log_in(node: &Node, user: &str, scram: Scram, password: &str) -> Option<Wire> {
    let mut wire = Wire::tls(node.broker.address, &node.files.client_tls());
    assert_eq!(wire.handshake(scram.name()).error_code, 0);
    let (mut client, first) = ScramClient::start(scram, user, &Password::new(password)).expect("starts");
    let challenge = wire.authenticate(first).auth_bytes;
    let outcome = wire.authenticate(client.answer(&challenge).expect("a valid challenge"));
    (outcome.error_code == 0).then_some(wire)
}

fn is_served(wire: &mut Wire) -> bool {
    wire.kafka(&MetadataRequest::default(), 4).brokers.len() == 1
}

/// Returns the principal and the permission of each ACL.
fn acls(node: &mut Node) -> Vec<(String, i8)> {
    let resources = node.admin.kafka(&all_acls(), 3).resources;
    resources.iter().flat_map(|it| &it.acls).map(|acl| (acl.principal.to_string(), acl.permission_type)).collect()
}

#[test]
fn a_new_password_for_one_mechanism_ends_the_old_one_and_its_connections_for_all() {
    let mut node = Node::start(&[]);
    for (user, changed, other) in [("a", Scram::Sha256, Scram::Sha512), ("b", Scram::Sha512, Scram::Sha256)] {
        set(&mut node, user, &Scram::ALL, PASSWORD);
        let mut connections = vec![node.kafka(user), node.text(user)];
        connections.extend(Scram::ALL.map(|scram| log_in(&node, user, scram, PASSWORD).expect("logs in")));
        set(&mut node, user, &[changed], "new");
        assert!(log_in(&node, user, other, PASSWORD).is_none());
        connections.iter_mut().for_each(Wire::expect_closed);
        assert!(is_served(&mut log_in(&node, user, changed, "new").expect("logs in")));
    }
}

#[test]
fn a_password_that_is_set_in_two_requests_works_for_both_mechanisms() {
    let mut node = Node::start(&[]);
    for password in ["first", "second"] {
        set(&mut node, "a", &[Scram::Sha256], password);
        let mut early = log_in(&node, "a", Scram::Sha256, password).expect("logs in");
        // A client sends a request again if its response is lost.
        let second = credential("a", Scram::Sha512, password);
        for _ in 0..2 {
            assert_eq!(alter_users(&mut node.admin, vec![second.clone()], vec![]), [0]);
        }
        assert!(is_served(&mut early));
        assert!(Scram::ALL.iter().all(|scram| log_in(&node, "a", *scram, password).is_some()));
    }
    assert!(log_in(&node, "a", Scram::Sha512, "first").is_none());
}

#[test]
fn a_user_who_changes_its_own_password_gets_that_response_and_no_other() {
    let mut node = Node::start(&[]);
    node.add_user("a");
    node.allow("a", Operation::Alter, Resource::Cluster);
    let mut wire = node.kafka("a");
    let change = AlterUserScramCredentialsRequest::default().with_upsertions(vec![upsertion("a", "new")]);
    wire.send(&[frames::frame(&change, 0, 1), frames::frame(&MetadataRequest::default(), 4, 2)].concat());
    assert_eq!(wire.receive_kafka::<AlterUserScramCredentialsRequest>(0).results[0].error_code, 0);
    wire.expect_closed();
}

#[test]
fn a_new_user_gets_the_denials_of_a_deleted_one_but_not_its_rights() {
    let mut node = Node::start(&[]);
    for user in ["a", "ab"] {
        node.allow(user, Operation::Create, Resource::Topic("*"));
        node.set_quota(Some(user), "producer_byte_rate", Some(1e9));
        node.set_entity_quota(&[("user", Some(user)), ("client-id", None)], "producer_byte_rate", Some(1e9));
    }
    node.set_entity_quota(&[("client-id", Some("a"))], "producer_byte_rate", Some(1e9));
    let denial = acl("a", Operation::Read, Resource::Topic("t")).with_permission_type(Permission::Deny.code());
    assert_eq!(create_acls(&mut node.admin, vec![denial]), [0]);
    set(&mut node, "a", &Scram::ALL, PASSWORD);

    // Neither a user that does not exist yet nor one that has another credential loses anything.
    assert_eq!(alter_users(&mut node.admin, vec![], vec![deletion("a").with_mechanism(2), deletion("ab")]), [0, 91]);
    assert_eq!(node.text("a").text("REGISTER t"), "OK");

    assert_eq!(alter_users(&mut node.admin, vec![], vec![deletion("a")]), [0]);
    node.add_user("a");
    assert!(node.text("a").text("REGISTER u").starts_with("ERR Forbidden"));
    assert!(node.broker.logged("deleted an ACL").contains("Allow User:a from * to Create Topic *"));
    let left = [("User:ab".to_owned(), Permission::Allow.code()), ("User:a".to_owned(), Permission::Deny.code())];
    assert_eq!(acls(&mut node), left);
    assert_eq!(node.admin.kafka(&DescribeClientQuotasRequest::default(), 1).entries.expect("a list").len(), 3);
}

#[test]
fn two_requests_that_each_delete_one_credential_remove_the_rights_together() {
    let mut node = Node::start(&[]);
    node.add_user("operator");
    node.allow("operator", Operation::Alter, Resource::Cluster);
    let mut wires = Scram::ALL.map(|_| node.kafka("operator"));
    for _ in 0..5 {
        set(&mut node, "a", &Scram::ALL, PASSWORD);
        node.allow("a", Operation::Read, Resource::Topic("t"));
        for (wire, scram) in wires.iter_mut().zip(Scram::ALL) {
            let deletions = vec![deletion("a").with_mechanism(scram.code())];
            wire.send(&frames::frame(&AlterUserScramCredentialsRequest::default().with_deletions(deletions), 0, 1));
        }
        for wire in &mut wires {
            assert_eq!(wire.receive_kafka::<AlterUserScramCredentialsRequest>(0).results[0].error_code, 0);
        }
        assert_eq!(acls(&mut node), [("User:operator".to_owned(), Permission::Allow.code())]);
    }
}
