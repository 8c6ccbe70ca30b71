//! The login phase of both protocols.

use std::io::Read;
use std::time::Instant;

use kafka_protocol::messages::{ApiVersionsRequest, MetadataRequest, SaslAuthenticateRequest, SaslHandshakeRequest};
use walrus_security::sasl::{FAILURE_DELAY, FAILURE_TEXT, ScramClient};
use walrus_security::{Password, Scram};
use walrus_testkit::process::Broker;
use walrus_testkit::secure::{ADMIN_PASSWORD, SecurityFiles};
use walrus_testkit::{frames, text};

use super::wire::{Wire, listener};

fn start(flags: &[&str]) -> (SecurityFiles, Broker) {
    let files = SecurityFiles::generate();
    let broker = Broker::start_secure(&files, flags);
    (files, broker)
}

/// Runs a SCRAM exchange as `admin`, and returns the error code of its last response.
pub fn scram(wire: &mut Wire, scram: Scram, password: &str) -> i16 {
    assert_eq!(wire.handshake(scram.name()).error_code, 0);
    let (mut client, first) = ScramClient::start(scram, "admin", &Password::new(password)).expect("starts");
    let challenge = wire.authenticate(first).auth_bytes;
    let outcome = wire.authenticate(client.answer(&challenge).expect("a valid challenge"));
    assert_eq!(client.finish(&outcome.auth_bytes).is_ok(), outcome.error_code == 0);
    outcome.error_code
}

#[test]
fn every_mechanism_logs_in_and_requests_behind_the_login_are_kept() {
    let (files, broker) = start(&[]);
    let connect = || Wire::tls(broker.address, &files.client_tls());
    for variant in Scram::ALL {
        let mut wire = connect();
        assert_eq!(wire.kafka(&ApiVersionsRequest::default(), 3).error_code, 0);
        assert_eq!(scram(&mut wire, variant, ADMIN_PASSWORD), 0);
        assert_eq!(wire.handshake("PLAIN").error_code, 34, "there is no second login");
        assert_eq!(wire.kafka(&MetadataRequest::default(), 4).brokers.len(), 1);
    }

    let mut wire = connect();
    assert_eq!(wire.handshake("PLAIN").error_code, 0);
    let plain = SaslAuthenticateRequest::default().with_auth_bytes(format!("\0admin\0{ADMIN_PASSWORD}").into());
    wire.send(&[frames::frame(&plain, 0, 1), frames::frame(&MetadataRequest::default(), 4, 2)].concat());
    assert_eq!(wire.receive_kafka::<SaslAuthenticateRequest>(0).error_code, 0);
    assert_eq!(wire.receive_kafka::<MetadataRequest>(4).brokers.len(), 1);

    let (mut wire, auth) = (connect(), format!("AUTH admin {ADMIN_PASSWORD}"));
    let large = format!("PUT t {}", "x".repeat(100_000));
    wire.send(&["PING", &auth, "REGISTER t", &large, &auth].map(|body| text::frame(body.as_bytes())).concat());
    assert_eq!([(); 4].map(|()| wire.receive_text()), ["OK"; 4]);
    let second = wire.receive_text();
    assert!(second.starts_with("ERR ") && !second.contains(ADMIN_PASSWORD), "{second}");

    let (mut wire, mut replies) = (connect(), [0; 9]);
    wire.send(format!("PING\n\n{auth}\r\nPUT t line\n").as_bytes());
    wire.0.read_exact(&mut replies).expect("three replies");
    assert_eq!(&replies, b"OK\nOK\nOK\n");
}

#[test]
fn a_wrong_password_is_answered_late_and_logged_without_the_password() {
    let (files, broker) = start(&[]);
    let connect = || Wire::tls(broker.address, &files.client_tls());
    let (mut wire, began) = (connect(), Instant::now());
    assert_eq!(wire.text("AUTH admin hunter2"), format!("ERR Unauthenticated {FAILURE_TEXT}"));
    assert!(began.elapsed() >= FAILURE_DELAY);
    wire.expect_closed();
    let line = broker.logged("the password is wrong");
    assert!(line.contains("admin") && !line.contains("hunter2"), "{line}");

    let mut wire = connect();
    assert_eq!(scram(&mut wire, Scram::Sha256, "hunter2"), 58);
    wire.expect_closed();
}

