//! What the binary does at start-up: `--check-config`, the default admin port, and the messages to systemd.

use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use walrus_client::Client;
use walrus_client::protocol::TopicSettings;
use walrus_config::Config;
use walrus_engine::node::Node;
use walrus_testkit::WAIT_TIMEOUT;
use walrus_testkit::process::{Process, binary};
use walrus_testkit::secure::SecurityFiles;

use crate::support::config;

#[test]
fn check_config_touches_neither_the_disk_nor_the_ports() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = taken.local_addr().expect("is bound").port();
    let check = |file: String| {
        std::fs::write(dir.path().join("walrus.toml"), file).expect("the file is written");
        let mut command = Command::new(binary());
        command.env("XDG_DATA_HOME", dir.path().join("data"));
        command.args(["--config", "walrus.toml", "--check-config"]).current_dir(&dir).output().expect("walrus runs")
    };
    let valid = check(format!("client-port = {port}"));
    assert!(valid.status.success(), "{valid:?}");
    assert!(String::from_utf8_lossy(&valid.stdout).contains(&format!("client-port = {port} ")));
    assert!(!dir.path().join("data").exists());
    let invalid = check("node-id = 0".into());
    assert_eq!((invalid.status.code(), invalid.stdout.len()), (Some(2), 0));
    assert!(String::from_utf8_lossy(&invalid.stderr).contains("walrus: walrus.toml:1: node-id"));
    for url in ["gs://bucket", "s3://", "file:///no/such/directory"] {
        let unusable = check(format!("remote-storage = '{url}'"));
        assert_eq!((unusable.status.code(), unusable.stdout.len()), (Some(2), 0), "{url}");
        assert!(String::from_utf8_lossy(&unusable.stderr).contains("--remote-storage: cannot open"), "{url}");
    }
    assert!(check("remote-storage = 's3://bucket/prefix'".into()).status.success());
}

#[test]
fn a_node_points_out_that_the_default_retention_is_unlimited() {
    let notices =
        |flags: &[&str]| walrus_testkit::process::Broker::start_with(flags).startup_log.matches("for 7 days").count();
    let chosen = ["--topic-default=retention.ms=-1", "--topic-default=retention.bytes=1GiB"];
    assert_eq!([notices(&[]), notices(&chosen[..1]), notices(&chosen[1..])], [1, 0, 0]);
}

fn arguments_of_the_image() -> Vec<String> {
    let image = include_str!("../../../../deploy/Dockerfile").rsplit_once("\nCMD ").expect("a command").1;
    serde_json::from_str(image).expect("a JSON array")
}

#[test]
fn the_image_exits_and_names_both_choices_until_one_is_made() {
    let mut command = Command::new(binary());
    let output = command.args(arguments_of_the_image()).arg("--check-config").output().expect("walrus runs");
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2));
    assert!(error.contains("WALRUS_SECURITY_DIR") && error.contains("WALRUS_INSECURE"), "{error}");
    assert!(command.env("WALRUS_INSECURE", "true").output().expect("walrus runs").status.success());
}

#[test]
fn the_container_manifests_have_valid_arguments_for_secure_mode() {
    let compose = include_str!("../../../../deploy/compose.yaml").split("command: >-").skip(1);
    let mut all = vec![arguments_of_the_image()];
    for service in compose {
        all.push(service.split_whitespace().take_while(|word| *word != "ports:").map(str::to_owned).collect());
    }
    let pod = include_str!("../../../../deploy/kubernetes.yaml").split_whitespace();
    let files = SecurityFiles::generate();
    let secret = files.node_dir(1, "127.0.0.1").display().to_string();
    let expand = |flag: &str| {
        flag.replace("$(ORDINAL)", "1").replace("$(DOMAIN)", "example").replace("/etc/walrus/security", &secret)
    };
    all.push(pod.filter(|word| word.starts_with("--") && *word != "---").map(expand).collect());
    assert_eq!(all.len(), 5);
    for arguments in all {
        let mut command = Command::new(binary());
        command.env("WALRUS_SECURITY_DIR", &secret);
        let output = command.args(&arguments).arg("--check-config").output().expect("walrus runs");
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn a_taken_admin_port_is_an_error_only_if_it_was_asked_for() {
    // An address of its own keeps this test away from the ports of other programs. Only Linux has many.
    let host = if cfg!(target_os = "linux") { "127.80.91.1" } else { "127.0.0.1" };
    let (_taken, port) = (8500..9000)
        .filter(|port| TcpListener::bind((host, port + 1000)).is_ok())
        .find_map(|port| Some((TcpListener::bind((host, port)).ok()?, port)))
        .expect("a free pair of ports");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let config =
        Config { client_host: host.into(), admin_host: host.into(), client_port: port + 1000, ..config(dir.path()) };
    assert_eq!(config.default_admin_port(), port);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");

    let explicit = runtime.block_on(Node::start(Config { admin_port: Some(port), client_port: 0, ..config.clone() }));
    assert!(explicit.is_err_and(|error| error.to_string().contains("--admin-port")));
    let node = runtime.block_on(Node::start(config)).expect("a free port replaces the default");
    assert_ne!(node.admin_address().expect("an admin port").port(), port);
    runtime.block_on(node.stop());
}

#[test]
#[cfg(target_os = "linux")]
fn the_bootstrap_port_serves_clients_unless_it_is_taken() {
    // No other test uses this address, so the port stays free between the two binds.
    let address = TcpListener::bind("127.80.92.1:0").and_then(|free| free.local_addr()).expect("a free port");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let nodes = ["first", "second"].map(|name| {
        let mut config = config(&dir.path().join(name));
        config.client_host = address.ip().to_string();
        config.bootstrap_port = Some(address.port());
        runtime.block_on(Node::start(config)).expect("the node starts")
    });
    assert_eq!(nodes.each_ref().map(|node| node.client_addresses().contains(&address)), [true, false]);
    let mut client = Client::connect(&address.to_string()).expect("connects");
    client.register("t", TopicSettings::default()).expect("is served");
    for node in nodes {
        runtime.block_on(node.stop());
    }
}

/// Starts a broker as systemd would. Returns it with a function that waits for its next message.
fn start_as_service(dir: &std::path::Path, flags: &[&str]) -> (Process, impl Fn() -> String + use<>) {
    let socket = UnixDatagram::bind(dir.join("notify")).expect("a socket");
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
    let mut command = Command::new(binary());
    command.args(["--client-port", "0", "--raft-port", "0", "--log", "off", "--data-dir", "data"]).args(flags);
    let process = Process::spawn(command.current_dir(dir).env("NOTIFY_SOCKET", dir.join("notify")));
    let receive = move || {
        let mut message = [0; 256];
        let bytes = socket.recv(&mut message).expect("a message");
        String::from_utf8_lossy(&message[..bytes]).into_owned()
    };
    (process, receive)
}

#[test]
fn systemd_learns_when_a_node_serves_and_when_it_stops() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut process, receive) = start_as_service(dir.path(), &[]);
    assert!(receive().starts_with("READY=1\n"));
    assert!(dir.path().join("data/metadata/cluster.json").exists(), "the node has founded its cluster");
    process.signal(libc::SIGTERM);
    while !receive().starts_with("STOPPING=1\n") {}
    assert!(process.wait().success());
}

#[test]
fn the_first_node_of_a_cluster_does_not_keep_systemd_waiting() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (_process, receive) = start_as_service(dir.path(), &["--seeds", "127.0.0.1:1,127.0.0.1:2"]);
    assert!(receive().starts_with("READY=1\nSTATUS=waiting for the other nodes"));
}
