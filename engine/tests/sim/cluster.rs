//! Simulated machines that run one node each on turmoil's network.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use turmoil::Sim;
use walrus_common::level::{Level, Levels};
use walrus_common::platform::disk::Disk;
use walrus_common::platform::{Platform, disk};
use walrus_common::sim::link_faults::PEER_PORT;
use walrus_common::sim::steps::Step;
use walrus_common::sim::{durability_check, steps, trace};
use walrus_common::types::{NodeId, PartitionId};
use walrus_config::Config;
use walrus_engine::node::Node;
use walrus_engine::node::probe::Probe;
use walrus_testkit::transactions::rack_of;

use crate::bucket::{self, DELETE_DELAY, SimBucket};
use crate::client::PORT;
use crate::clock::SimClock;
use crate::disk::{SimDisk, copy_dir};
use crate::features::{Feature, Features};
use crate::groups::SESSION_TIMEOUT_MS;
use crate::plan::Plan;

/// The name of the host on which all clients run.
pub const CLIENTS: &str = "clients";

/// Number of nodes in the initial cluster. More may join later.
pub const FOUNDERS: u64 = 3;

/// The fsync interval for page-cache durability.
pub const FLUSH_INTERVAL_MS: u64 = 700;

/// At this rate, copying a compacted partition takes several times as long as the interval between its passes.
const SLOW_REPAIR_BYTES_PER_SECOND: u64 = 8000;

/// What is lost in a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Only the process dies. The page cache survives.
    Process,
    /// The machine loses power, and with it any pages that were not fsynced.
    Power,
    /// All data is lost. The next incarnation has a new, empty disk.
    Disk,
}

/// A simulated machine.
pub struct Host {
    pub id: NodeId,
    features: Features,
    has_blackouts: bool,
    has_group_extensions: bool,
    root: PathBuf,
    /// Number of crashes so far. Each crash moves the data to a new directory.
    crashes: Cell<u64>,
    /// The last disk is in use. Lost disks stay allocated, because the fence check identifies a disk by its address.
    disks: RefCell<Vec<Arc<SimDisk>>>,
    clock: SimClock,
    bucket: Option<Arc<SimBucket>>,
    probe: RefCell<Option<Probe>>,
    stopping: Notify,
    pub up: Cell<bool>,
    /// The node failed to start because of a disk fault.
    pub failed_to_start: Cell<bool>,
    /// The node hit a fatal error and needs a restart. It is crashed, not stopped, because in the simulation its tasks
    /// would outlive a stop and keep its ports.
    pub failed: Cell<bool>,
    has_lost_power: Cell<bool>,
}

impl Host {
    pub fn new(id: u64, plan: &Plan, root: PathBuf, bucket: Option<Arc<SimBucket>>) -> Rc<Self> {
        Rc::new(Host {
            id: NodeId(id),
            features: plan.features,
            has_blackouts: plan.limits.blackouts,
            has_group_extensions: plan.has_group_extensions,
            root,
            crashes: Cell::new(0),
            disks: RefCell::new(vec![Arc::new(SimDisk::new(id))]),
            clock: SimClock { rate: plan.rates[id as usize - 1] },
            bucket,
            probe: RefCell::new(None),
            stopping: Notify::new(),
            up: Cell::new(false),
            failed_to_start: Cell::new(false),
            has_lost_power: Cell::default(),
            failed: Cell::new(false),
        })
    }

    /// Returns the host name on the simulated network.
    pub fn name(&self) -> String {
        format!("n{}", self.id)
    }

    /// Returns a handle to the node's internal state, if it is running.
    pub fn probe(&self) -> Option<Probe> {
        self.probe.borrow().clone()
    }

    /// Returns the partitions of which this machine may have lost acknowledged records in a power failure.
    pub fn possibly_lost(&self) -> BTreeSet<PartitionId> {
        self.disks.borrow().iter().flat_map(|disk| disk.possibly_lost()).collect()
    }

    /// Returns the disk in use.
    pub fn disk(&self) -> Arc<SimDisk> {
        let disks = self.disks.borrow();
        Arc::clone(&disks[disks.len() - 1])
    }

