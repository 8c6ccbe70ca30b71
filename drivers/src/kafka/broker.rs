//! Manages Kafka's broker processes: format, start, wait for readiness, kill, restart and stop.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::client::{Client, DefaultClientContext};
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::types::RDKafkaType;

use super::settings::Settings;
use super::tls::{self, Tls};
use super::{STOP_GRACE, libs};
use crate::ports::free_ports;
use crate::process::{ChildProcess, Launch, io_error};
use crate::{DriverError, SUSPENDABLE, Server, Setup};

/// Any 16 bytes in URL-safe base64.
const CLUSTER_ID: &str = "d2FscnVzLWJlbmNobWFyaw";
/// Generous, because a start includes crash recovery.
const READY_TIMEOUT: Duration = Duration::from_mins(2);
/// Timeouts of a day, so that brokers are not fenced and controllers do not resign when a suspended cluster continues.
const NO_FAILURE_DETECTION: [&str; 2] =
    ["broker.session.timeout.ms=86400000", "controller.quorum.fetch.timeout.ms=86400000"];
/// Tiered storage in a directory. Kafka lists its remote segments in an internal topic, which gets one replica.
const TIERED_STORAGE: [(&str, &str); 5] = [
    ("remote.log.storage.system.enable", "true"),
    ("remote.log.storage.manager.class.name", "org.apache.kafka.server.log.remote.storage.LocalTieredStorage"),
    ("rlmm.config.remote.log.metadata.topic.num.partitions", "1"),
    ("rlmm.config.remote.log.metadata.topic.replication.factor", "1"),
    ("rlmm.config.remote.log.metadata.topic.min.isr", "1"),
];

/// A KRaft cluster on loopback. Each process is both broker and controller.
pub(super) struct Broker {
    nodes: Vec<Node>,
    endpoint: String,
    settings: Settings,
}

struct Node {
    launch: Launch,
    /// `None` while the process is killed or stopped.
    child: Option<ChildProcess>,
    endpoint: String,
    /// The file in which the node records the active controller.
    quorum_state: PathBuf,
}

#[derive(Clone, Copy)]
struct Ports {
    client: u16,
    controller: u16,
}

impl Broker {
    /// Formats the data directory, starts the brokers, and waits until they are ready.
    pub(super) fn start(setup: &Setup) -> Result<Broker, DriverError> {
        let settings = Settings::new(setup)?;
        let free = free_ports(2 * setup.nodes as usize)?;
        let ports: Vec<Ports> =
            free.chunks_exact(2).map(|pair| Ports { client: pair[0], controller: pair[1] }).collect();
        let mut nodes = Vec::new();
        for node_id in 1..=ports.len() {
            let launch = prepare(setup, &settings, &ports, node_id)?;
            let endpoint = format!("127.0.0.1:{}", ports[node_id - 1].client);
            let quorum_state = node_dir(setup, node_id).join("logs/__cluster_metadata-0/quorum-state");
            // Only the first start gets the long timeouts: a restarted broker must wait until its old session expires.
            let is_suspendable = setup.variant.iter().any(|word| word == SUSPENDABLE);
            let overrides = NO_FAILURE_DETECTION.iter().filter(|_| is_suspendable);
            let first = overrides.fold(launch.clone(), |launch, setting| launch.arg("--override").arg(setting));
            nodes.push(Node { child: Some(first.spawn()?), launch, endpoint, quorum_state });
        }
        let endpoints: Vec<&str> = nodes.iter().map(|node| node.endpoint.as_str()).collect();
        let mut broker = Broker { endpoint: endpoints.join(","), nodes, settings };
        broker.wait_ready()?;
        Ok(broker)
    }

