//! What a client may do with and without ACLs. `docs/reference/acls.md` is the specification.

mod cases;
mod producers;
mod rows;
mod share_groups;
mod table;

use std::net::SocketAddr;

use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, CreateAclsRequest, DeleteAclsRequest, FindCoordinatorRequest,
    InitProducerIdRequest, ListGroupsRequest, OffsetCommitRequest, SaslAuthenticateRequest, SaslHandshakeRequest,
};
use kafka_protocol::protocol::StrBytes;
use walrus_common::types::NodeId;
use walrus_security::acl::{AclFilter, Operation, PatternType, Permission, Resource};
use walrus_security::{Password, Scram};
use walrus_testkit::eventually;
use walrus_testkit::frames::name;
use walrus_testkit::secure::{ADMIN_PASSWORD, SecurityFiles};
use walrus_testkit::text::RawClient;

use crate::kafka::client::Client;
use crate::support::TestBroker;

/// The user whose ACLs the tests change.
const USER: &str = "alice";
const PASSWORD: &str = "the-password-of-alice";
/// A listener with logins but without TLS, so that the tests can use plain sockets.
const LISTENER: &str = "default=127.0.0.1:0,plaintext";

/// An operation on a resource.
type Grant = (Operation, Resource<'static>);

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// Starts a node in secure mode that creates missing topics.
fn start_node(files: &SecurityFiles, node_id: u64, join: Option<&TestBroker>) -> TestBroker {
    TestBroker::start_with(|config| {
        config.node_id = NodeId(node_id);
        config.join = join.iter().map(|broker| broker.peer_address()).collect();
        config.security_dir = Some(files.node_dir(node_id, "127.0.0.1"));
        config.listeners = vec![LISTENER.parse().expect("a listener")];
        config.auto_create = true;
    })
}

fn kafka_as(address: SocketAddr, user: &str, password: &str) -> Client {
    let mut client = Client::over(RawClient::connect(address));
    log_in(&mut client, user, password);
    client
}

fn log_in(client: &mut Client, user: &str, password: &str) {
    assert_eq!(client.call(&SaslHandshakeRequest::default().with_mechanism(text("PLAIN")), 1).error_code, 0);
    let login = SaslAuthenticateRequest::default().with_auth_bytes(format!("\0{user}\0{password}").into());
    assert_eq!(client.call(&login, 1).error_code, 0, "{user} logs in");
}

fn text_as(address: SocketAddr, user: &str, password: &str) -> RawClient {
    let mut client = RawClient::connect(address);
    assert_eq!(client.call(format!("AUTH {user} {password}")), "OK");
    client
}

fn commit_request(group: &str, topic: &str) -> OffsetCommitRequest {
    let topic = OffsetCommitRequestTopic::default()
        .with_name(name(topic))
        .with_partitions(vec![OffsetCommitRequestPartition::default()]);
    OffsetCommitRequest::default().with_group_id(text(group).into()).with_topics(vec![topic])
}

fn upsertion(user: &str) -> AlterUserScramCredentialsRequest {
    let (salt, salted) = Scram::Sha256.salt_password(&Password::new(PASSWORD), 4096).expect("a salted password");
    let upsertion = ScramCredentialUpsertion::default()
        .with_name(text(user))
        .with_mechanism(Scram::Sha256.code())
        .with_iterations(4096)
        .with_salt(salt.into())
        .with_salted_password(salted.expose().to_vec().into());
    AlterUserScramCredentialsRequest::default().with_upsertions(vec![upsertion])
}

fn creation(user: &str, (operation, resource): Grant, permission: Permission) -> AclCreation {
    AclCreation::default()
        .with_resource_type(resource.resource_type().code())
        .with_resource_name(text(resource.name()))
        .with_resource_pattern_type(PatternType::Literal.code())
        .with_principal(text(&format!("User:{user}")))
        .with_host(text("*"))
        .with_operation(operation.code())
        .with_permission_type(permission.code())
}

/// Returns the request that deletes all ACLs of a user.
fn deletion(user: &str) -> DeleteAclsRequest {
    let filter = DeleteAclsFilter::default()
        .with_resource_type_filter(AclFilter::ANY)
        .with_resource_name_filter(None)
        .with_pattern_type_filter(AclFilter::ANY)
        .with_principal_filter(Some(text(&format!("User:{user}"))))
        .with_host_filter(None)
        .with_operation(AclFilter::ANY)
        .with_permission_type(AclFilter::ANY);
    DeleteAclsRequest::default().with_filters(vec![filter])
}

/// The superuser's connections to one node.
struct Admin {
    address: SocketAddr,
    kafka: Client,
    text: RawClient,
}

impl Admin {
    /// Logs in, and creates [`USER`] without any ACL.
    fn connect(address: SocketAddr) -> Self {
        let mut admin = Admin::log_in(address);
        admin.create_user();
        admin
    }

    /// Logs in without setting the password of [`USER`], which would close its connections.
    fn log_in(address: SocketAddr) -> Self {
        let kafka = kafka_as(address, "admin", ADMIN_PASSWORD);
        let text = text_as(address, "admin", ADMIN_PASSWORD);
        Admin { address, kafka, text }
    }

    fn create_user(&mut self) {
        assert_eq!(self.kafka.call(&upsertion(USER), 0).results[0].error_code, 0);
    }

    fn delete_user(&mut self) {
        let deletion = ScramCredentialDeletion::default().with_name(text(USER)).with_mechanism(Scram::Sha256.code());
        let request = AlterUserScramCredentialsRequest::default().with_deletions(vec![deletion]);
        assert_eq!(self.kafka.call(&request, 0).results[0].error_code, 0);
    }

    fn kafka_user(&self) -> Client {
        kafka_as(self.address, USER, PASSWORD)
    }

    fn text_user(&self) -> RawClient {
        text_as(self.address, USER, PASSWORD)
    }

    /// Replaces the ACLs of [`USER`].
    fn set_acls(&mut self, allowed: &[Grant], denied: &[Grant]) {
        assert_eq!(self.kafka.call(&deletion(USER), 2).filter_results[0].error_code, 0);
        let allowed = allowed.iter().map(|grant| creation(USER, *grant, Permission::Allow));
        let creations = allowed.chain(denied.iter().map(|grant| creation(USER, *grant, Permission::Deny))).collect();
        let created = self.kafka.call(&CreateAclsRequest::default().with_creations(creations), 2);
        assert!(created.results.iter().all(|result| result.error_code == 0), "{created:?}");
    }

    /// Revokes one permission of [`USER`]. Unlike [`Self::set_acls`], it keeps the others at every moment.
    fn deny(&mut self, grant: Grant) {
        let request = CreateAclsRequest::default().with_creations(vec![creation(USER, grant, Permission::Deny)]);
        assert_eq!(self.kafka.call(&request, 2).results[0].error_code, 0);
    }

    fn run(&mut self, requests: &[&str]) {
        for request in requests {
            assert_eq!(self.text.call(request), "OK", "{request}");
        }
    }

    fn start_coordinators(&mut self) {
        let find = FindCoordinatorRequest::default().with_key(text("g"));
        eventually("there is a coordinator", || self.kafka.call(&find, 2).error_code == 0);
        eventually("all coordinators run", || self.kafka.call(&ListGroupsRequest::default(), 2).error_code == 0);
    }

    /// Creates the transactional id `x`.
    fn start_transactions(&mut self) {
        let find = FindCoordinatorRequest::default().with_key(text("x")).with_key_type(1);
        eventually("there is a coordinator", || self.kafka.call(&find, 2).error_code == 0);
        let init = InitProducerIdRequest::default().with_transactional_id(Some(text("x").into()));
        assert_eq!(self.kafka.call(&init.with_transaction_timeout_ms(1000), 4).error_code, 0);
    }

    fn commit(&mut self, group: &str, topic: &str) {
        assert_eq!(self.kafka.call(&commit_request(group, topic), 7).topics[0].partitions[0].error_code, 0);
    }
}

/// Starts a single node. The caller must keep the first value for as long as it uses the second.
fn start() -> ((TestBroker, SecurityFiles), Admin) {
    let files = SecurityFiles::generate();
    let broker = start_node(&files, 1, None);
    let admin = Admin::connect(broker.address());
    ((broker, files), admin)
}

/// Returns the non-zero error codes in the `Debug` form of a Kafka response, each once.
fn error_codes(response: &str) -> Vec<i16> {
    let code = |rest: &str| rest.split([',', ' ']).next().and_then(|code| code.parse().ok()).expect("an error code");
    let response = response.replace("partition_error_code", "error_code");
    let mut codes: Vec<i16> = response.split(" error_code: ").skip(1).map(code).filter(|code| *code != 0).collect();
    codes.sort_unstable();
    codes.dedup();
    codes
}
