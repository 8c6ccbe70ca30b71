//! The admin port: health checks, metrics, the console and request limits.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

use kafka_protocol::records::Compression;
use serde_json::Value;
use walrus_common::types::NodeId;
use walrus_config::Config;
use walrus_engine::node::Node;
use walrus_testkit::registry::{FakeRegistry, ORDER, avro_string, framed};
use walrus_testkit::{WAIT_TIMEOUT, eventually, frames};

use crate::kafka::client::Client;
use crate::support::{TestBroker, config};

fn broker() -> (TestBroker, SocketAddr) {
    let broker = TestBroker::start_with(|config| config.admin_port = Some(0));
    let admin = broker.admin_address().expect("an admin port");
    (broker, admin)
}

/// Sends `request` and returns the status code, the lowercased headers and the body.
fn http(admin: SocketAddr, request: &str) -> (u16, String, String) {
    let mut stream = TcpStream::connect(admin).expect("connects");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
    stream.write_all(request.as_bytes()).expect("the request is sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer, then the end");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status code");
    (status, head.to_lowercase(), body.to_owned())
}

pub fn get(admin: SocketAddr, path: &str) -> (u16, String, String) {
    http(admin, &format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n"))
}

#[test]
fn a_node_that_serves_is_healthy_and_ready() {
    let (_broker, admin) = broker();
    assert_eq!((get(admin, "/healthz").0, get(admin, "/readyz").0), (200, 200));
}

#[test]
fn a_node_waiting_to_join_is_healthy_but_not_ready() {
    let dir = tempfile::tempdir().expect("temp dir");
    let port = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a free port").port();
    let absent = vec!["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()];
    let config = Config { node_id: NodeId(2), join: absent, admin_port: Some(port), ..config(dir.path()) };
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let starting = runtime.spawn(Node::start(config));
    let admin = SocketAddr::from(([127, 0, 0, 1], port));
    eventually("the admin port is open", || TcpStream::connect(admin).is_ok());
    let _silent: Vec<_> = (0..100).map(|_| TcpStream::connect(admin).expect("connects")).collect();
    assert_eq!(get(admin, "/healthz").0, 200);
    let (status, _, reason) = get(admin, "/readyz");
    assert_eq!((status, reason.contains("starting")), (503, true), "{reason}");
    assert!(!starting.is_finished());
    starting.abort();
}

#[test]
fn metrics_count_client_activity() {
    let (broker, admin) = broker();
    let mut client = broker.client();
    client.call("REGISTER t");
    (0..3).for_each(|n| assert_eq!(client.call(format!("PUT t {n}")), "OK"));
    let (status, head, metrics) = get(admin, "/metrics");
    assert_eq!(status, 200);
    assert!(head.contains("content-type: text/plain; version=0.0.4"), "{head}");
    assert!(metrics.contains("\nwalrus_records_in_total 3\n"), "{metrics}");
    assert!(metrics.contains("\nwalrus_topics 1\n") && metrics.contains("\nwalrus_leader_partitions 1\n"), "{metrics}");
    assert!(metrics.contains("\nwalrus_connections 1\n") && metrics.contains("\nwalrus_ready 1\n"), "{metrics}");
}

#[test]
fn the_status_shows_nodes_and_topics() {
    let (broker, admin) = broker();
    let mut client = broker.client();
    client.call("REGISTER logs");
    client.call("PUT logs x");
    let (status, head, body) = get(admin, "/status.json");
    assert_eq!(status, 200);
    assert!(head.contains("content-type: application/json") && head.contains("cache-control: no-store"), "{head}");
    let status: Value = serde_json::from_str(&body).expect("JSON");
    assert_eq!((&status["node_id"], &status["raft"]["leader"]), (&1.into(), &1.into()));
    let node = &status["nodes"][0];
    assert_eq!(
        (&node["node_id"], &node["reachable"], &node["ready"], &node["leads"], &node["records_in"], &node["raft_role"]),
        (&1.into(), &true.into(), &true.into(), &1.into(), &1.into(), &"voter".into())
    );
    let topic = &status["topics"][0];
    assert_eq!(
        (&topic["topic"], &topic["leader"], &topic["phase"], &topic["next_offset"], &topic["replicas"]),
        (&"logs".into(), &1.into(), &"open".into(), &1.into(), &serde_json::json!([1]))
    );
    assert_eq!(status["topics_total"], 1);
}

#[test]
fn the_console_is_embedded_and_allows_no_inline_script() {
    let (_broker, admin) = broker();
    let (status, head, page) = get(admin, "/");
    assert_eq!(status, 200);
    assert!(head.contains("content-type: text/html") && head.contains("default-src 'none'"), "{head}");
    assert!(!head.contains("unsafe") && page.ends_with("</html>\n"), "{head}");
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/admin/console")).expect("exists") {
        let path = format!("/console/{}", file.expect("is readable").file_name().display());
        assert_eq!(get(admin, &path).0, 200, "{path} is not embedded");
    }
}

fn api(admin: SocketAddr, route: &str) -> Value {
    let (status, _, body) = get(admin, &format!("/api/{route}"));
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).expect("JSON")
}