#[test]
fn the_log_does_not_blame_the_password_for_a_repeated_nonce() {
    let (files, broker) = start(&[]);
    let mut wire = Wire::tls(broker.address, &files.client_tls());
    wire.handshake("SCRAM-SHA-256");
    let challenge = wire.authenticate("n,,n=admin,r=abc").auth_bytes;
    let nonce = str::from_utf8(&challenge[2..]).expect("text").split(',').next().expect("a nonce");
    assert_eq!(wire.authenticate(format!("c=biws,r=abc{nonce},p=AAAA")).error_code, 58);
    broker.logged("librdkafka");
}

#[test]
fn any_other_request_before_the_login_ends_the_connection() {
    let (files, broker) = start(&[]);
    let connect = || Wire::tls(broker.address, &files.client_tls());
    for request in ["TOPICS", "AUTH admin", "auth admin hunter2", &"PING".repeat(5_000)] {
        let mut wire = connect();
        assert_eq!(wire.text(request), "ERR Unauthenticated log in first, with AUTH <user> <password>");
        wire.expect_closed();
    }
    for has_handshake in [false, true] {
        let mut wire = connect();
        if has_handshake {
            wire.handshake("PLAIN");
        }
        wire.send(&frames::frame(&MetadataRequest::default(), 4, 1));
        wire.expect_closed();
    }
    let mut wire = connect();
    assert!((0..100).any(|_| wire.text("PING") != "OK"), "a stranger's requests are limited");
}

#[test]
fn misplaced_sasl_requests_get_the_error_codes_of_kafka() {
    let (files, broker) = start(&[]);
    let connect = || Wire::tls(broker.address, &files.client_tls());
    let unknown = connect().handshake("GSSAPI");
    assert_eq!((unknown.error_code, unknown.mechanisms.len()), (33, 3));
    assert_eq!(connect().authenticate("\0admin\0x").error_code, 34);
    assert_eq!(connect().kafka(&SaslHandshakeRequest::default(), 0).error_code, 35);
    let mut wire = connect();
    assert_eq!(wire.handshake("PLAIN").error_code, 0);
    assert_eq!(wire.kafka(&ApiVersionsRequest::default(), 0).error_code, 34);

    let open = Broker::start();
    let mut wire = Wire::plain(open.address);
    assert_eq!((wire.handshake("PLAIN").error_code, wire.authenticate("x").error_code), (34, 34));
    for auth in ["AUTH admin hunter2", "AUTH\tadmin\thunter2"] {
        assert!(Wire::plain(open.address).text(auth).ends_with("its listener does not use passwords"));
    }
}

#[test]
fn passwords_travel_in_plaintext_only_on_loopback() {
    let (_files, broker) =
        start(&["--listener=near=127.0.0.1:0,plaintext", "--listener=far=0.0.0.0:0,plaintext", "--disable-admin"]);
    let (far, auth) = (listener(&broker, "far"), format!("AUTH admin {ADMIN_PASSWORD}"));
    assert_eq!(Wire::plain(broker.address).text(&auth), "OK");
    assert!(Wire::plain(far).text(&auth).starts_with("ERR Unauthenticated AUTH needs TLS"));
    let plain = Wire::plain(far).handshake("PLAIN");
    assert_eq!((plain.error_code, plain.mechanisms.len()), (33, 2));
    assert_eq!(scram(&mut Wire::plain(far), Scram::Sha512, ADMIN_PASSWORD), 0);
}

#[test]
fn a_listener_without_logins_serves_the_anonymous_user() {
    let (files, broker) =
        start(&["--listener=a=127.0.0.1:0,auth=none", "--listener=b=127.0.0.1:0,plaintext,auth=none"]);
    for mut wire in [Wire::tls(broker.address, &files.client_tls()), Wire::plain(listener(&broker, "b"))] {
        assert!(wire.text("REGISTER t").starts_with("ERR Forbidden User:ANONYMOUS "));
    }
}
