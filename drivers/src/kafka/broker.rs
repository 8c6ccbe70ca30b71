//! Manages Kafka's broker processes: format, start, wait for readiness, kill, restart and stop.

use std::path::PathBuf;
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::client::{Client, DefaultClientContext};
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::types::RDKafkaType;
use walrus_ssh::Program;

use super::light::Admin;
use super::settings::Settings;
use super::tls::{self, Tls};
use super::{STOP_GRACE, libs};
use crate::ports::two_for_each_node;
use crate::process::{Launch, io_error};
use crate::{Cluster, DriverError, Host, Nodes, Process, SUSPENDABLE, Server, Setup};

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
/// Lets a consumer read from a follower in its rack (KIP-392), as Walrus always does.
const RACK_AWARE_SELECTOR: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";

/// The first nodes of a cluster are also its controllers. Kafka's documentation advises three.
const CONTROLLERS_MAX: u32 = 3;

/// A KRaft cluster.
pub(super) struct Broker {
    nodes: Nodes,
    endpoint: String,
    settings: Settings,
    is_cluster: bool,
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
        let free = two_for_each_node(setup)?;
        let ports: Vec<Ports> =
            free.as_chunks::<2>().0.iter().map(|pair| Ports { client: pair[0], controller: pair[1] }).collect();
        // Only the first start gets the long timeouts: a restarted broker must wait until its old session expires.
        let is_suspendable = setup.variant.iter().any(|word| word == SUSPENDABLE);

        let mut nodes = Nodes::default();
        for (node_id, own_ports) in (1..).zip(&ports) {
            let launch = prepare(setup, &settings, &ports, node_id)?;
            let overrides = NO_FAILURE_DETECTION.iter().filter(|_| is_suspendable);
            let first = overrides.fold(launch.clone(), |launch, setting| launch.arg("--override").arg(setting));
            let process = (node_id <= setup.nodes).then(|| first.spawn()).transpose()?;
            nodes.push(launch, format!("{}:{}", setup.host(node_id).address, own_ports.client), process);
        }

        let mut broker = Broker { endpoint: nodes.bootstrap(), nodes, settings, is_cluster: setup.all_nodes() > 1 };
        broker.wait_ready()?;
        Ok(broker)
    }

    /// Waits until every broker's metadata lists all brokers.
    fn wait_ready(&mut self) -> Result<(), DriverError> {
        let count = self.nodes.up().count();
        let lists_all = |endpoint: &str| count_brokers(&self.settings.client(endpoint)) == Some(count);
        self.nodes.wait_ready(READY_TIMEOUT, lists_all)?;

        if self.settings.tls.is_some() {
            tls::check_cipher(&self.endpoint)?;
        }
        self.unpace();
        Ok(())
    }

    fn unpace(&self) {
        #[cfg(target_os = "linux")]
        if let Err(error) = self.pids().into_iter().try_for_each(super::unpace::unpace_listeners) {
            eprintln!("warning: failed to disable TCP pacing for Kafka ({error}); BBR, if in use, slows it down");
        }
    }

    /// Connects to the first broker that accepts a connection. One whose disk is full exits by itself.
    fn admin(&self) -> Result<Admin, DriverError> {
        let admin = self.nodes.up().find_map(|(_, endpoint)| Admin::connect(endpoint).ok());
        admin.ok_or_else(|| DriverError::System("no broker accepts a connection".into()))
    }
}

impl Cluster for Broker {
    fn nodes(&mut self) -> &mut Nodes {
        &mut self.nodes
    }

    fn controller(&self) -> Result<u32, DriverError> {
        Ok(self.admin()?.quorum()?.0)
    }

    fn leader_of(&self, topic: &str) -> Result<u32, DriverError> {
        Ok(self.admin()?.first_partition(topic)?.0)
    }

    fn replicas_of(&self, topic: &str) -> Result<Vec<u32>, DriverError> {
        Ok(self.admin()?.first_partition(topic)?.1)
    }