    /// Waits until every broker's metadata lists all brokers.
    fn wait_ready(&mut self) -> Result<(), DriverError> {
        let count = self.nodes.len();
        for node in &mut self.nodes {
            let client = metadata_client(&self.settings.client(&node.endpoint))?;
            let Some(child) = &mut node.child else { continue };
            child.wait_ready(READY_TIMEOUT, || {
                let metadata = client.fetch_metadata(None, Duration::from_millis(200));
                metadata.is_ok_and(|metadata| metadata.brokers().len() == count)
            })?;
            if self.settings.tls.is_some() {
                tls::check_cipher(&node.endpoint)?;
            }
            #[cfg(target_os = "linux")]
            if let Err(error) = super::unpace::unpace_listeners(child.pid()) {
                eprintln!("warning: failed to disable TCP pacing for Kafka ({error}); BBR, if in use, slows it down");
            }
        }
        Ok(())
    }

    /// Returns the id of the broker that leads the topic's first partition.
    fn leader_of(&self, topic: &str) -> Result<usize, DriverError> {
        let metadata = metadata_client(&self.settings.client(&self.endpoint))?
            .fetch_metadata(Some(topic), Duration::from_secs(5))
            .map_err(|error| super::kafka_error("looking up the leader", &error))?;
        let leader = metadata.topics().first().and_then(|topic| Some(topic.partitions().first()?.leader()));
        let leader = leader.and_then(|leader| usize::try_from(leader).ok());
        leader.ok_or_else(|| DriverError::System(format!("{topic} has no leader")))
    }

    /// Returns the id of the active controller, according to the first node.
    fn controller(&self) -> Option<usize> {
        let text = std::fs::read_to_string(&self.nodes.first()?.quorum_state).ok()?;
        let state: serde_json::Value = serde_json::from_str(&text).ok()?;
        usize::try_from(state["leaderId"].as_i64()?).ok()
    }
}

/// Returns true if a broker at `endpoint` answers a metadata request.
pub(crate) fn is_responding(endpoint: &str) -> bool {
    answers(ClientConfig::new().set("bootstrap.servers", endpoint).set_log_level(RDKafkaLogLevel::Emerg))
}

/// Returns true if a client with this configuration gets an answer to a metadata request.
pub(super) fn answers(config: &ClientConfig) -> bool {
    let client = metadata_client(config);
    client.is_ok_and(|client| client.fetch_metadata(None, Duration::from_secs(1)).is_ok())
}

fn metadata_client(config: &ClientConfig) -> Result<Client<DefaultClientContext>, DriverError> {
    let native = config.create_native_config().map_err(|error| super::kafka_error("configuring the client", &error))?;
    Client::new(config, native, RDKafkaType::RD_KAFKA_PRODUCER, DefaultClientContext)
        .map_err(|error| super::kafka_error("creating the client", &error))
}

fn node_dir(setup: &Setup, node_id: usize) -> PathBuf {
    if setup.nodes > 1 { setup.data_dir.join(format!("node{node_id}")) } else { setup.data_dir.clone() }
}

/// Formats a node's directory and returns the command that starts the node.
fn prepare(setup: &Setup, settings: &Settings, ports: &[Ports], node_id: usize) -> Result<Launch, DriverError> {
    let dir = node_dir(setup, node_id);
    let properties = write_properties(&dir, settings, ports, node_id, setup.bucket_dir().as_deref())?;
    let class_path = if setup.has_bucket { libs::tiered_class_path } else { libs::class_path };
    let mut launch = Launch::new(libs::java()?, dir.join("broker.log"));
    for flag in settings.jvm_flags()? {
        launch = launch.arg(flag);
    }
    launch = launch
        // Compiler threads that exit would take their CPU time with them, which the harness measures.
        .arg("-XX:-UseDynamicNumberOfCompilerThreads")
        .arg(libs::QUIET_FLAG)
        .arg("-Dorg.slf4j.simpleLogger.showDateTime=true")
        .arg("-cp")
        .arg(class_path(&setup.tools)?);
    format_storage(&launch, &properties, settings.tls.as_ref())?;
    Ok(launch.arg("kafka.Kafka").arg(&properties).slow_fsync(setup.has_slow_fsync))
}

impl Server for Broker {
    fn endpoint(&self) -> &str {
        &self.endpoint
    }