    /// Returns the memory address of the disk, which serves as its identity.
    pub fn disk_address(&self) -> usize {
        let disk: Arc<dyn Disk> = self.disk();
        disk::address(&disk)
    }

    /// Returns true if the node has ever been started.
    pub fn has_started(&self) -> bool {
        self.crashes.get() > 0 || self.up.get()
    }

    /// Returns true if the node runs on a disk that no cluster has accepted yet.
    pub fn is_joining(&self) -> bool {
        self.up.get() && !self.dir().join("metadata/cluster.json").exists()
    }

    fn dir(&self) -> PathBuf {
        self.root.join(format!("n{}.{}", self.id, self.crashes.get()))
    }

    fn config(&self) -> Config {
        // The founders are the seeds, and the nodes that are added later use `--join`.
        let founders: Vec<String> = (1..=FOUNDERS).map(|id| format!("n{id}:{PEER_PORT}")).collect();
        let (seeds, join) = if self.id <= NodeId(FOUNDERS) { (founders, Vec::new()) } else { (Vec::new(), founders) };
        let is_cleaned = self.features.has_any([Feature::Compaction, Feature::Retention, Feature::Tiering]);
        // Without compaction, there is so much to copy that a slow repair would dominate the run.
        let is_repair_slow =
            self.features.has(Feature::Compaction) && self.features.has_any([Feature::Repair, Feature::Decommission]);
        let defaults = Config::default();
        Config {
            node_id: self.id,
            data_dir: self.dir(),
            client_host: "0.0.0.0".into(),
            insecure: true,
            client_port: PORT,
            client_advertise_host: Some(self.name()),
            raft_host: "0.0.0.0".into(),
            raft_port: PEER_PORT,
            raft_advertise_host: Some(self.name()),
            seeds,
            join,
            disable_admin: true,
            // Short enough for handovers and moves to happen between faults.
            balance_delay_ms: 400,
            // Nodes 1 and 4 share a rack, so the fourth node takes its replicas from the first.
            rack: Some(rack_of(self.id.0)),
            // Differs between nodes and between starts, so that the lease limit rises and falls.
            lease_timeout_ms: 800 + 200 * ((self.id.0 + self.crashes.get()) % 3),
            // Only the internal topics use this default. Their logs must roll over and be rewritten.
            segment_entries: 12,
            // The interval at which a node looks for partitions to compact, to trim or to offload.
            monitor_check_ms: if is_cleaned { 200 } else { defaults.monitor_check_ms },
            repair_bytes_per_second: if is_repair_slow {
                SLOW_REPAIR_BYTES_PER_SECOND
            } else {
                defaults.repair_bytes_per_second
            },
            remote_storage: self.bucket.as_ref().map(|_| bucket::URL.to_owned()),
            remote_delete_delay_ms: DELETE_DELAY.as_millis() as u64,
            groups: walrus_config::GroupConfig {
                min_session_timeout_ms: SESSION_TIMEOUT_MS,
                consumer_session_timeout_ms: SESSION_TIMEOUT_MS,
                has_extensions: self.has_group_extensions,
                ..Default::default()
            },
            flush_interval_ms: FLUSH_INTERVAL_MS,
            // Small enough that the simulated load is throttled now and then. With lazy disks, that would stop it.
            writeback_backlog_bytes: Some(if self.has_blackouts { 1 << 20 } else { 1024 }),
            // Only below this level can a blackout leave a gap in a transaction. A lost disk can at any level, and the
            // simulation loses too few for that.
            levels: if self.has_blackouts && self.features.has(Feature::Transactions) {
                Levels { max: Level(Level::SYNCED_TRANSACTIONS.0 - 1), ..defaults.levels }
            } else {
                defaults.levels
            },
            ..defaults
        }
    }

