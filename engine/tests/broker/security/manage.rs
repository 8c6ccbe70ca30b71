//! Kafka's APIs for users, ACLs and quotas.

use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::describe_client_quotas_request::ComponentData;
use kafka_protocol::messages::{
    AlterClientQuotasRequest, AlterUserScramCredentialsRequest, CreateAclsRequest, DeleteAclsRequest,
    DescribeAclsRequest, DescribeClientQuotasRequest, DescribeUserScramCredentialsRequest,
};
use kafka_protocol::protocol::StrBytes;
use walrus_security::acl::{Operation, Resource};
use walrus_security::{Password, Scram};
use walrus_testkit::process::Broker;
use walrus_testkit::secure::{ADMIN_PASSWORD, SecurityFiles};

use super::wire::{Wire, listener};

/// The password of every user that [`Node::add_user`] creates.
pub const PASSWORD: &str = "a:password";

/// A node in secure mode, and a Kafka connection of `admin`.
pub struct Node {
    pub broker: Broker,
    pub files: SecurityFiles,
    pub admin: Wire,
}

impl Node {
    pub fn start(flags: &[&str]) -> Self {
        let files = SecurityFiles::generate();
        let broker = Broker::start_secure(&files, flags);
        let admin = log_in(Wire::tls(broker.address, &files.client_tls()), "admin", ADMIN_PASSWORD);
        Node { broker, files, admin }
    }

    /// Kills the node and starts it again with default settings.
    pub fn restart(&mut self) {
        let dir = self.files.node_dir(1, "127.0.0.1");
        self.broker.restart_with(&["--security-dir", dir.to_str().expect("the path is UTF-8")]);
        self.admin = log_in(Wire::tls(self.broker.address, &self.files.client_tls()), "admin", ADMIN_PASSWORD);
    }

    pub fn kafka(&self, user: &str) -> Wire {
        log_in(Wire::tls(self.broker.address, &self.files.client_tls()), user, PASSWORD)
    }

    pub fn text(&self, user: &str) -> Wire {
        let mut wire = Wire::tls(self.broker.address, &self.files.client_tls());
        assert_eq!(wire.text(&format!("AUTH {user} {PASSWORD}")), "OK");
        wire
    }

    pub fn add_user(&mut self, user: &str) {
        assert_eq!(alter_users(&mut self.admin, vec![upsertion(user, PASSWORD)], vec![]), [0]);
    }

    pub fn allow(&mut self, user: &str, operation: Operation, resource: Resource<'_>) {
        assert_eq!(create_acls(&mut self.admin, vec![acl(user, operation, resource)]), [0]);
    }

    /// Sets or removes the quota of a user, or the default.
    pub fn set_quota(&mut self, user: Option<&str>, key: &str, rate: Option<f64>) {
        self.set_entity_quota(&[("user", user)], key, rate);
    }

    pub fn set_entity_quota(&mut self, parts: &[(&str, Option<&str>)], key: &str, rate: Option<f64>) {
        assert_eq!(alter_quota(&mut self.admin, entity_quota(parts, key, rate)), 0);
    }
}

fn log_in(mut wire: Wire, user: &str, password: &str) -> Wire {
    assert_eq!(wire.handshake("PLAIN").error_code, 0);
    assert_eq!(wire.authenticate(format!("\0{user}\0{password}")).error_code, 0);
    wire
}

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

pub fn upsertion(user: &str, password: &str) -> ScramCredentialUpsertion {
    let (salt, salted) = Scram::Sha256.salt_password(&Password::new(password), 4096).expect("is salted");
    let upsertion = ScramCredentialUpsertion::default().with_name(text(user)).with_mechanism(1).with_iterations(4096);
    upsertion.with_salt(salt.into()).with_salted_password(salted.expose().to_vec().into())
}

pub fn deletion(user: &str) -> ScramCredentialDeletion {
    ScramCredentialDeletion::default().with_name(text(user)).with_mechanism(1)
}

/// Returns the error codes, in the order of the users' names.
pub fn alter_users(
    wire: &mut Wire,
    set: Vec<ScramCredentialUpsertion>,
    delete: Vec<ScramCredentialDeletion>,
) -> Vec<i16> {
    let request = AlterUserScramCredentialsRequest::default().with_upsertions(set).with_deletions(delete);
    wire.kafka(&request, 0).results.iter().map(|result| result.error_code).collect()
}

pub fn acl(user: &str, operation: Operation, resource: Resource<'_>) -> AclCreation {
    AclCreation::default()
        .with_resource_type(resource.resource_type().code())
        .with_resource_name(text(resource.name()))
        .with_principal(text(&format!("User:{user}")))
        .with_host(text("*"))
        .with_operation(operation.code())
        .with_permission_type(3)
}

