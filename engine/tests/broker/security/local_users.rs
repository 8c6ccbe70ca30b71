//! Which users of the machine a node without logins serves. Only root can open sockets for other users.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use kafka_protocol::messages::describe_quorum_request::{PartitionData, TopicData};
use kafka_protocol::messages::{ApiVersionsRequest, DescribeQuorumRequest};
use walrus_testkit::process::{Broker, binary};
use walrus_testkit::{WAIT_TIMEOUT, frames, text};

use super::wire::{Wire, listener};

/// A user that is in no user database.
const STRANGER: u32 = 54_321;
/// The id under which a user namespace shows every user that it does not map.
const OVERFLOW_UID: u32 = 65_534;

fn is_privileged() -> bool {
    let probe = Command::new("setpriv").args(["--reuid=54321", "true"]).status().is_ok_and(|it| it.success())
        && Command::new("unshare").args(["--user", "--mount", "true"]).status().is_ok_and(|it| it.success());
    if !probe {
        println!("SKIPPED: needs root, setpriv and namespaces");
    }
    probe
}

fn connect_as(uid: u32, address: SocketAddr) -> TcpStream {
    let connecting = std::thread::spawn(move || {
        // SAFETY: this changes only the owner of the files and sockets that this thread creates.
        unsafe { libc::setfsuid(uid) };
        TcpStream::connect(address).expect("connects")
    });
    let stream = connecting.join().expect("does not panic");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("is set");
    stream
}

fn ask_as(uid: u32, address: SocketAddr, request: &str) -> String {
    Wire(connect_as(uid, address).into()).text(request)
}

fn wrapped(wrapper: &[&str]) -> Command {
    let mut command = Command::new(wrapper[0]);
    command.args(&wrapper[1..]).arg(binary());
    command
}

#[test]
fn another_user_is_refused_in_both_protocols_and_address_families() {
    if !is_privileged() {
        return;
    }
    let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
    for host in if has_ipv6 { &["127.0.0.1", "[::1]", "[::ffff:127.0.0.1]"][..] } else { &["127.0.0.1"] } {
        let broker = Broker::start_with(&["--client-host", host]);
        assert_eq!(ask_as(0, broker.address, "REGISTER t"), "OK");
        let reply = ask_as(STRANGER, broker.address, "DELETE t");
        assert!(reply.starts_with("ERR Unauthenticated"), "{reply}");
        let line = broker.logged("refused a connection");
        assert!(["54321", "--security-dir", "--insecure"].iter().all(|it| line.contains(it)), "{line}");

        let mut wire = Wire(connect_as(STRANGER, broker.address).into());
        wire.send(&frames::frame(&ApiVersionsRequest::default(), 3, 1));
        wire.expect_closed();
    }
}

#[test]
fn a_request_is_not_executed_for_root_because_its_sender_has_closed_the_socket() {
    if !is_privileged() {
        return;
    }
    let broker = Broker::start_with(&["--listener=a=127.0.0.1:0", "--listener=b=127.0.0.1:0"]);
    assert_eq!(ask_as(0, broker.address, "REGISTER t"), "OK");
    broker.process.signal(libc::SIGSTOP);
    connect_as(STRANGER, listener(&broker, "b")).write_all(&text::frame(b"DELETE t")).expect("is sent");
    broker.process.signal(libc::SIGCONT);
    broker.logged("refused a connection");
    assert_eq!(ask_as(0, broker.address, "PUT t x"), "OK");
}

/// Sends a request to a stopped node, and closes the socket behind so many bytes that its FIN must wait for the node.
/// Returns the user that the kernel then names for it.
fn send_and_close(uid: u32, address: SocketAddr, request: &str) -> u32 {
    let mut stream = connect_as(uid, address);
    stream.write_all(&text::frame(request.as_bytes())).expect("is sent");
    stream.set_nonblocking(true).expect("is set");
    let filler = text::frame(b"PING").repeat(1000);
    while stream.write_all(&filler).is_ok() {}
    let ends = format!(":{:04X} 0100007F:{:04X} ", stream.local_addr().expect("is bound").port(), address.port());
    drop(stream);
    walrus_testkit::eventually("the closed socket is listed", || {
        let sockets = std::fs::read_to_string("/proc/net/tcp").expect("is readable");
        let fields: Vec<_> = sockets.lines().find(|line| line.contains(&ends))?.split_whitespace().collect();
        // A child that another test has forked may still hold the socket, which then has an inode.
        (fields[9] == "0").then(|| fields[7].parse().expect("a user"))
    })
}

#[test]
fn a_client_that_closes_at_once_is_served_by_its_user_where_the_kernel_names_it() {
    if !is_privileged() {
        return;
    }
    let broker = Broker::start();
    broker.process.signal(libc::SIGSTOP);
    let named = send_and_close(STRANGER, broker.address, "REGISTER refused");
    send_and_close(0, broker.address, "REGISTER served");
    broker.process.signal(libc::SIGCONT);

    let exists = |topic| ask_as(0, broker.address, &format!("STATE {topic}")).starts_with('{');
    broker.logged("refused a connection");
    if named == STRANGER {
        walrus_testkit::eventually("the request of root is executed", || exists("served").then_some(()));
    } else {
        println!("SKIPPED: this kernel does not name the owner of a closed socket");
    }
    assert!(!exists("refused"));
}

