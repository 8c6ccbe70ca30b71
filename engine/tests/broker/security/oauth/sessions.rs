//! The end of a session, and logging in again. The sleeps wait for an end that the node has announced.

use std::thread::sleep;
use std::time::{Duration, SystemTime};

use kafka_protocol::messages::MetadataRequest;
use walrus_security::Scram;
use walrus_security::acl::{Operation, Resource};
use walrus_security::tls::ClientTls;
use walrus_testkit::process::Broker;
use walrus_testkit::secure::{ADMIN_PASSWORD, SecurityFiles};
use walrus_testkit::{eventually, frames, text};

use super::{HOUR, connect, kafka_login, start, text_login};
use crate::kafka::client::fetch_request;
use crate::security::login::scram;
use crate::security::manage::{PASSWORD, alter_users, upsertion};
use crate::security::wire::Wire;

#[test]
fn an_ended_session_serves_only_a_new_login() {
    let (provider, node) = start(&[]);
    let long = provider.token("alice", HOUR);
    // On a busy machine, the short token may expire before it arrives.
    let ending = |log_in: fn(&mut Wire, &str) -> bool| {
        eventually("a short session begins", || {
            let mut wire = connect(&node);
            assert!(log_in(&mut wire, &long));
            log_in(&mut wire, &provider.token("alice", 1.0)).then_some(wire)
        })
    };
    let mut kafka = [(); 3].map(|()| ending(|wire, token| kafka_login(wire, token).session_lifetime_ms > 0));
    let mut framed = [(); 2].map(|()| ending(|wire, token| text_login(wire, token).starts_with("OK session ")));
    sleep(Duration::from_secs(1));

    assert!(kafka_login(&mut kafka[0], &long).session_lifetime_ms > 1000);
    assert_eq!(kafka[0].kafka(&MetadataRequest::default(), 4).brokers.len(), 1);
    assert_eq!(kafka[1].handshake("OAUTHBEARER").error_code, 0);
    kafka[1].send(&frames::frame(&MetadataRequest::default(), 4, 1));
    kafka[1].expect_closed();
    assert_eq!([(); 2].map(|()| kafka[2].handshake("OAUTHBEARER").error_code), [0, 34]);
    kafka[2].expect_closed();

    let login = text::frame(format!("AUTH-TOKEN {long}").as_bytes());
    framed[0].send(&[login.clone(), text::frame(b"PING")].concat());
    assert!(framed[0].receive_text().starts_with("OK session "));
    assert_eq!(framed[0].receive_text(), "OK");
    framed[1].send(&[text::frame(b"PUT t late"), login].concat());
    assert!(framed[1].receive_text().starts_with("ERR Unauthenticated the session has expired"));
    framed[1].expect_closed();
}

#[test]
fn a_request_that_a_quota_delays_beyond_the_end_is_not_served() {
    const QUOTAS: [&str; 2] = ["producer_byte_rate", "consumer_byte_rate"];
    let (provider, mut node) = start(&[]);
    node.allow("sso:alice", Operation::All, Resource::Topic("t"));
    for key in QUOTAS {
        node.set_quota(Some("sso:alice"), key, Some(1.0));
    }
    let mut lasting = connect(&node);
    text_login(&mut lasting, &provider.token("alice", HOUR));
    assert_eq!(lasting.text("REGISTER t"), "OK");
    assert_eq!(lasting.text(&format!("PUT t {}", "x".repeat(10_000))), "OK");
    lasting.send(&text::frame(b"FETCH t 0 1"));
    assert!(lasting.receive(u32::from_le_bytes).len() > 10_000);

    let delayed = |log_in: fn(&mut Wire, &str) -> bool, request: &[u8]| {
        let mut wire: Wire = eventually("a short session begins", || {
            let mut wire = connect(&node);
            log_in(&mut wire, &provider.token("alice", 1.0)).then_some(wire)
        });
        wire.send(request);
        wire
    };
    let fetch = frames::frame(&fetch_request("t", 0, 0), 11, 1);
    let mut kafka = delayed(|wire, token| kafka_login(wire, token).error_code == 0, &fetch);
    let framed = ["FETCH t 0 1", "PUT t late"].map(|request| {
        delayed(|wire, token| text_login(wire, token).starts_with("OK session "), &text::frame(request.as_bytes()))
    });
    sleep(Duration::from_secs(1));
    for key in QUOTAS {
        node.set_quota(Some("sso:alice"), key, None);
    }
    kafka.expect_closed();
    for mut wire in framed {
        assert!(wire.receive_text().starts_with("ERR Unauthenticated the session has expired"));
    }
}

#[test]
fn a_second_login_must_be_valid_and_name_the_same_user() {
    let (provider, node) = start(&[]);
    let first = provider.token("alice", HOUR);
    for second in [provider.token("bob", HOUR), provider.token("alice", -1.0)] {
        let mut wire = connect(&node);
        assert_eq!([&first, &second].map(|token| kafka_login(&mut wire, token).error_code), [0, 58]);
        wire.expect_closed();

        let mut wire = connect(&node);
        text_login(&mut wire, &first);
        assert!(text_login(&mut wire, &second).starts_with("ERR Unauthenticated"));
        wire.expect_closed();
    }
}

#[test]
fn a_limited_session_continues_only_with_the_current_password() {
    let (provider, mut node) = start(&["--max-session-ms=10m"]);
    assert_eq!(text_login(&mut connect(&node), &provider.token("alice", HOUR)), "OK session 600000");
    assert_eq!(scram(&mut node.admin, Scram::Sha256, ADMIN_PASSWORD), 0);
    node.add_user("a");
    let mut wire = connect(&node);
    let login = format!("AUTH a {PASSWORD}");
    assert_eq!([(); 2].map(|()| wire.text(&login)), ["OK session 600000"; 2]);
    assert_eq!(alter_users(&mut node.admin, vec![upsertion("a", "another")], vec![]), [0]);
    wire.expect_closed();
}

#[test]
#[ignore = "slow"]
fn a_session_ends_with_its_certificate() {
    let files = SecurityFiles::generate();
    let ca = format!("--client-ca={}", files.ca_file().display());
    let broker = Broker::start_secure(&files, &["--listener=a=127.0.0.1:0,auth=cert", &ca]);
    let paths = files.client_certificate("alice");
    let margin = Duration::from_secs(15);
    let validity = SystemTime::now() - margin..SystemTime::now() + margin;
    files.authority.issue_client("alice", validity).and_then(|issued| issued.write(&paths)).expect("is issued");
    let tls = ClientTls::load(&files.ca_file(), Some(&paths)).expect("is usable");
    let [mut silent, mut wire] = [(); 2].map(|()| Wire::tls(broker.address, &tls));
    assert_eq!(wire.text("PING"), "OK");
    eventually("the session ends", || wire.text("PING").contains("the session has expired"));
    assert!(silent.text("PING").contains("the session has expired"), "a late first request was served");
}