    /// Runs the node until it is stopped or fails, then idles until the host is crashed.
    async fn run(self: Rc<Self>) -> turmoil::Result {
        trace::note(self.name(), "the process starts");
        self.disk().begin_incarnation();
        steps::plug_in(self.disk_address(), self.id);
        steps::node(self.id, Step::Start);
        let platform = Platform { clock: Arc::new(self.clock), disk: self.disk() };
        let bucket = self.bucket.as_ref().map(|bucket| bucket.connect(self.id));
        let node = match Node::start_with_bucket(self.config(), platform, bucket).await {
            Err(error) if self.disk().has_fault() => {
                // `Faults` plays the operator, who repairs the disk and restarts the node.
                trace::note(self.name(), format!("the node failed to start: {error}"));
                self.failed_to_start.set(true);
                return std::future::pending().await;
            }
            started => started?,
        };
        self.probe.replace(Some(node.probe()));
        tokio::select! {
            () = self.stopping.notified() => {}
            error = node.failed() => {
                trace::note(self.name(), format!("the node failed and will restart: {error}"));
                self.failed.set(true);
                return std::future::pending().await;
            }
        }
        node.stop().await;
        trace::note(self.name(), "the node has shut down");
        std::future::pending().await
    }

    /// Adds the host to the network and starts its node for the first time.
    pub fn add_to(self: &Rc<Self>, sim: &mut Sim<'_>) {
        self.up.set(true);
        let host = Rc::clone(self);
        sim.host(self.name(), move || Rc::clone(&host).run());
    }

    /// Starts a graceful shutdown. The host counts as up until [`Host::crash`].
    pub fn stop(&self) {
        trace::note(self.name(), "shutdown requested");
        self.stopping.notify_one();
    }

    pub fn has_lost_power(&self) -> bool {
        self.has_lost_power.get()
    }

    /// Crashes the process or the machine immediately.
    pub fn crash(&self, sim: &mut Sim<'_>, loss: Loss) {
        trace::note(
            self.name(),
            match loss {
                Loss::Process => "the process crashes",
                Loss::Power => "the machine crashes",
                Loss::Disk => "the disk is lost",
            },
        );
        let lost = match loss {
            Loss::Process => "process",
            Loss::Power => "power",
            Loss::Disk => "disk",
        };
        steps::node(self.id, Step::Crash { loss: lost });
        self.has_lost_power.set(self.has_lost_power() || loss == Loss::Power);
        self.up.set(false);
        self.failed_to_start.set(false);
        self.failed.set(false);
        if let Some(probe) = self.probe.take() {
            probe.count_uses();
        }
        let old = self.dir();
        self.crashes.set(self.crashes.get() + 1);
        if loss == Loss::Disk {
            self.disks.borrow_mut().push(Arc::new(SimDisk::new(self.id.0)));
            std::fs::create_dir_all(self.dir()).expect("a directory in memory can be made");
        } else {
            // A node that joins may crash before it has created its directory.
            std::fs::create_dir_all(&old).expect("a directory in memory can be made");
            let carried = self.disk().carry_over(&old, &self.dir(), loss == Loss::Power);
            carried.expect("files in memory can be copied");
        }
        durability_check::ignoring(|| sim.crash(self.name()));
        std::fs::remove_dir_all(old).expect("files in memory can be removed");
    }

    fn snapshot_dir(&self) -> PathBuf {
        self.root.join(format!("n{}.snapshot", self.id))
    }

    /// Copies the data directory of the running node at one instant, as a hypervisor does.
    pub fn take_snapshot(&self) {
        copy_dir(&self.dir(), &self.snapshot_dir(), &mut |_, bytes| bytes).expect("files in memory can be copied");
    }

    /// Crashes the process, and puts the snapshot in the place of its data directory.
    pub fn return_to_snapshot(&self, sim: &mut Sim<'_>) {
        self.crash(sim, Loss::Process);
        std::fs::remove_dir_all(self.dir()).expect("files in memory can be removed");
        std::fs::rename(self.snapshot_dir(), self.dir()).expect("the snapshot was taken");
        // The snapshot lacks what was stored after it.
        durability_check::take(self.disk_address());
    }

    /// Restarts the process.
    pub fn restart(&self, sim: &mut Sim<'_>) {
        self.up.set(true);
        sim.bounce(self.name());
    }
}

/// Builds the simulated network, with message latencies between zero and `slowest`.
pub fn network(seed: u64, tick: Duration, slowest: Duration) -> Sim<'static> {
    turmoil::Builder::new()
        .rng_seed(seed)
        .tick_duration(tick)
        .simulation_duration(Duration::from_secs(3600))
        .min_message_latency(Duration::ZERO)
        .max_message_latency(slowest)
        .tcp_capacity(1024)
        .build()
}