fn values(page: &Value) -> Vec<u64> {
    let value = |row: &Value| row["value"]["text"].as_str().expect("text").parse().expect("a number");
    page["rows"].as_array().expect("rows").iter().map(value).collect()
}

/// Follows a search to its end, and returns each step.
fn search(admin: SocketAddr, query: &str, mut between_steps: impl FnMut()) -> Vec<Value> {
    let next = |step: &Value| {
        assert_eq!(step["errors"], serde_json::json!([]));
        let cursor = step["cursor"].as_str()?;
        between_steps();
        Some(api(admin, &format!("search?{query}&cursor={cursor}")))
    };
    std::iter::successors(Some(api(admin, &format!("search?{query}"))), next).collect()
}

#[test]
fn a_search_finds_each_match_once_and_is_not_held_up_by_a_producer() {
    let (broker, admin) = broker();
    let mut client = broker.client();
    client.call("REGISTER t partitions=120");
    (0..400).for_each(|n| assert_eq!(client.call(format!("PUT t/{} {n}", n / 200 * 119)), "OK"));
    let found = |steps: Vec<Value>| steps.iter().flat_map(values).collect::<Vec<_>>();
    assert_eq!(found(search(admin, "topic=t&text=99&partition=1-500&since=1", || ())), [299, 399]);
    for query in ["topic=t&key=", "topic=t&until=1", "topic=t&since=99999999999999"] {
        assert!(found(search(admin, query, || ())).is_empty(), "{query}");
    }
    let steps = search(admin, "topic=t&text=1", || assert_eq!(client.call("PUT t/0 1111"), "OK"));
    assert!(steps.iter().all(|step| values(step).len() <= 50));
    assert_eq!(found(steps), (0..400_u64).filter(|n| n.to_string().contains('1')).collect::<Vec<_>>());
    assert_eq!(get(admin, "/api/search?topic=t&cursor=0:5").0, 400);
    assert!(api(admin, "search?topic=t&cursor=4294967295")["cursor"].is_null());
}

#[test]
fn a_search_that_resumes_within_a_batch_counts_each_record_once() {
    let (broker, admin) = broker();
    broker.client().call("REGISTER t");
    let batch = frames::batch(&["1"; 200], Compression::None);
    assert_eq!(Client::connect(&broker).produce("t", batch).error_code, 0);
    let scanned =
        |steps: &[Value]| steps.iter().map(|step| step["scanned_bytes"].as_u64().expect("a size")).sum::<u64>();
    let steps = search(admin, "topic=t&text=1", || ());
    assert_eq!(steps.iter().flat_map(values).count(), 200);
    assert_eq!(scanned(&steps), scanned(&search(admin, "topic=t&text=absent", || ())));
}

#[test]
fn a_search_sees_the_end_of_large_records_and_scans_a_bounded_amount_per_request() {
    let (broker, admin) = broker();
    let mut client = broker.client();
    client.call("REGISTER t");
    let padding = "x".repeat(1 << 20);
    (0..40).for_each(|n| assert_eq!(client.call(format!("PUT t {padding}{n}")), "OK"));
    let steps = search(admin, "topic=t&text=x39", || ());
    assert!(steps.iter().all(|step| step["scanned_bytes"].as_u64().is_some_and(|bytes| bytes < 34 << 20)));
    let rows = steps.iter().flat_map(|step| step["rows"].as_array().expect("rows"));
    assert_eq!(rows.map(|row| &row["offset"]).collect::<Vec<_>>(), ["39"]);
}

/// Starts a broker whose topic `t` has `values`, in one batch.
fn broker_with_schemas(registry: Option<&FakeRegistry>, values: &[Vec<u8>]) -> (TestBroker, SocketAddr) {
    let broker = TestBroker::start_with(|config| {
        config.admin_port = Some(0);
        config.schema_registry = registry.map(FakeRegistry::url);
    });
    broker.client().call("REGISTER t");
    assert_eq!(Client::connect(&broker).produce("t", frames::batch(values, Compression::Gzip)).error_code, 0);
    let admin = broker.admin_address().expect("an admin port");
    (broker, admin)
}

