//! The dashboard and the alert rules in `deploy/monitoring` work with a real Prometheus.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use kafka_protocol::records::Compression;
use serde_json::Value;
use tempfile::TempDir;
use walrus_client::Client;
use walrus_client::protocol::status::ProblemKind;
use walrus_store::format::DATA_START;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::frames::batch;
use walrus_testkit::process::Process;
use walrus_testkit::timing::FAILOVER;
use walrus_testkit::{eventually, poll_until_timeout, skipped};

use crate::support::kafka_client::{KafkaClient, configure};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const CONFIG: &str = include_str!("../../../../deploy/monitoring/prometheus.yml");
const RULES: &str = include_str!("../../../../deploy/monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../../deploy/monitoring/dashboard.json");

/// Returns the values of `key` in the rules.
fn values_of(key: &str) -> impl Iterator<Item = &str> {
    RULES.lines().filter_map(move |line| line.trim_start().strip_prefix(key)?.strip_prefix(": "))
}

#[test]
fn every_alert_and_problem_links_to_a_runbook_that_exists() {
    assert_eq!(values_of("runbook").count(), values_of("- alert").count());
    for link in values_of("runbook").chain(ProblemKind::ALL.iter().map(|kind| kind.runbook())) {
        let (file, anchor) = link.split_once('#').expect("a link to a section");
        let page = fs::read_to_string(Path::new(ROOT).join(file)).expect("the page exists");
        let mut headings = page.lines().filter(|line| line.starts_with('#'));
        assert!(
            headings
                .any(|line| line.trim_start_matches(['#', ' ']).to_lowercase().replace('`', "").replace(' ', "-")
                    == anchor),
            "{link}"
        );
    }
}

#[test]
fn the_page_on_health_lists_every_problem_with_its_runbook_and_severity() {
    let page = fs::read_to_string(Path::new(ROOT).join("docs/health.md")).expect("the page exists").to_lowercase();
    for kind in ProblemKind::ALL {
        let link = kind.runbook().trim_start_matches("docs/");
        let row = format!("| [`{}`]({link}) | {} |", kind.name(), kind.severity().name());
        assert!(page.contains(&row), "{row}");
    }
}