    fn pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| Some(node.child.as_ref()?.pid())).collect()
    }

    /// Kills the broker that leads `topic`, unless it is also the active controller, whose failover is slower. In that
    /// case kills the next broker instead. Leaders are spread evenly, so this still forces a failover, but of other
    /// topics.
    fn kill_leader_of(&mut self, topic: &str) -> Result<(), DriverError> {
        let leader = self.leader_of(topic)?;
        let leader = if self.controller() == Some(leader) { leader % self.nodes.len() + 1 } else { leader };
        let child = self.nodes.get_mut(leader - 1).and_then(|node| node.child.take());
        child.map_or(Ok(()), |mut child| child.kill())
    }

    fn kill(&mut self) -> Result<(), DriverError> {
        self.nodes.iter_mut().filter_map(|node| node.child.take()).try_for_each(|mut child| child.kill())
    }

    fn restart(&mut self) -> Result<(), DriverError> {
        for node in self.nodes.iter_mut().filter(|node| node.child.is_none()) {
            node.child = Some(node.launch.spawn()?);
        }
        self.wait_ready()
    }

    fn stop(&mut self) -> Result<(), DriverError> {
        // A controlled shutdown needs the controller quorum, so the last brokers of a cluster would wait forever.
        if self.nodes.len() > 1 {
            return self.kill();
        }
        self.nodes.iter_mut().filter_map(|node| node.child.take()).try_for_each(|mut child| child.stop(STOP_GRACE))
    }
}

/// Writes a node's `server.properties` into its directory and returns the file's path.
fn write_properties(
    dir: &Path,
    settings: &Settings,
    ports: &[Ports],
    node_id: usize,
    bucket_dir: Option<&Path>,
) -> Result<PathBuf, DriverError> {
    std::fs::create_dir_all(dir).map_err(|source| io_error(&format!("creating {}", dir.display()), source))?;
    let Ports { client, controller } = ports[node_id - 1];
    let voters = (1..).zip(ports).map(|(id, ports): (u32, _)| format!("{id}@127.0.0.1:{}", ports.controller));
    let protocol = if settings.tls.is_some() { "SASL_SSL" } else { "PLAINTEXT" };
    let mut fixed = vec![
        ("process.roles", "broker,controller".into()),
        ("node.id", node_id.to_string()),
        ("controller.quorum.voters", voters.collect::<Vec<_>>().join(",")),
        ("controller.listener.names", "CONTROLLER".into()),
        ("listeners", format!("{protocol}://127.0.0.1:{client},CONTROLLER://127.0.0.1:{controller}")),
        ("advertised.listeners", format!("{protocol}://127.0.0.1:{client}")),
        ("listener.security.protocol.map", format!("CONTROLLER:PLAINTEXT,{protocol}:{protocol}")),
        ("log.dirs", dir.join("logs").display().to_string()),
    ];
    fixed.extend(settings.tls.iter().flat_map(Tls::kafka_properties));
    if let Some(bucket_dir) = bucket_dir {
        fixed.extend(TIERED_STORAGE.map(|(name, value)| (name, value.to_owned())));
        fixed.push(("remote.log.metadata.manager.listener.name", protocol.into()));
        fixed.push(("rsm.config.dir", bucket_dir.display().to_string()));
    }
    let text = settings.server_properties(&fixed);
    let path = dir.join("server.properties");
    std::fs::write(&path, text).map_err(|source| io_error(&format!("writing {}", path.display()), source))?;
    Ok(path)
}

/// Writes the cluster id, without which a broker does not start, and the user of `tls` to the storage directory.
fn format_storage(java: &Launch, properties: &Path, tls: Option<&Tls>) -> Result<(), DriverError> {
    let output = Command::new(&java.program)
        .args(&java.args)
        .args(["kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c"])
        .arg(properties)
        .args(tls.iter().flat_map(|tls| tls.kafka_format_args()))
        .output()
        .map_err(|source| io_error("formatting Kafka's storage directory", source))?;
    if output.status.success() {
        return Ok(());
    }
    Err(DriverError::System(format!("failed to format Kafka's storage directory: {}", libs::last_lines(&output))))
}