    fn raft_entries(&self) -> Result<u64, DriverError> {
        Ok(self.admin()?.quorum()?.1)
    }

    fn has_joined(&self) -> bool {
        let lists_itself = |(id, endpoint)| Ok::<_, DriverError>(Admin::connect(endpoint)?.brokers()?.contains(&id));
        self.nodes.up().all(|node| lists_itself(node).unwrap_or(false))
    }

    fn reassign(&self, setup: &Setup, bytes_per_s: u64) -> Result<bool, DriverError> {
        // The new brokers were not listening yet when the cluster started.
        self.unpace();
        let mut admin = self.admin()?;
        admin.throttle(&setup.topics, bytes_per_s)?;
        admin.reassign(setup)?;
        Ok(true)
    }

    fn finish_reassignment(&self) -> Result<bool, DriverError> {
        let mut admin = self.admin()?;
        if admin.is_reassigning()? {
            return Ok(false);
        }
        admin.elect_preferred_leaders().map(|()| true)
    }
}

/// Returns true if a broker at `endpoint` answers a metadata request.
pub(crate) fn is_responding(endpoint: &str) -> bool {
    answers(ClientConfig::new().set("bootstrap.servers", endpoint).set_log_level(RDKafkaLogLevel::Emerg))
}

/// Returns true if a client with this configuration gets an answer to a metadata request.
pub(super) fn answers(config: &ClientConfig) -> bool {
    count_brokers(config).is_some()
}

/// Returns the number of brokers in that answer.
fn count_brokers(config: &ClientConfig) -> Option<usize> {
    Some(metadata_client(config).ok()?.fetch_metadata(None, Duration::from_secs(1)).ok()?.brokers().len())
}

fn metadata_client(config: &ClientConfig) -> Result<Client<DefaultClientContext>, DriverError> {
    let native = config.create_native_config().map_err(|error| super::kafka_error("configuring the client", &error))?;
    Client::new(config, native, RDKafkaType::RD_KAFKA_PRODUCER, DefaultClientContext)
        .map_err(|error| super::kafka_error("creating the client", &error))
}

/// Formats a node's directory and returns the command that starts the node.
fn prepare(setup: &Setup, settings: &Settings, ports: &[Ports], node_id: u32) -> Result<Launch, DriverError> {
    let dir = setup.node_dir(node_id);
    let properties = write_properties(setup, settings, ports, node_id)?;
    let class_path = if setup.has_bucket { libs::tiered_class_path } else { libs::class_path };
    let host = setup.host(node_id);
    let (java, class_path) = match &host.ssh {
        Some(ssh) => libs::on_host(ssh, &setup.tools)?,
        None => (libs::java()?, class_path(&setup.tools)?),
    };

    let mut launch = Launch::new(java, dir.join("broker.log"));
    for flag in settings.jvm_flags()? {
        launch = launch.arg(flag);
    }
    launch = launch
        // Compiler threads that exit would take their CPU time with them, which the harness measures.
        .arg("-XX:-UseDynamicNumberOfCompilerThreads")
        .arg(libs::QUIET_FLAG)
        .arg("-Dorg.slf4j.simpleLogger.showDateTime=true")
        .arg("-cp")
        .arg(class_path);

    // This writes the cluster id, without which a broker does not start, and the user of `tls`.
    let format = ["kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c"];
    let format = format.into_iter().fold(launch.clone(), Launch::arg).arg(&properties);
    let format = settings.tls.iter().flat_map(Tls::kafka_format_args).fold(format, Launch::arg);
    // A memory limit or a throttled disk is meant for the broker only.
    format.on(&Host { ssh: host.ssh.clone(), ..Host::default() }).run("format Kafka's storage directory")?;

    Ok(launch.arg("kafka.Kafka").arg(&properties).slow_fsync(setup.has_slow_fsync).on(&host))
}

impl Server for Broker {
    fn endpoint(&self) -> &str {
        &self.endpoint
    }