#[test]
fn the_dashboard_has_data_and_alerts_fire_only_after_a_node_is_killed() {
    if ["prometheus", "promtool"].iter().any(|program| Command::new(program).arg("--version").output().is_err()) {
        return skipped("prometheus or promtool is not installed");
    }
    let mut cluster = Cluster::start_open(3, &[FAILOVER, "--flush-interval-ms", "500"]);
    let prometheus = Prometheus::start(&cluster);
    let mut load = Load::new(&cluster);
    for query in dashboard_queries().into_iter().chain(metrics_in_rules()) {
        eventually(&format!("`{query}` returns data"), || {
            load.step();
            prometheus.query(&query).iter().any(|(_, value)| value.is_finite())
        });
    }
    eventually("every rule has been evaluated", || prometheus.rules().iter().all(|rule| rule["health"] == "ok"));
    // These two would be right about a test machine whose disk is nearly full.
    let active = r#"ALERTS{alertname!~"WalrusDisk(Filling|AlmostFull)"}"#;
    let is_disk_low = !prometheus.query("walrus_disk_free_bytes / walrus_disk_size_bytes < 0.3").is_empty();
    let active = if is_disk_low { active } else { "ALERTS" };
    // Poll, because a cluster that has just formed may briefly meet a condition that the real `for` would outlast.
    let is_quiet = poll_until_timeout(|| {
        load.step();
        prometheus.alerts(active).is_empty()
    });
    assert!(is_quiet.is_some(), "alerts are pending or firing: {:?}", prometheus.alerts(active));

    // Every record counts once, although it has three replicas and the text client uses all nodes.
    for (metric, expected) in [("in", load.produced), ("out", load.consumed)] {
        let query = format!(r#"sum(walrus_topic_records_{metric}_total{{topic="clicks"}}) == {expected}"#);
        eventually(&query, || !prometheus.query(&query).is_empty());
    }
    // `STATE` includes the file headers. The open segment may not have one yet.
    let state = cluster.state(1, "clicks");
    let sealed = state["sealed_segments"].as_object().expect("segments").len() as u64;
    let most = state["bytes"].as_u64().expect("a size") - sealed * DATA_START;
    let query = format!(r#"sum(walrus_topic_size_bytes{{topic="clicks"}}) <= {most} >= {most} - {DATA_START}"#);
    eventually(&query, || !prometheus.query(&query).is_empty());

    promtool(&["check", "rules"], RULES);
    for id in cluster.ids() {
        promtool(&["check", "metrics"], &cluster.node(id).admin_get("/metrics").expect("a scrape").1);
    }

    // A topic with one replica has no other node to move to.
    let victim = cluster.leader(1, &cluster.register_led_by(&["replicas=1"], |_| true));
    configure(&cluster, "clicks", &[("min.insync.replicas", "3")]);
    cluster.node_mut(victim).kill();
    let mut writer = cluster.client(cluster.other_than(&[victim]));
    for name in ["NodeDown", "NodeUnreachable", "UnderReplicatedPartitions", "LeaderlessPartitions", "WritesFailing"] {
        let name = format!("Walrus{name}");
        eventually(&format!("{name} fires"), || {
            drop(writer.put("clicks", b"click"));
            prometheus.alerts(r#"ALERTS{alertstate="firing"}"#).contains(&name)
        });
    }
    let down = prometheus.query(r#"ALERTS{alertname="WalrusNodeDown", alertstate="firing"}"#);
    assert!(down.iter().any(|(labels, _)| labels["instance"] == cluster.node(victim).admin_address()), "{down:?}");
}

/// Returns the queries of all panels, with the variables filled in as Grafana would.
fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(DASHBOARD).expect("the dashboard is JSON");
    let panels = dashboard["panels"].as_array().expect("panels").iter().filter(|panel| panel["type"] != "row");
    let mut queries = Vec::new();
    for panel in panels {
        assert_eq!(panel["datasource"]["uid"], "${datasource}", "{panel}");
        for target in panel["targets"].as_array().expect("targets") {
            let query = target["expr"].as_str().expect("a query");
            queries.push(query.replace("$job", "walrus").replace("$instance", ".*").replace("$__rate_interval", "1m"));
        }
    }
    assert!(!queries.is_empty());
    queries
}

/// Returns the metrics that the rules name. A rule with a misspelled one would be valid, and never fire.
fn metrics_in_rules() -> BTreeSet<String> {
    let words = RULES.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    // Only secure mode has certificates and issuers.
    let secure_only = ["walrus_certificate_expiry_seconds", "walrus_oauth_keys_age_seconds"];
    words.filter(|word| word.starts_with("walrus_") && !secure_only.contains(word)).map(str::to_owned).collect()
}

/// Runs `promtool` on `input`, and asserts that it has no complaint.
fn promtool(arguments: &[&str], input: &str) {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, input).expect("the file is written");
    let mut command = Command::new("promtool");
    command.args(arguments);
    // `check metrics` reads only its standard input, and older versions of `check rules` only files.
    if arguments.contains(&"metrics") {
        command.stdin(Stdio::from(file.reopen().expect("the file opens")));
    } else {
        command.arg(file.path());
    }
    let output = command.output().expect("promtool runs");
    assert!(
        output.status.success(),
        "{arguments:?}: {}",
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
    );
}

/// A little traffic of every kind that the dashboard shows.
struct Load {
    kafka: KafkaClient,
    /// Connected to the coordinator of a consumer group.
    group: KafkaClient,
    kafka_offset: i64,
    text: Vec<Client>,
    /// The records of the topic `clicks`.
    produced: u64,
    consumed: u64,
}

impl Load {
    fn new(cluster: &Cluster) -> Self {
        cluster.register("orders", &["durability=synced"]);
        cluster.register("clicks", &["segment_entries=20"]);
        cluster.register("jobs", &[]);
        eventually("a share group exists", || cluster.client(1).take("jobs", "workers", 1, Duration::ZERO).ok());
        let text = cluster.ids().into_iter().map(|id| cluster.client(id)).collect();
        let kafka = || KafkaClient::new(cluster.addresses(), "orders");
        Load { kafka: kafka(), group: kafka(), kafka_offset: 0, text, produced: 0, consumed: 0 }
    }

    fn step(&mut self) {
        if self.kafka.produce(batch(&["order"], Compression::None)).is_some() {
            self.kafka_offset = self.kafka.fetch(self.kafka_offset).unwrap_or(self.kafka_offset);
            self.group.commit("billing", self.kafka_offset);
        }
        let client = &mut self.text[self.produced as usize % 3];
        client.put("clicks", b"click").expect("the record is stored");
        client.fetch("clicks", self.produced, 1, 1000, Duration::from_secs(10)).expect("the record is read");
        self.produced += 1;
        self.consumed += 1 + u64::from(client.get("clicks", None).expect("GET is answered").is_some());
        assert!(client.state("missing").is_err());
    }
}

/// A Prometheus server with the sample configuration, except for its targets and its intervals.
struct Prometheus {
    process: Process,
    address: String,
    dir: TempDir,
}

impl Prometheus {
    fn start(cluster: &Cluster) -> Self {
        let dir = tempfile::tempdir().expect("temp dir");
        let mut config = CONFIG.replace("15s", "1s");
        for id in cluster.ids() {
            config = config.replace(&format!("walrus-{id}:8091"), &cluster.node(id).admin_address());
        }
        let rules = values_of("for")
            .fold(RULES.to_owned(), |rules, time| rules.replace(&format!("for: {time}\n"), "for: 2s\n"));
        fs::write(dir.path().join("prometheus.yml"), config).expect("the configuration is written");
        fs::write(dir.path().join("alerts.yml"), rules).expect("the rules are written");
        // Each test cluster has loopback addresses of its own.
        let address = format!("{}:19090", cluster.node(1).host);
        let mut command = Command::new("prometheus");
        command.current_dir(&dir).args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        command.args(["--web.listen-address", &address]).stderr(File::create(dir.path().join("log")).expect("a log"));
        let mut prometheus = Prometheus { process: Process::spawn(&mut command), address, dir };
        eventually("Prometheus is ready", || {
            let log = || fs::read_to_string(prometheus.dir.path().join("log")).unwrap_or_default();
            assert!(prometheus.process.try_wait().is_none(), "Prometheus has exited: {}", log());
            prometheus.get("/-/ready").is_some_and(|(head, _)| head.contains(" 200 "))
        });
        prometheus
    }

    /// Returns the head and the body of a response.
    fn get(&self, path: &str) -> Option<(String, String)> {
        let (mut stream, mut response) = (TcpStream::connect(&self.address).ok()?, String::new());
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
        stream.read_to_string(&mut response).ok()?;
        response.split_once("\r\n\r\n").map(|(head, body)| (head.to_owned(), body.to_owned()))
    }

    fn api(&self, path: &str) -> Value {
        let (_, body) = self.get(&format!("/api/v1/{path}")).expect("Prometheus responds");
        let mut response: Value = serde_json::from_str(&body).expect("JSON");
        assert_eq!(response["status"], "success", "{path}: {body}");
        response["data"].take()
    }

    /// Returns the labels and the current value of each series.
    fn query(&self, query: &str) -> Vec<(Value, f64)> {
        let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
        let data = self.api(&format!("query?query={query}"));
        let value = |series: &Value| series["value"][1].as_str().and_then(|text| text.parse().ok()).expect("a number");
        data["result"]
            .as_array()
            .expect("a vector")
            .iter()
            .map(|series| (series["metric"].clone(), value(series)))
            .collect()
    }

    /// Returns the names of the alerts that `query` selects.
    fn alerts(&self, query: &str) -> Vec<String> {
        self.query(query).iter().map(|(labels, _)| labels["alertname"].as_str().expect("a name").to_owned()).collect()
    }

    fn rules(&self) -> Vec<Value> {
        let data = self.api("rules");
        let groups = data["groups"].as_array().expect("groups").iter();
        let rules: Vec<Value> = groups.flat_map(|group| group["rules"].as_array().expect("rules").clone()).collect();
        assert_eq!(rules.len(), values_of("- alert").count());
        rules
    }
}