pub fn create_acls(wire: &mut Wire, acls: Vec<AclCreation>) -> Vec<i16> {
    let results = wire.kafka(&CreateAclsRequest::default().with_creations(acls), 3).results;
    results.iter().map(|result| result.error_code).collect()
}

pub fn all_acls() -> DescribeAclsRequest {
    let request = DescribeAclsRequest::default().with_resource_type_filter(1).with_pattern_type_filter(1);
    let request = request.with_resource_name_filter(None).with_principal_filter(None).with_host_filter(None);
    request.with_operation(1).with_permission_type(1)
}

fn quota(entity_type: &str, name: Option<&str>, key: &str, rate: Option<f64>) -> AlterClientQuotasRequest {
    entity_quota(&[(entity_type, name)], key, rate)
}

pub fn entity_quota(parts: &[(&str, Option<&str>)], key: &str, rate: Option<f64>) -> AlterClientQuotasRequest {
    let entity = parts.iter().map(|&(entity_type, name)| {
        EntityData::default().with_entity_type(text(entity_type)).with_entity_name(name.map(text))
    });
    let operation = OpData::default().with_key(text(key)).with_value(rate.unwrap_or(0.0)).with_remove(rate.is_none());
    let entry = EntryData::default().with_entity(entity.collect()).with_ops(vec![operation]);
    AlterClientQuotasRequest::default().with_entries(vec![entry])
}

#[allow(clippy::needless_pass_by_value, reason = "shortens the callers")]
fn alter_quota(wire: &mut Wire, request: AlterClientQuotasRequest) -> i16 {
    wire.kafka(&request, 1).entries[0].error_code
}

#[test]
fn each_user_of_a_request_gets_its_own_result() {
    let mut node = Node::start(&[]);
    let set = vec![
        upsertion("a", PASSWORD),
        upsertion("admin", PASSWORD),
        upsertion("b", PASSWORD).with_iterations(4095),
        upsertion("c", PASSWORD).with_mechanism(3),
        upsertion("d", PASSWORD),
        upsertion("d", PASSWORD),
        upsertion("e", PASSWORD),
        upsertion("g", PASSWORD),
    ];
    assert_eq!(alter_users(&mut node.admin, set, vec![deletion("e"), deletion("f")]), [0, 93, 93, 33, 92, 92, 91, 0]);
    assert!(node.broker.logged("set a user's credentials").contains("a (SCRAM-SHA-256)"));
    let mut user = node.text("a");
    assert_eq!(alter_users(&mut node.admin, vec![], vec![deletion("a")]), [0]);
    user.expect_closed();
    let users = node.admin.kafka(&DescribeUserScramCredentialsRequest::default().with_users(None), 0).results;
    let users: Vec<_> = users.iter().map(|it| (it.user.as_str(), it.credential_infos[0].iterations)).collect();
    assert_eq!(users, [("g", 4096)]);
}

#[test]
fn credentials_are_refused_on_a_network_without_tls() {
    let flags = ["--listener=a=127.0.0.1:0", "--listener=b=0.0.0.0:0,plaintext,auth=none"];
    let mut node = Node::start(&flags);
    node.allow("ANONYMOUS", Operation::Alter, Resource::Cluster);
    let mut wire = Wire::plain(listener(&node.broker, "b"));
    assert_eq!(alter_users(&mut wire, vec![upsertion("a", PASSWORD)], vec![]), [93]);
}

#[test]
fn an_acl_applies_as_soon_as_it_is_created_or_deleted() {
    let mut node = Node::start(&[]);
    node.add_user("a");
    let (mut user, create) = (node.text("a"), |name| acl("a", Operation::Create, Resource::Topic(name)));
    let acls =
        vec![create("t"), create("t").with_host(text("example.com")), create("u"), create("u").with_operation(1)];
    assert_eq!(create_acls(&mut node.admin, acls), [0, 42, 0, 42]);
    assert_eq!(user.text("REGISTER t"), "OK");
    assert_eq!(create_acls(&mut node.kafka("a"), vec![create("v")]), [31]);

    let filter = DeleteAclsFilter::default().with_resource_type_filter(2).with_resource_name_filter(Some(text("u")));
    let filter = filter.with_principal_filter(None).with_host_filter(None).with_operation(1).with_permission_type(1);
    let filters = vec![filter.clone(), filter.clone().with_operation(0), filter];
    let results = node.admin.kafka(&DeleteAclsRequest::default().with_filters(filters), 3).filter_results;
    let codes = results.iter().map(|it| (it.error_code, it.matching_acls.iter().map(|acl| acl.error_code).collect()));
    assert_eq!(codes.collect::<Vec<(_, Vec<_>)>>(), [(0, vec![0]), (42, vec![]), (0, vec![0])]);
    assert!(node.broker.logged("deleted an ACL").contains("Allow User:a from * to Create Topic u"));
    assert!(user.text("REGISTER u").starts_with("ERR Forbidden"));
    for version in 1..=3 {
        let left = node.admin.kafka(&all_acls(), version).resources;
        assert_eq!(left.iter().map(|it| it.resource_name.as_str()).collect::<Vec<_>>(), ["t"]);
    }
}

