//! The admin port in secure mode, and its limits on strangers.

use std::io::{BufRead, BufReader, Read};
use std::net::{SocketAddr, TcpStream};

use base64::prelude::{BASE64_STANDARD, Engine};
use walrus_security::acl::{Operation, Resource};
use walrus_testkit::eventually;
use walrus_testkit::oauth::Provider;
use walrus_testkit::registry::{FakeRegistry, ORDER, avro_string, framed};
use walrus_testkit::secure::ADMIN_PASSWORD;

use super::manage::{Node, PASSWORD, alter_users, deletion, upsertion};
use super::wire::Wire;
use crate::support::TestBroker;

fn start() -> (Node, SocketAddr) {
    start_with(&[])
}

fn start_with(flags: &[&str]) -> (Node, SocketAddr) {
    const PREFIX: &str = "console: https://";
    let node = Node::start(&[&["--admin-port", "0"], flags].concat());
    let log = &node.broker.startup_log;
    let line = if log.contains(PREFIX) { log.clone() } else { node.broker.logged(PREFIX) };
    let address = line.split_once(PREFIX).and_then(|(_, rest)| rest.split('/').next()?.parse().ok());
    (node, address.expect("an address"))
}

fn connect(node: &Node, address: SocketAddr) -> Wire {
    Wire::tls(address, &node.files.client_tls())
}

/// Returns the status and the body of a response, and leaves the connection open.
fn get(wire: &mut Wire, path: &str, login: Option<(&str, &str)>) -> (u16, String) {
    let header =
        |(user, password)| format!("authorization: Basic {}\r\n", BASE64_STANDARD.encode(format!("{user}:{password}")));
    get_with_header(wire, path, &login.map_or_default(header))
}

fn get_with_header(wire: &mut Wire, path: &str, login: &str) -> (u16, String) {
    wire.send(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n{login}\r\n").as_bytes());
    let mut reader = BufReader::new(&mut wire.0);
    let lines = reader.by_ref().lines().map(|line| line.expect("a line"));
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).expect("a length");
    let mut body = vec![0; length];
    reader.read_exact(&mut body).expect("the body");
    (head[0][9..12].parse().expect("a status"), String::from_utf8(body).expect("text"))
}

#[test]
fn only_the_health_checks_need_no_login() {
    let (mut node, address) = start();
    node.add_user("a");
    let status = |path, login| get(&mut connect(&node, address), path, login).0;
    assert_eq!([status("/healthz", None), status("/readyz", None)], [200, 200]);
    for path in ["/", "/metrics", "/status.json", "/api/events", "/nothing"] {
        assert_eq!([status(path, None), status(path, Some(("a", PASSWORD)))], [401, 403], "{path}");
    }
    assert_eq!(status("/", Some(("admin", ADMIN_PASSWORD))), 200);
    assert_eq!(status("/", Some(("admin", "wrong"))), 401);
    let metrics = get(&mut connect(&node, address), "/metrics", Some(("admin", ADMIN_PASSWORD))).1;
    // One Kafka login, and one HTTP login for each user however many requests it has made.
    for line in ["walrus_logins_total 3", "walrus_login_failures_total 1", "walrus_denials_total 5"] {
        assert!(metrics.contains(&format!("\n{line}\n")), "{line}");
    }
}

#[test]
fn every_request_may_carry_a_token() {
    let provider = Provider::start();
    let (mut node, address) = start_with(&[&provider.flag()]);
    node.allow("sso:alice", Operation::Describe, Resource::Cluster);
    let token = provider.token("alice", 3600.0);
    let mut wire = eventually("a browser logs in", || {
        let mut wire = connect(&node, address);
        (get(&mut wire, "/", Some(("", &token))).0 == 200).then_some(wire)
    });
    let mut scrape =
        |token: &str| get_with_header(&mut wire, "/metrics", &format!("authorization: Bearer {token}\r\n"));
    let metrics = scrape(&token).1;
    assert!(metrics.contains("\nwalrus_logins_total 2\n"), "admin and the token count once each");
    assert!(metrics.contains("walrus_oauth_keys_age_seconds{issuer=\"sso\"}"));
    assert_eq!(scrape(&provider.token("bob", 3600.0)).0, 403);
    assert_eq!(scrape(&provider.token("alice", -1.0)).0, 401);
}

#[test]
fn a_new_password_or_a_deletion_applies_to_an_open_connection() {
    let (mut node, address) = start();
    node.add_user("a");
    node.allow("a", Operation::Describe, Resource::Cluster);
    let (mut first, mut second) = (connect(&node, address), connect(&node, address));
    assert_eq!(get(&mut first, "/", Some(("a", PASSWORD))).0, 200);
    assert_eq!(alter_users(&mut node.admin, vec![upsertion("a", "new")], vec![]), [0]);
    assert_eq!(get(&mut first, "/", Some(("a", PASSWORD))).0, 401);
    assert_eq!(get(&mut second, "/", Some(("a", "new"))).0, 200);
    assert_eq!(alter_users(&mut node.admin, vec![], vec![deletion("a")]), [0]);
    assert_eq!(get(&mut second, "/", Some(("a", "new"))).0, 401);
}