#[test]
fn another_user_gets_only_the_health_checks_and_the_metrics() {
    if !is_privileged() {
        return;
    }
    let broker = Broker::start_with(&["--admin-port=0"]);
    let (_, rest) = broker.startup_log.split_once("console: http://").expect("the port is logged");
    let address = rest.split('/').next().and_then(|it| it.parse().ok()).expect("an address");
    let get = |uid, path: &str| {
        let mut stream = connect_as(uid, address);
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n").expect("is sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        response[9..12].to_owned()
    };
    assert_eq!(ask_as(0, broker.address, "REGISTER t"), "OK");
    for path in ["/", "/status.json", "/api/topics", "/api/records?topic=t"] {
        assert_eq!([get(0, path), get(STRANGER, path)], ["200", "403"], "{path}");
    }
    for path in ["/healthz", "/readyz", "/metrics"] {
        walrus_testkit::eventually(path, || (get(STRANGER, path) == "200").then_some(()));
    }
}

#[test]
fn another_user_is_refused_on_the_peer_port() {
    if !is_privileged() {
        return;
    }
    let broker = Broker::start();
    let topic = TopicData::default().with_topic_name(frames::name("__cluster_metadata"));
    let quorum =
        DescribeQuorumRequest::default().with_topics(vec![topic.with_partitions(vec![PartitionData::default()])]);
    let nodes = Wire::plain(broker.address).kafka(&quorum, 2).nodes;
    let address = ([127, 0, 0, 1], nodes[0].listeners[0].port).into();
    let _stream = connect_as(STRANGER, address);
    assert!(broker.logged("rejected a connection to the peer port").contains("not the user 54321"));
}

#[test]
fn every_user_is_served_with_dev_or_insecure() {
    if !is_privileged() {
        return;
    }
    for flags in [&["--dev", "--log=info"][..], &["--insecure"]] {
        assert_eq!(ask_as(STRANGER, Broker::start_with(flags).address, "REGISTER t"), "OK");
    }
}

#[test]
fn the_members_of_the_nodes_group_are_served() {
    if !is_privileged() {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary directory");
    let users = "primary:x:501:500::/:\nsupplementary:x:502:502::/:\nother:x:503:503::/:\n";
    std::fs::write(dir.path().join("passwd"), users).expect("is written");
    std::fs::write(dir.path().join("group"), "node:x:500:supplementary\n").expect("is written");
    let script = r#"mount --bind passwd /etc/passwd && mount --bind group /etc/group && exec "$@""#;
    let mut command = wrapped(&["unshare", "--mount", "sh", "-c", script, "sh"]);
    command.current_dir(dir.path()).gid(500);
    let broker = Broker::start_by(command, &dir.path().join("data"), &[]);
    let served = [501, 502, 503, 500].map(|uid| ask_as(uid, broker.address, "PING") == "OK");
    assert_eq!(served, [true, true, false, false]);
    assert!(broker.logged("refused a connection").contains("usermod -aG 500"));
}

#[test]
fn a_user_is_served_while_its_process_has_the_nodes_group_unless_that_is_the_group_of_root() {
    if !is_privileged() {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut command = Command::new(binary());
    command.gid(54_400);
    let (broker, of_root) = (Broker::start_by(command, dir.path(), &[]), Broker::start());
    let cases = [
        (54_401, ["--regid=54400", "--clear-groups"], &broker, true),
        (54_402, ["--regid=54402", "--groups=7,54400"], &broker, true),
        (54_403, ["--regid=54403", "--groups=5440"], &broker, false),
        (54_404, ["--egid=54400", "--clear-groups"], &broker, false),
        (54_405, ["--regid=0", "--groups=0"], &of_root, false),
    ];
    for (uid, groups, broker, is_served) in cases {
        let mut command = Command::new("setpriv");
        command.arg(format!("--reuid={uid}")).args(groups).arg("cat").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().expect("starts");
        // The echo shows that it has its ids.
        writeln!(process.stdin.as_ref().expect("is piped")).expect("is sent");
        BufReader::new(process.stdout.as_mut().expect("is piped")).read_line(&mut String::new()).expect("is read");
        assert_eq!(ask_as(uid, broker.address, "PING") == "OK", is_served, "{groups:?}");
        process.wait().expect("ends with its input");
        assert_ne!(ask_as(uid, broker.address, "PING"), "OK", "{groups:?}");
    }
}

#[test]
fn a_user_outside_the_nodes_user_namespace_is_refused() {
    if !is_privileged() {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary directory");
    let broker = Broker::start_by(wrapped(&["unshare", "--map-user=7", "--map-group=65534"]), dir.path(), &[]);
    assert_eq!(ask_as(0, broker.address, "PING"), "OK");
    for uid in [7, OVERFLOW_UID] {
        assert!(ask_as(uid, broker.address, "PING").contains("user namespace"));
    }
}

#[test]
fn a_node_that_cannot_tell_users_apart_does_not_start() {
    if !is_privileged() {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut command = wrapped(&["timeout", "60", "unshare", "--map-user=65534"]);
    command.args(["--client-port=0", "--raft-port=0", "--disable-admin", "--data-dir"]).arg(dir.path());
    let output = command.output().expect("runs");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("cannot tell users apart") && error.contains("--insecure"), "{error}");
    assert_eq!(output.status.code(), Some(1));
}