#[test]
fn only_quotas_that_would_be_enforced_are_accepted() {
    const KEY: &str = "producer_byte_rate";
    let mut node = Node::start(&[]);
    let mut rejected = vec![
        quota("client-id", Some("a"), "max_groups", Some(1.0)),
        quota("client-id", Some(&"a".repeat(256)), KEY, Some(1.0)),
        quota("ip", None, KEY, Some(1.0)),
        quota("ip", Some("localhost"), "connection_creation_rate", Some(1.0)),
        quota("user", None, "connection_creation_rate", Some(1.0)),
        quota("user", Some("a"), "request_percentage", Some(0.0001)),
        entity_quota(&[("user", None), ("ip", None)], KEY, Some(1.0)),
        quota("user", Some(""), KEY, Some(1.0)).with_validate_only(true),
    ];
    rejected.extend([0.0, -1.0, 1.5, f64::NAN, f64::INFINITY].map(|rate| quota("user", None, KEY, Some(rate))));
    for request in rejected {
        assert_eq!(alter_quota(&mut node.admin, request), 42);
    }
    assert_eq!(alter_quota(&mut node.admin, quota("user", Some("b"), KEY, Some(1.0)).with_validate_only(true)), 0);
    node.set_quota(None, KEY, Some(7.0));
    node.set_quota(Some("a"), KEY, Some(8.0));
    let mut rates = |entity_type, match_type, name: Option<&str>| -> Vec<u64> {
        let part = ComponentData::default().with_entity_type(text(entity_type)).with_match_type(match_type);
        let request = DescribeClientQuotasRequest::default().with_components(vec![part.with_match(name.map(text))]);
        node.admin.kafka(&request, 1).entries.iter().flatten().map(|entry| entry.values[0].value as u64).collect()
    };
    let found = [rates("user", 2, None), rates("user", 1, None), rates("user", 0, Some("a")), rates("ip", 2, None)];
    assert_eq!(found, [vec![7, 8], vec![7], vec![8], vec![]]);
}

#[test]
fn a_strict_quota_filter_omits_entities_with_further_parts() {
    const KEY: &str = "request_percentage";
    let mut node = Node::start(&[]);
    node.set_entity_quota(&[("user", Some("a")), ("client-id", Some("c"))], KEY, Some(0.5));
    node.set_entity_quota(&[("client-id", None)], KEY, Some(12.25));
    node.set_quota(Some("a"), KEY, Some(1.0));
    for (is_strict, expected) in [(false, "0.5 12.25"), (true, "12.25")] {
        let any = ComponentData::default().with_entity_type(text("client-id")).with_match_type(2).with_match(None);
        let request = DescribeClientQuotasRequest::default().with_components(vec![any]).with_strict(is_strict);
        let entries = node.admin.kafka(&request, 1).entries;
        let values: Vec<_> = entries.iter().flatten().map(|entry| entry.values[0].value.to_string()).collect();
        assert_eq!(values.join(" "), expected);
    }
}

#[test]
fn open_mode_has_no_users_acls_or_quotas_and_rejects_new_ones() {
    let broker = Broker::start();
    let wire = &mut Wire::plain(broker.address);
    assert_eq!(alter_users(wire, vec![upsertion("a", PASSWORD)], vec![]), [54]);
    assert_eq!(create_acls(wire, vec![acl("a", Operation::Read, Resource::Topic("t"))]), [54]);
    assert_eq!(alter_quota(wire, quota("user", None, "producer_byte_rate", Some(1.0))), 54);
    assert_eq!(wire.kafka(&all_acls(), 3).error_code, 54);
    let users = wire.kafka(&DescribeUserScramCredentialsRequest::default(), 0);
    assert_eq!((users.error_code, users.results.len()), (0, 0));
    let quotas = wire.kafka(&DescribeClientQuotasRequest::default(), 1);
    assert_eq!((quotas.error_code, quotas.entries), (0, Some(Vec::new())));
}

#[test]
fn a_flood_of_denials_is_counted_but_not_logged() {
    let mut node = Node::start(&[]);
    node.add_user("a");
    let mut user = node.text("a");
    user.send(&walrus_testkit::text::frame(b"DELETE t").repeat(1000));
    (0..1000).for_each(|_| assert!(user.receive_text().starts_with("ERR Forbidden")));
    assert!(node.broker.logged("left denials out of the log").contains("omitted="));
}