#[test]
fn records_with_schemas_are_shown_and_searched_as_json() {
    let registry = FakeRegistry::start();
    (1..=5).for_each(|id| registry.add(id, "t-value", "AVRO", ORDER, &[]));
    registry.add(6, "t-value", "JSON", "{}", &[]);
    // The search meets a new schema in the middle of a batch, several times.
    let mut values: Vec<_> = (0..10).map(|n| framed(1 + n / 2, &avro_string(&n.to_string()))).collect();
    let long = format!(r#"["{}"]"#, "x".repeat(1000));
    values.extend([framed(6, long.as_bytes()), framed(7, b""), framed(6, &vec![b'1'; 1 << 20])]);
    let (_broker, admin) = broker_with_schemas(Some(&registry), &values);
    let steps = search(admin, "topic=t&text=item", || ());
    let rows = steps.iter().flat_map(|step| step["rows"].as_array().expect("rows"));
    let found: Vec<_> = rows.map(|row| row["value"]["text"].as_str().expect("text").to_owned()).collect();
    assert_eq!(found, (0..10).map(|n| format!(r#"{{"item":"{n}"}}"#)).collect::<Vec<_>>());
    assert_eq!(steps.iter().filter_map(|step| step["undecoded"]["records"].as_u64()).sum::<u64>(), 2);

    let rows = &api(admin, "records?topic=t&offset=0")["rows"];
    assert_eq!([&rows[10]["value"]["text"], &rows[10]["value"]["schema"]], [&long[..256], "6"]);
    assert_eq!(api(admin, "record?topic=t&partition=0&offset=10")["value"]["text"], long);
    for (row, problem) in [(11, "does not have it"), (12, "up to 1 MiB")] {
        let value = &rows[row]["value"];
        assert!(value["hex"].is_string() && value["problem"].to_string().contains(problem), "{value}");
    }
}

#[test]
fn a_registry_that_is_absent_or_stalled_hides_no_record() {
    let values: Vec<_> = (1..=20).map(|id| framed(id, b"")).collect();
    let registry = FakeRegistry::start();
    registry.stall(true);
    for registry in [None, Some(&registry)] {
        let (_broker, admin) = broker_with_schemas(registry, &values);
        let page = api(admin, "records?topic=t&offset=0");
        let last = &page["rows"][19]["value"];
        assert_eq!([&last["schema"], &last["hex"]], ["20", "0000000014"], "{page}");
        assert_eq!(last["problem"].is_string(), registry.is_some());
    }
    assert_eq!(registry.requests().len(), 1);
}

#[test]
fn a_password_in_the_registrys_url_is_rejected_and_not_printed() {
    let mut walrus = std::process::Command::new(walrus_testkit::process::binary());
    let output = walrus.args(["--check-config", "--schema-registry", "https://a:secret@h"]).output().expect("it runs");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
    assert!(!output.status.success() && text.contains("password-file=") && !text.contains("secret"), "{text}");
}

#[test]
fn paging_through_records_in_either_direction_shows_each_once() {
    let (broker, admin) = broker();
    let mut client = broker.client();
    client.call("REGISTER t partitions=3");
    (0..170).for_each(|n| assert_eq!(client.call(format!("PUT t/{} {n}", n % 4 % 3)), "OK"));
    for (start, cursor, has_more) in [("", "before", "has_older"), ("time=1", "after", "has_newer")] {
        let mut page = api(admin, &format!("records?topic=t&{start}"));
        let mut seen = values(&page);
        while page[has_more] == true {
            page = api(admin, &format!("records?topic=t&{cursor}={}", page[cursor].as_str().expect("positions")));
            seen.extend(values(&page));
        }
        seen.sort_unstable();
        assert_eq!(seen, (0..170).collect::<Vec<_>>(), "{cursor}");
    }
    let tail = api(admin, "records?topic=t&tail=0:0");
    assert_eq!((values(&tail)[0], &tail["skipped"], &tail["after"]), (168, &35.into(), &"0:85".into()));
    assert!(values(&api(admin, "records?topic=t&tail=0:85")).is_empty());
    assert_eq!(api(admin, "record?topic=t&partition=1&offset=2")["value"]["text"], "9");
    assert_eq!(get(admin, "/api/record?topic=t&partition=1&offset=18446744073709551615").0, 404);
    assert_eq!(get(admin, "/api/records?topic=t&offset=-1").0, 400);
}

#[test]
fn a_long_segment_chain_is_shortened() {
    let broker = TestBroker::start_with(|config| (config.admin_port, config.segment_entries) = (Some(0), 1));
    let (admin, mut client) = (broker.admin_address().expect("an admin port"), broker.client());
    client.call("REGISTER t");
    (0..30).for_each(|n| assert_eq!(client.call(format!("PUT t {n}")), "OK"));
    let partition = &api(admin, "topic?topic=t")["partition_list"]["rows"][0];
    assert_eq!(partition["segments"].as_array().map(Vec::len), Some(24));
    assert!(partition["earlier_segments"].as_u64() >= Some(6) && partition["next_offset"] == "30", "{partition}");
}

#[test]
fn records_are_not_served_to_a_site_that_resolves_to_loopback() {
    for bound in ["127.0.0.1", "0.0.0.0"] {
        let broker = TestBroker::start_with(|config| {
            (config.admin_port, config.admin_host, config.insecure) = (Some(0), bound.into(), true);
        });
        let admin = SocketAddr::from(([127, 0, 0, 1], broker.admin_address().expect("an admin port").port()));
        broker.client().call("REGISTER t");
        let code = |path, host| http(admin, &format!("GET {path} HTTP/1.0\r\nhost: {host}\r\n\r\n")).0;
        let hosts = ["example.com:80", "127.0.0.1:80", "[::1]:80"];
        assert_eq!(hosts.map(|host| code("/api/records?topic=t", host)), [403, 200, 200], "{bound}");
        assert_eq!(hosts.map(|host| code("/api/search?topic=t", host)), [403, 200, 200], "{bound}");
        assert_eq!(["/metrics", "/healthz", "/readyz"].map(|path| code(path, "node1:8091")), [200; 3], "{bound}");
        let names_topic =
            |host| http(admin, &format!("GET /metrics HTTP/1.0\r\nhost: {host}\r\n\r\n")).2.contains(r#"topic="t""#);
        assert_eq!(broker.client().call("PUT t x"), "OK");
        eventually("the metrics name the topic", || names_topic("localhost"));
        assert_eq!(names_topic("example.com"), bound != "127.0.0.1", "{bound}");
    }
}

#[test]
fn unknown_paths_and_invalid_requests_are_rejected() {
    let (_broker, admin) = broker();
    assert_eq!(get(admin, "/nothing").0, 404);
    let post = "POST /metrics HTTP/1.1\r\nhost: localhost\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    assert_eq!(http(admin, post).0, 405);
    assert_eq!(http(admin, "nonsense\r\n\r\n").0, 400);
    let endless = format!("GET / HTTP/1.1\r\nhost: localhost\r\nx: {}\r\n\r\n", "x".repeat(64 << 10));
    assert_eq!(rejection(admin, &endless), 431);
    assert_eq!(get(admin, "/healthz").0, 200, "the admin port still responds");
}

/// Returns the status code for a rejected request. The server does not read the rest of such a request, so the
/// connection may be reset before the response is read. That counts as 431.
fn rejection(admin: SocketAddr, request: &str) -> u16 {
    let mut stream = TcpStream::connect(admin).expect("connects");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
    // A reset makes either call fail.
    let _ = stream.write_all(request.as_bytes());
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    let head = String::from_utf8_lossy(&answer);
    head.split(' ').nth(1).map_or(431, |code| code.parse().expect("a status code"))
}

/// A recently active client gets one second to disconnect. That keeps the node in its shutdown phase long enough to
/// observe it.
#[test]
fn a_node_that_is_shutting_down_is_healthy_but_not_ready() {
    let (mut broker, admin) = broker();
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t"), "OK");
    let (started, wait) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            started.send(()).expect("the test waits");
            broker.stop();
        });
        wait.recv().expect("the stop begins");
        while get(admin, "/readyz").0 == 200 {}
        assert_eq!(get(admin, "/healthz").0, 200, "the node is still healthy");
        let (status, _, body) = get(admin, "/readyz");
        assert_eq!((status, body.as_str()), (503, "not ready: the node is being stopped\n"));
        drop(client);
    });
}

#[test]
fn stopping_the_broker_frees_the_port() {
    let (mut broker, admin) = broker();
    let idle = TcpStream::connect(admin).expect("connects");
    broker.stop();
    TcpStream::connect(admin).expect_err("the port is closed");
    drop(idle);
}

#[test]
fn the_port_is_on_loopback_unless_it_is_disabled() {
    assert!(TestBroker::start().admin_address().expect("an admin port").ip().is_loopback());
    assert_eq!(TestBroker::start_with(|config| config.disable_admin = true).admin_address(), None);
}
