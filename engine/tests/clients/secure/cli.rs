//! `walrus-cli` in secure mode, with the certificates that it creates itself.

use std::io::{Seek, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::Output;

use serde_json::{Value, json};
use tempfile::TempDir;
use walrus_testkit::process::Broker;

pub const ADMIN: &str = "--tls-ca walrus-certs/ca.pem --user admin --password-file walrus-certs/admin.password";
pub const ALICE: &str = "--tls-ca walrus-certs/ca.pem --user alice --password-file one";

/// Runs `walrus-cli` in a directory that has a CA, a node's certificate, and the password files `one` and `two`.
pub struct Cli {
    pub broker: Option<Broker>,
    dir: TempDir,
}

impl Cli {
    pub fn new() -> Self {
        let cli = Cli { broker: None, dir: tempfile::tempdir().expect("a temporary directory") };
        cli.run("cert ca");
        cli.run("cert node n1 --host 127.0.0.1 --host localhost");
        for name in ["one", "two"] {
            std::fs::write(cli.path(name), format!("password {name}\n")).expect("is written");
        }
        cli
    }

    pub fn start(mut self, flags: &[&str]) -> Self {
        let dir = self.path("walrus-certs/nodes/n1");
        self.broker = Some(Broker::start_with(&[&["--security-dir", &dir], flags].concat()));
        self
    }

    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    pub fn output(&self, arguments: &str, input: &str) -> Output {
        let mut stdin = tempfile::tempfile().expect("a temporary file");
        stdin.write_all(input.as_bytes()).and_then(|()| stdin.rewind()).expect("is written");
        let mut command = crate::cli::unconfigured_command();
        command.envs(self.broker.iter().map(|broker| ("WALRUS_ADDR", broker.address.to_string())));
        command.current_dir(self.dir.path()).args(arguments.split(' ')).stdin(stdin).output().expect("walrus-cli runs")
    }

    #[track_caller]
    pub fn run(&self, arguments: &str) -> String {
        let output = self.output(arguments, "");
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    }

    #[track_caller]
    pub fn admin(&self, arguments: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{ADMIN} --json {arguments}"))).expect("JSON")
    }

    #[track_caller]
    pub fn fails(&self, arguments: &str, text: &str) {
        let output = self.output(arguments, "");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(matches!(output.status.code(), Some(1 | 2)) && stderr.contains(text), "{arguments}: {stderr}");
    }
}

#[test]
fn certificates_are_private_and_are_replaced_only_on_request() {
    let cli = Cli::new();
    let read = |name: &str| std::fs::read(cli.path(&format!("walrus-certs/{name}"))).expect(name);
    let (ca, node) = (read("ca.key"), read("nodes/n1/node.key"));
    cli.fails("cert ca", "never replaced");
    cli.fails("cert node n1 --host localhost", "--renew");
    cli.fails("cert node n2 --host localhost --renew", "does not exist");
    cli.fails("cert node n2 --host localhost:9091", "omit ports");
    cli.fails("cert client ../ca", "expected a letter");
    assert_eq!(read("nodes/n1/node.key"), node);
    cli.run("cert node n1 --host localhost --renew");
    cli.run("cert client app");
    assert!(read("ca.key") == ca && read("nodes/n1/node.key") != node);
    for name in ["ca.key", "admin.password", "nodes/n1/node.key", "nodes/n1/admin.password", "clients/app.key"] {
        let mode = std::fs::metadata(cli.path(&format!("walrus-certs/{name}"))).expect(name).permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
    assert_eq!(std::fs::read_dir(cli.path("walrus-certs/nodes/n1")).expect("a directory").count(), 4);
}

#[test]
fn a_group_without_an_acl_stops_a_promotion_or_a_restore_before_it_changes_anything() {
    let cli = Cli::new().start(&[]);
    cli.admin("user create alice --new-password-file one");
    cli.admin("acl add --user alice --operation all --topic * --group allowed");
    let source = Broker::start();
    for command in ["topic create t", "put t x", "consume t --group allowed", "consume t --group denied"] {
        cli.run(&format!("--addr {} {command}", source.address));
    }
    cli.run(&format!("--addr {} topic backup t --to backup", source.address));
    let mirror = |command: &str| format!("{ALICE} mirror {command} t --from {}", source.address);
    cli.run(&mirror("run --once"));
    assert_eq!(cli.output(&mirror("verify"), "").status.code(), Some(8), "Walrus hides the group");
    for (acl, text) in [("delete --group other", "group `denied`"), ("describe --group denied", "groups: denied;")] {
        cli.admin(&format!("acl add --user alice --operation {acl}"));
        cli.fails(&mirror("promote --idle-for 0s --dry-run"), "would be refused");
        cli.fails(&mirror("promote --idle-for 0s"), text);
        cli.fails(&format!("{ALICE} topic restore --from backup --as restored"), "offsets of group `denied`");
        assert!(!cli.run(&format!("{ADMIN} group list")).contains("allowed"));
        assert!(!cli.run(&format!("{ADMIN} topic list")).contains("restored"));
    }
    cli.admin("acl add --user alice --operation read --group denied");
    cli.run(&mirror("promote --idle-for 0s"));
}

#[test]
fn a_mirror_verifies_the_name_of_its_source_and_keeps_its_password_from_walrus() {
    let cli = Cli::new().start(&[]);
    cli.admin("topic create t");
    let password = std::fs::read_to_string(cli.path("walrus-certs/admin.password")).expect("the file exists");
    let properties = format!(
        "security.protocol=SASL_SSL\nsasl.mechanism=PLAIN\nsasl.username=admin\nsasl.password={}\n\
         ssl.ca.location=walrus-certs/ca.pem\nssl.endpoint.identification.algorithm=none\n",
        password.trim()
    );
    std::fs::write(cli.path("client.properties"), properties).expect("is written");
    // In open mode, it fails any attempt to log in.
    let copy = Broker::start();
    let port = cli.broker.as_ref().expect("it runs").address.port();
    let from = |host| {
        format!("--addr {} mirror run t --once --from-config client.properties --from {host}:{port}", copy.address)
    };
    cli.run(&from("127.0.0.1"));
    // This address reaches the same node, but its certificate does not have it.
    cli.fails(&from("0.0.0.0"), "does not include the name");
}

#[test]
fn each_mistake_names_its_remedy_in_both_protocols() {
    let (cli, open) = (Cli::new().start(&[]), Broker::start());
    cli.run("cert ca --dir other");
    for command in ["topics", "topic list"] {
        cli.run(&format!("{command} {ADMIN}"));
        for (options, text) in [
            ("--yes", "add --tls-ca"),
            ("--tls-ca walrus-certs/ca.pem", "--user and --password-file"),
            ("--tls-ca other/ca.pem", "not issued by a trusted CA"),
            ("--tls-ca walrus-certs/ca.pem --user admin --password-file one", "invalid user name or password"),
            ("--user admin", "add --password-file"),
            (&format!("--tls-ca walrus-certs/ca.pem --addr {}", open.address), "remove --tls-ca"),
        ] {
            cli.fails(&format!("{options} {command}"), text);
        }
    }
    let script = cli.output(ADMIN, "ping\nauth admin 'hunter2\n");
    let stderr = String::from_utf8_lossy(&script.stderr);
    assert!(stderr.contains("line 2 failed") && stderr.contains("--user") && !stderr.contains("hunter2"), "{stderr}");
}

#[test]
fn a_client_certificate_replaces_the_password() {
    let cli = Cli::new();
    cli.run("cert client app");
    let ca = cli.path("walrus-certs/ca.pem");
    let cli = cli.start(&["--listener", "main=127.0.0.1:0,auth=cert", "--client-ca", &ca]);
    let own = "--tls-cert walrus-certs/clients/app.pem --tls-key walrus-certs/clients/app.key";
    for command in ["topics", "topic list"] {
        cli.run(&format!("--tls-ca walrus-certs/ca.pem {own} {command}"));
        cli.fails(&format!("--tls-ca walrus-certs/ca.pem {command}"), "requires a client certificate");
    }
}

#[test]
fn commands_need_only_the_permissions_of_kafkas_tools() {
    let cli = Cli::new().start(&[]);
    cli.admin("topic create orders --config max.message.bytes=20000");
    cli.admin("topic create hidden");
    cli.admin("user create alice --new-password-file one");
    cli.fails(&format!("{ALICE} produce orders x"), "acl add");
    cli.fails(&format!("{ALICE} put orders x"), "acl add");
    cli.admin("acl add --user alice --operation write --topic orders");
    let lines = format!("{}\n", "x".repeat(99)).repeat(1000);
    let produced = cli.output(&format!("{ALICE} produce orders"), &lines);
    assert!(produced.status.success(), "{produced:?}");
    cli.fails(&format!("{ALICE} consume orders"), "acl add");
    cli.admin("acl delete --user alice");
    cli.admin("acl add --user alice --operation read --topic ord --prefix");
    assert_eq!(cli.run(&format!("{ALICE} consume orders")), lines);
    let topics: Value = serde_json::from_str(&cli.run(&format!("{ALICE} --json topic list"))).expect("JSON");
    assert_eq!((&topics[0]["topic"], &topics[0]["records"]), (&json!("orders"), &json!(1000)));
    assert!(topics[0]["bytes"].is_null() && topics[1].is_null(), "{topics}");
}

#[test]
fn users_acls_and_quotas_are_created_listed_and_deleted() {
    let cli = Cli::new().start(&[]);
    cli.admin("user create alice --new-password-file two");
    cli.fails(&format!("{ADMIN} user create alice --new-password-file one"), "already exists");
    cli.fails(&format!("{ADMIN} user password bob --new-password-file one"), "does not exist");
    cli.admin("user password alice --new-password-file one");
    assert_eq!(cli.admin("user list"), json!([{ "user": "alice", "mechanisms": ["SCRAM-SHA-256", "SCRAM-SHA-512"] }]));
    cli.fails(&format!("{ALICE} user list"), "acl add");

    let count = |options: &str| cli.admin(&format!("acl list {options}")).as_array().expect("a list").len();
    cli.admin("acl add --user alice --producer --consumer --topic orders --group g --transactional-id t");
    cli.admin("acl add --user * --deny --operation All --topic or --prefix --host 10.0.0.1");
    cli.fails(&format!("{ADMIN} acl add --user alice --operation Write --group g"), "needs an --operation out of");
    assert_eq!(["--user alice", "--topic orders", "--deny", "--cluster"].map(count), [7, 5, 1, 0]);
    cli.admin("acl delete --topic orders");
    cli.fails(&format!("{ADMIN} acl delete --user *"), "--deny");
    assert_eq!(["--user alice", "--topic orders"].map(count), [3, 1]);

    cli.admin("quota set --user alice --produce 1MiB --consume 2000");
    cli.admin("quota set --default --consume 5000");
    cli.admin("quota delete --user alice --consume");
    cli.admin("quota set --user alice --partitions 7");
    cli.admin("quota set --user bob --storage 1GiB --groups 3");
    cli.admin("quota delete --user bob");
    let quotas = cli.admin("quota list");
    let keys = ["user", "producer_byte_rate", "consumer_byte_rate", "max_partitions"];
    let rows: Vec<_> = quotas.as_array().expect("is a list").iter().map(|row| keys.map(|key| &row[key])).collect();
    assert_eq!(json!(rows), json!([[null, null, 5000, null], ["alice", 1 << 20, null, 7]]));

    cli.admin("quota set --user alice --default-client-id --request-time 12.5% --mutations 0.5");
    cli.admin("quota set --ip 10.0.0.1 --connection-rate 9");
    cli.admin("quota set --client-id app --produce 1MiB");
    cli.admin("quota delete --client-id app");
    cli.fails(&format!("{ADMIN} quota set --default-ip --produce 1MiB"), "no other quota");
    let quotas = cli.admin("quota list");
    let keys = ["entity", "ip", "request_percentage", "controller_mutation_rate", "connection_creation_rate"];
    let rows = [2_usize, 3].map(|row| keys.map(|key| quotas[row][key].clone()));
    let expected = json!([[["user", "client-id"], null, 12.5, 0.5, null], [["ip"], "10.0.0.1", null, null, 9]]);
    assert_eq!(json!(rows), expected);

    cli.admin("topic create owned --partitions 2");
    cli.admin("topic alter owned --owner alice");
    let held = json!({ "user": "alice", "resource": "partitions", "used": 2, "node": null });
    assert!(cli.admin("quota usage").as_array().expect("is a list").contains(&held));

    cli.admin("user delete alice");
    assert_eq!(cli.admin("user list"), json!([]));
}

#[test]
fn a_producer_causes_no_denial_and_creates_no_topic_without_the_permission() {
    let cli = Cli::new().start(&[]);
    cli.admin("user create alice --new-password-file one");
    cli.admin("topic create orders");
    cli.admin("acl add --user alice --operation Write --topic orders --topic other");
    cli.run(&format!("{ALICE} produce orders x"));
    cli.fails(&format!("{ALICE} produce other x"), "acl add");
    let first_denial = cli.broker.as_ref().expect("is started").logged("denied a request");
    assert!(first_denial.contains("--operation Create"), "{first_denial}");
}