#[test]
fn responses_name_only_what_the_user_may_describe() {
    let (mut node, address) = start();
    node.add_user("a");
    for resource in [Resource::Cluster, Resource::Topic("shown"), Resource::Group("shown")] {
        node.allow("a", Operation::Describe, resource);
    }
    let mut text = Wire::admin(&node.broker, &node.files);
    for topic in ["shown", "hidden"] {
        for request in ["REGISTER T", "PUT T x", "SEEK T shown 0", "SEEK T hidden 0"] {
            let (verb, rest) = request.split_once(' ').expect("has arguments");
            assert_eq!(text.text(&format!("{verb} {}", rest.replace('T', topic))), "OK", "{request}");
        }
    }
    let (mut admin, login) = (connect(&node, address), Some(("a", PASSWORD)));
    for path in
        ["/metrics", "/status.json", "/api/topics", "/api/groups", "/api/group?group=shown&cursor", "/api/events"]
    {
        // This also fills the caches.
        eventually(path, || get(&mut admin, path, Some(("admin", ADMIN_PASSWORD))).1.contains("hidden"));
        let (_, body) = get(&mut connect(&node, address), path, login);
        assert!(body.contains("shown") && !body.contains("hidden"), "{path}: {body}");
    }
    let records = ["records?topic=shown", "record?topic=shown&partition=0&offset=0", "search?topic=shown&cursor=0:0-1"];
    for route in ["topic?topic=hidden", "topic?topic=missing", "group?group=hidden&cursor"].iter().chain(&records) {
        assert_eq!(get(&mut connect(&node, address), &format!("/api/{route}"), login).0, 403, "{route}");
    }
    node.allow("a", Operation::Read, Resource::Topic("shown"));
    for route in records {
        assert_eq!(get(&mut connect(&node, address), &format!("/api/{route}"), login).0, 200, "{route}");
    }
}

#[test]
fn a_record_does_not_reveal_the_schema_of_a_topic_that_the_user_may_not_read() {
    let registry = FakeRegistry::start();
    registry.add(1, "my-topic-value", "AVRO", ORDER, &[]);
    registry.add(2, "other-value", "AVRO", &ORDER.replace("item", "hidden"), &[]);
    registry.add(3, "other-key", "AVRO", r#""hidden""#, &[]);
    registry.add(4, "my-topic-salaries", "AVRO", &ORDER.replace("item", "hidden"), &[]);
    registry.add(5, "my-topic-com.acme.Order", "AVRO", &ORDER.replace("item", "named"), &[]);
    let (mut node, address) = start_with(&["--schema-registry", &registry.url()]);
    node.add_user("a");
    node.allow("a", Operation::Describe, Resource::Cluster);
    node.allow("a", Operation::Read, Resource::Topic("my-topic"));
    let mut text = Wire::admin(&node.broker, &node.files);
    assert_eq!(text.text("REGISTER my-topic"), "OK");
    for id in 1..=5 {
        let value = String::from_utf8(framed(id, &avro_string("x"))).expect("it is ASCII");
        assert_eq!(text.text(&format!("PUT my-topic {value}")), "OK");
    }
    let read = |node: &Node, route: &str| get(&mut connect(node, address), route, Some(("a", PASSWORD))).1;
    let (page, search) = ("/api/records?topic=my-topic&offset=0", "/api/search?topic=my-topic&text=hidden");
    let body = read(&node, page);
    assert!(body.contains("item") && body.contains("you may read") && !body.contains("hidden"), "{body}");
    assert!(body.contains("named"), "{body}");
    assert!(read(&node, search).contains(r#""rows":[]"#));
    node.allow("a", Operation::Read, Resource::Topic("other"));
    assert_eq!(read(&node, page).matches("hidden").count(), 2);
    assert!(read(&node, search).contains("hidden"));
}

#[test]
fn neither_silent_nor_busy_connections_delay_a_health_check() {
    let broker = TestBroker::start_with(|config| config.admin_port = Some(0));
    let address = broker.admin_address().expect("an admin port");
    let mut seated: Vec<_> = (0..64).map(|_| Wire::plain(address)).collect();
    seated.iter_mut().for_each(|wire| assert_eq!(get(wire, "/", None).0, 200));
    let _silent: Vec<_> = (0..128).map(|_| TcpStream::connect(address).expect("connects")).collect();
    let mut probe = Wire::plain(address);
    assert_eq!(get(&mut probe, "/healthz", None).0, 200);
    probe.expect_closed();
    // The answer came before any of these had timed out.
    assert_eq!(get(&mut seated[0], "/", None).0, 200);
}