    fn processes(&self) -> Vec<Process> {
        self.nodes.processes()
    }

    fn signal(&mut self, signal: libc::c_int) -> Result<(), DriverError> {
        self.nodes.signal_all(signal)
    }

    fn as_cluster(&mut self) -> Result<&mut dyn Cluster, DriverError> {
        Ok(self)
    }

    fn kill(&mut self) -> Result<(), DriverError> {
        self.nodes.kill_all()
    }

    fn restart(&mut self) -> Result<(), DriverError> {
        self.nodes.restart()?;
        self.wait_ready()
    }

    fn stop(&mut self) -> Result<(), DriverError> {
        // A controlled shutdown needs the controller quorum, so the last brokers of a cluster would wait forever.
        if self.is_cluster {
            return self.kill();
        }
        self.nodes.stop_all(STOP_GRACE)
    }
}

/// Writes a node's `server.properties` and returns the file's path on the node's machine.
fn write_properties(setup: &Setup, settings: &Settings, ports: &[Ports], node_id: u32) -> Result<PathBuf, DriverError> {
    let dir = setup.node_dir(node_id);
    std::fs::create_dir_all(&dir).map_err(|source| io_error(&format!("creating {}", dir.display()), source))?;

    let host = setup.host(node_id);
    let controllers = 1..=setup.nodes.min(CONTROLLERS_MAX);
    let controller_address = |id: u32| format!("{}:{}", setup.host(id).address, ports[id as usize - 1].controller);
    let protocol = if settings.tls.is_some() { "SASL_SSL" } else { "PLAINTEXT" };
    let for_clients = format!("{protocol}://{}:{}", host.address, ports[node_id as usize - 1].client);
    let (roles, listeners) = if controllers.contains(&node_id) {
        ("broker,controller", format!("{for_clients},CONTROLLER://{}", controller_address(node_id)))
    } else {
        ("broker", for_clients.clone())
    };

    // By default the metadata stays off a host's throttled disk, as it would with dedicated controllers.
    let storage_dir = setup.storage_dir(node_id);
    let metadata_dir = if host.disk.is_some() && !host.is_metadata_on_disk { &dir } else { &storage_dir };

    let voters: Vec<String> = controllers.map(|id| format!("{id}@{}", controller_address(id))).collect();
    let mut fixed = vec![
        ("process.roles", roles.into()),
        ("node.id", node_id.to_string()),
        ("controller.quorum.voters", voters.join(",")),
        ("controller.listener.names", "CONTROLLER".into()),
        ("listeners", listeners),
        ("advertised.listeners", for_clients),
        ("listener.security.protocol.map", format!("CONTROLLER:PLAINTEXT,{protocol}:{protocol}")),
        ("log.dirs", storage_dir.join("logs").display().to_string()),
        ("metadata.log.dir", metadata_dir.join("logs").display().to_string()),
    ];
    fixed.extend(settings.tls.iter().flat_map(Tls::kafka_properties));
    if let Some(rack) = host.rack {
        fixed.push(("broker.rack", rack));
        fixed.push(("replica.selector.class", RACK_AWARE_SELECTOR.into()));
    }
    if let Some(bucket_dir) = setup.bucket_dir() {
        fixed.extend(TIERED_STORAGE.map(|(name, value)| (name, value.to_owned())));
        fixed.push(("remote.log.metadata.manager.listener.name", protocol.into()));
        fixed.push(("rsm.config.dir", bucket_dir.display().to_string()));
    }

    let text = settings.server_properties(&fixed);
    if let Some(ssh) = host.ssh {
        let script = r#"mkdir -p "$0" && printf %s "$1" > "$0/server.properties""#;
        ssh.output(&Program::new(["sh", "-c", script, &storage_dir.to_string_lossy(), &text]))?;
        return Ok(storage_dir.join("server.properties"));
    }
    let path = dir.join("server.properties");
    std::fs::write(&path, text).map_err(|source| io_error(&format!("writing {}", path.display()), source))?;
    Ok(path)
}
