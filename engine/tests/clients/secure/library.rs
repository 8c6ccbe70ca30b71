//! TLS and logins in `walrus-client`.

use std::io::Read;
use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use walrus_client::{
    Client, ClientConfig, ClientError, ErrorCode, Login, Outcome, Password, Pipeline, PipelineConfig, Reader,
    ReaderConfig, Retry, TopicSettings,
};
use walrus_testkit::process::Broker;
use walrus_testkit::secure::{ADMIN_PASSWORD, SecurityFiles};
use walrus_testkit::{WAIT_TIMEOUT, eventually, skipped};

fn login(password: &str) -> Login {
    Login { user: "admin".into(), password: Password::new(password) }
}

fn as_admin(broker: &Broker, files: &SecurityFiles) -> ClientConfig {
    let config = ClientConfig::new(broker.address.to_string());
    ClientConfig { tls: Some(files.client_tls()), login: Some(login(ADMIN_PASSWORD)), ..config }
}

#[test]
fn a_split_pipeline_and_a_reader_move_more_than_the_sockets_hold() {
    const RECORDS: u64 = 400;
    let files = SecurityFiles::generate();
    let broker = Broker::start_secure(&files, &[]);
    let config = as_admin(&broker, &files);
    assert!(!format!("{config:?}").contains(ADMIN_PASSWORD));
    Client::with_config(config.clone()).and_then(|mut it| it.register("t", TopicSettings::default())).expect("created");
    let record = |index: u64| vec![index as u8; 50_000];
    let pipeline = Pipeline::connect(&config, PipelineConfig::default()).expect("connected");
    assert!(!pipeline.is_closed());
    let (mut sender, mut receiver) = pipeline.split();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            (0..RECORDS).try_for_each(|index| sender.push_put("t", &record(index))).expect("queued");
            sender.flush().expect("sent");
        });
        while receiver.received() < RECORDS {
            let check = |outcome: Outcome<'_>| assert!(matches!(outcome, Outcome::Ok(_)), "{outcome:?}");
            assert!(receiver.recv_replies(WAIT_TIMEOUT, check).expect("replies") > 0, "a write was never flushed");
        }
    });
    let mut reader = Reader::open(config, "t", ReaderConfig::default()).expect("connected");
    while reader.next_offset() < RECORDS {
        assert!(reader.next_batch().expect("a batch").with_offsets().all(|(offset, found)| found == record(offset)));
    }
}

#[test]
fn a_client_and_a_reader_log_in_again_after_the_broker_has_closed_their_connections() {
    let files = SecurityFiles::generate();
    let broker = Broker::start_secure(&files, &["--idle-timeout-ms", "500"]);
    let config = as_admin(&broker, &files);
    let mut client = Client::with_config(config.clone()).expect("connected");
    client.register("t", TopicSettings::default()).and_then(|()| client.put("t", b"one")).expect("stored");
    let limits = ReaderConfig { wait: Duration::ZERO, ..ReaderConfig::default() };
    let mut reader = Reader::open(config.clone(), "t", limits).expect("connected");
    // The newest connection is the last one to become idle for too long.
    let newest = Pipeline::connect(&config, PipelineConfig::default()).expect("connected");
    eventually("idle connections are closed", || newest.is_closed());
    client.put("t", b"two").expect("stored");
    assert_eq!(reader.next_batch().expect("a batch").next_offset, 2);
}

#[test]
fn wrong_credentials_are_errors_that_a_retry_cannot_fix() {
    let files = SecurityFiles::generate();
    let (broker, open) = (Broker::start_secure(&files, &[]), Broker::start());
    let good = as_admin(&broker, &files);
    let fails = |config| {
        let error = Client::with_config(config).and_then(|mut it| it.topics().map(drop)).expect_err("is refused");
        assert_eq!(error.retry(), Retry::FailsAgain, "{error}");
        error
    };
    // The second node is down, which must not hide the cause.
    for addr in [good.addr.clone(), format!("{},127.0.0.1:1", good.addr)] {
        let good = ClientConfig { addr, ..good.clone() };
        let error = fails(ClientConfig { login: Some(login("wrong")), ..good.clone() });
        assert_eq!(error.code(), Some(ErrorCode::Unauthenticated));
        let error = fails(ClientConfig { tls: Some(SecurityFiles::generate().client_tls()), ..good.clone() });
        assert!(matches!(error, ClientError::Tls { .. }), "{error}");
        let error = fails(ClientConfig { tls: None, ..good });
        assert!(matches!(error, ClientError::TlsRequired { .. }), "{error}");
    }
    assert_eq!(fails(ClientConfig { login: None, ..good.clone() }).code(), Some(ErrorCode::Unauthenticated));
    let error = Client::with_config(ClientConfig { addr: open.address.to_string(), ..good }).expect_err("is refused");
    assert!(error.to_string().contains("check that it uses TLS"), "{error}");
}

#[test]
fn a_password_is_not_sent_in_plaintext_beyond_loopback() {
    // Connecting a UDP socket sends nothing, and reveals an address of this machine.
    let own = UdpSocket::bind("0.0.0.0:0").and_then(|it| it.connect("192.0.2.1:9").and_then(|()| it.local_addr()));
    let Ok(own) = own else { return skipped("the machine has only loopback addresses") };
    let listener = TcpListener::bind((own.ip(), 0)).expect("a port");
    let config = ClientConfig::new(listener.local_addr().expect("an address").to_string());
    let error = Client::with_config(ClientConfig { login: Some(login("secret")), ..config }).expect_err("is refused");
    assert!(matches!(error, ClientError::PasswordNeedsTls { .. }), "{error}");
    assert_eq!(listener.accept().expect("a connection").0.read(&mut [0]).expect("the end"), 0);
}
