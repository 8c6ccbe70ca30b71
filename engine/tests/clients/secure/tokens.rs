//! Tokens in `walrus-client` and `walrus-cli`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use walrus_client::{
    Client, ClientConfig, ClientTls, ErrorCode, Outcome, Pipeline, PipelineConfig, Reader, ReaderConfig, TokenSource,
};
use walrus_testkit::oauth::Provider;
use walrus_testkit::process::Broker;
use walrus_testkit::{WAIT_TIMEOUT, eventually};

use super::cli::Cli;

const TOKEN: &str = "--tls-ca walrus-certs/ca.pem --token-file token";

/// Starts a node on which `sso:alice` may use the topic `t`. Her token is in the file `token`.
fn start() -> (Arc<Provider>, Cli) {
    let provider = Arc::new(Provider::start());
    let cli = Cli::new().start(&[&provider.flag()]);
    cli.admin("topic create t");
    cli.admin("acl add --user sso:alice --operation all --topic t");
    std::fs::write(cli.path("token"), provider.token("alice", 3600.0) + "\n").expect("is written");
    (provider, cli)
}

#[test]
fn the_cli_logs_in_with_a_token_in_both_protocols() {
    let (provider, cli) = start();
    cli.run(&format!("{TOKEN} put t hello"));
    assert_eq!(cli.run(&format!("{TOKEN} consume t")), "hello\n");
    cli.fails(&format!("{TOKEN} --user alice ping"), "--token-file replaces");
    std::fs::write(cli.path("token"), provider.token("alice", -1.0)).expect("is written");
    for command in ["ping", "consume t"] {
        cli.fails(&format!("{TOKEN} {command}"), "the token has expired");
    }
}

#[test]
fn a_mirror_does_not_offer_its_token_to_the_source() {
    let (_provider, cli) = start();
    cli.admin("acl add --user sso:alice --operation all --topic copied");
    // In open mode, it fails any attempt to log in.
    let source = Broker::start();
    cli.run(&format!("--addr {} topic create copied", source.address));
    cli.run(&format!("--addr {} put copied hello", source.address));
    cli.run(&format!("{TOKEN} mirror run --once --from {} copied", source.address));
    assert_eq!(cli.run(&format!("{TOKEN} consume copied")), "hello\n");
}

#[test]
fn every_client_type_outlives_its_first_token() {
    let (provider, cli) = start();
    // The first token lasts a second. On a busy machine it may expire before it arrives, so connecting is retried.
    let config = |later_subject: &'static str| {
        let provider = Arc::clone(&provider);
        let is_first = AtomicBool::new(true);
        let source = TokenSource::new(move || {
            let is_first = is_first.swap(false, Ordering::Relaxed);
            Ok(if is_first { provider.token("alice", 1.0) } else { provider.token(later_subject, 3600.0) })
        });
        let tls = ClientTls::load(cli.path("walrus-certs/ca.pem").as_ref(), None).expect("the CA is usable");
        let address = cli.broker.as_ref().expect("a node").address;
        ClientConfig { tls: Some(tls), token: Some(source), ..ClientConfig::new(address.to_string()) }
    };
    let mut client = eventually("it connects", || Client::with_config(config("alice")).ok());
    let mut changed = eventually("it connects", || Client::with_config(config("bob")).ok());
    let mut reader = eventually("it connects", || Reader::open(config("alice"), "t", ReaderConfig::default()).ok());
    let pipeline = eventually("it connects", || Pipeline::connect(&config("alice"), PipelineConfig::default()).ok());
    let (mut sender, mut receiver) = pipeline.split();
    std::thread::sleep(Duration::from_secs(1));

    assert_eq!(changed.put("t", b"lost").expect_err("the user differs").code(), Some(ErrorCode::Unauthenticated));
    client.put("t", b"one").expect("is stored");
    sender.push_put("t", b"two").and_then(|()| sender.push_put("denied", b"three")).expect("are queued");
    sender.flush().expect("are sent");
    let mut outcomes = Vec::new();
    while receiver.received() < 2 {
        let count = receiver.recv_replies(WAIT_TIMEOUT, |outcome| outcomes.push(outcome == Outcome::Ok(1)));
        assert!(count.expect("the connection is open") > 0);
    }
    assert_eq!(outcomes, [true, false], "the reply to the login is not an outcome");
    assert_eq!(reader.next_batch().expect("is read").next_offset, 2);
}
