//! Logins with tokens, and the keys that a node fetches for them.

mod checks;
mod sessions;

use kafka_protocol::messages::{MetadataRequest, SaslAuthenticateRequest, SaslAuthenticateResponse};
use walrus_security::acl::{Operation, Resource};
use walrus_security::tls::ClientTls;
use walrus_security::token::{UNTRUSTED_TEXT, sasl_message};
use walrus_testkit::oauth::{Provider, SigningKey, claims};
use walrus_testkit::process::Broker;
use walrus_testkit::secure::SecurityFiles;
use walrus_testkit::{eventually, frames};

use super::manage::Node;
use super::wire::{Wire, listener};

/// In seconds.
const HOUR: f64 = 3600.0;

/// Starts a node, and waits until it has the provider's key.
fn start(flags: &[&str]) -> (Provider, Node) {
    let provider = Provider::start();
    let node = Node::start(&[&[provider.flag().as_str()], flags].concat());
    assert!(verdict(|| connect(&node), &provider.token("alice", HOUR)).starts_with("OK session "));
    (provider, node)
}

fn connect(node: &Node) -> Wire {
    Wire::tls(node.broker.address, &node.files.client_tls())
}

/// Returns the first reply to a login that does not ask for a retry.
fn verdict(connect: impl Fn() -> Wire, token: &str) -> String {
    eventually("the node decides", || {
        let reply = text_login(&mut connect(), token);
        (!reply.starts_with("ERR NotReady")).then_some(reply)
    })
}

fn text_login(wire: &mut Wire, token: &str) -> String {
    wire.text(&format!("AUTH-TOKEN {token}"))
}

fn kafka_login(wire: &mut Wire, token: &str) -> SaslAuthenticateResponse {
    assert_eq!(wire.handshake("OAUTHBEARER").error_code, 0);
    wire.authenticate(sasl_message(token.as_bytes()).expose().to_vec())
}

#[test]
fn a_token_logs_in_with_both_protocols_and_has_only_the_acls_of_its_name() {
    let (provider, mut node) = start(&[]);
    let token = provider.token("alice", HOUR);
    let mut kafka = connect(&node);
    kafka.handshake("OAUTHBEARER");
    let response = kafka.authenticate(format!("n,,\x01auth=Bearer {token}\x01large={}\x01\x01", "x".repeat(60_000)));
    assert!((3_500_000..=3_600_000).contains(&response.session_lifetime_ms), "{response:?}");
    assert_eq!(kafka.kafka(&MetadataRequest::default(), 4).brokers.len(), 1);

    let mut text = connect(&node);
    text_login(&mut text, &token);
    node.allow("alice", Operation::All, Resource::Topic("t"));
    assert!(text.text("REGISTER t").starts_with("ERR Forbidden User:sso:alice "));
    node.allow("sso:alice", Operation::All, Resource::Topic("t"));
    assert_eq!(text.text("REGISTER t"), "OK");
}

#[test]
fn a_bad_token_gets_its_reason_and_is_not_logged() {
    let (provider, mut node) = start(&[]);
    node.add_user("sso:bob");
    for (token, answer, reason) in [
        (provider.token("alice", -1.0), "has expired", "has expired"),
        (provider.token("bob", HOUR), "with a password", "with a password"),
        (Provider::start().token("alice", HOUR), UNTRUSTED_TEXT, "issuer is unknown"),
        ("hunter2".to_owned(), UNTRUSTED_TEXT, "token is malformed"),
    ] {
        let mut wire = connect(&node);
        let response = kafka_login(&mut wire, &token);
        assert_eq!(response.error_code, 58);
        assert!(response.error_message.is_some_and(|text| text.contains(answer)), "{answer}");
        wire.expect_closed();
        assert!(!node.broker.logged(reason).contains(&token));

        let mut wire = connect(&node);
        let reply = text_login(&mut wire, &token);
        assert!(reply.starts_with("ERR Unauthenticated") && reply.contains(answer), "{reply}");
        wire.expect_closed();
    }
}

#[test]
fn tokens_do_not_travel_in_plaintext_beyond_loopback() {
    let (provider, node) =
        start(&["--listener=near=127.0.0.1:0", "--listener=far=0.0.0.0:0,plaintext", "--disable-admin"]);
    let far = listener(&node.broker, "far");
    assert_eq!(Wire::plain(far).handshake("OAUTHBEARER").error_code, 33);
    assert!(text_login(&mut Wire::plain(far), &provider.token("alice", HOUR)).contains("needs TLS"));
}

#[test]
fn a_rotated_key_is_never_rejected_and_replaces_the_old_one() {
    let (mut provider, node) = start(&[]);
    // The second rotation keeps the key's id.
    for _ in 0..2 {
        let old = provider.token("alice", HOUR);
        provider.rotate("second");
        provider.publish();
        assert!(verdict(|| connect(&node), &provider.token("alice", HOUR)).starts_with("OK "));
        assert!(verdict(|| connect(&node), &old).ends_with(UNTRUSTED_TEXT));
    }
}

#[test]
fn a_file_of_keys_is_read_again_for_an_unknown_key() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let publish = |id: &str| {
        let key = SigningKey::ed25519(id);
        std::fs::write(file.path(), serde_json::json!({"keys": [key.jwk()]}).to_string()).expect("is written");
        key.token(&claims("local", "alice", HOUR))
    };
    let first = publish("first");
    let flag = format!("--oauth-issuer=sso=local,audience=walrus,jwks={}", file.path().display());
    let node = Node::start(&[flag.as_str()]);
    assert!(verdict(|| connect(&node), &first).starts_with("OK "));
    assert!(verdict(|| connect(&node), &publish("second")).starts_with("OK "));
}

#[test]
#[ignore = "slow"]
fn known_keys_outlast_the_provider_and_a_restart() {
    let mut provider = Provider::start();
    let files = SecurityFiles::generate();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let security = format!("--security-dir={}", files.node_dir(1, "127.0.0.1").display());
    let start = |issuer: &str| Broker::start_in(dir.path(), &[&security, issuer]);
    let connect = |broker: &Broker| Wire::tls(broker.address, &files.client_tls());
    let known = provider.token("alice", HOUR);
    let broker = start(&provider.flag());
    eventually("the keys are saved", || dir.path().join("oauth-sso.json").exists());
    drop(broker);
    provider.go_down();

    let broker = start(&format!("{},jwks=http://127.0.0.1:1/keys", provider.flag()));
    assert!(text_login(&mut connect(&broker), &known).starts_with("ERR NotReady"), "the keys have another origin");
    drop(broker);

    let broker = start(&provider.flag());
    assert!(verdict(|| connect(&broker), &known).starts_with("OK "));
    provider.rotate("second");
    let unknown = provider.token("alice", HOUR);
    let mut wire = connect(&broker);
    wire.handshake("OAUTHBEARER");
    let message = sasl_message(unknown.as_bytes()).expose().to_vec();
    wire.send(&frames::frame(&SaslAuthenticateRequest::default().with_auth_bytes(message.into()), 2, 1));
    wire.expect_closed();
    assert!(text_login(&mut connect(&broker), &known).starts_with("OK "), "a failed fetch keeps the keys");

    provider.publish();
    assert!(verdict(|| connect(&broker), &unknown).starts_with("OK "));
}

#[test]
fn a_certificate_cannot_name_the_user_of_an_issuer() {
    let files = SecurityFiles::generate();
    let ca = format!("--client-ca={}", files.ca_file().display());
    let issuer = format!("{},prefix=sso-", Provider::start().flag());
    let broker =
        Broker::start_secure(&files, &["--listener=a=127.0.0.1:0,auth=cert", "--client-principal=cn", &ca, &issuer]);
    for (name, expected) in [("alice", "OK"), ("sso-alice", "ERR Unauthenticated")] {
        let tls = ClientTls::load(&files.ca_file(), Some(&files.client_certificate(name))).expect("is usable");
        assert!(Wire::tls(broker.address, &tls).text("PING").starts_with(expected), "{name}");
    }
}
