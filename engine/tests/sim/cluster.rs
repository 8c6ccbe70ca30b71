//! Machines with a node each, on turmoil's network.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use turmoil::Sim;
use walrus_common::platform::disk::Disk;
use walrus_common::platform::{Platform, disk};
use walrus_common::sim::steps::Step;
use walrus_common::sim::{steps, trace};
use walrus_engine::config::Config;
use walrus_engine::node::Node;
use walrus_engine::node::probe::Probe;

use crate::client::PORT;
use crate::clock::SimClock;
use crate::disk::SimDisk;

/// Host of all clients.
pub const CLIENTS: &str = "clients";

/// Nodes that begin as one cluster. More may join later.
pub const FOUNDERS: u64 = 3;

/// How often nodes flush what the page-cache tier has written.
pub const FLUSH_INTERVAL_MS: u64 = 700;

/// What a crash takes along.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Nothing that the kernel has: only the process ends.
    Process,
    /// Any pages that were not flushed: the machine loses its power.
    Power,
    /// All data: the next run has another, empty disk.
    Disk,
}

/// One machine.
pub struct Host {
    pub id: u64,
    root: PathBuf,
    /// How often its node's data were carried over to another directory.
    turns: Cell<u64>,
    /// The last one is in use. Those that were lost are kept, since promises are told apart by a disk's address.
    disks: RefCell<Vec<Arc<SimDisk>>>,
    clock: SimClock,
    probe: RefCell<Option<Probe>>,
    stopping: Notify,
    pub up: Cell<bool>,
    /// The process has ended by itself, since its disk had trouble.
    pub gave_up: Cell<bool>,
    /// It cannot go on, and is to be started anew. (Here its tasks would outlive a stop, and keep its ports.)
    pub failed: Cell<bool>,
}

impl Host {
    pub fn new(id: u64, root: PathBuf, rate: f64) -> Rc<Self> {
        Rc::new(Host {
            id,
            root,
            turns: Cell::new(0),
            disks: RefCell::new(vec![Arc::new(SimDisk::new(id))]),
            clock: SimClock { rate },
            probe: RefCell::new(None),
            stopping: Notify::new(),
            up: Cell::new(false),
            gave_up: Cell::new(false),
            failed: Cell::new(false),
        })
    }

    /// Its name in the network.
    pub fn name(&self) -> String {
        format!("n{}", self.id)
    }

    /// A look into the node, once it runs.
    pub fn probe(&self) -> Option<Probe> {
        self.probe.borrow().clone()
    }

    /// Topics of which this machine may have lost acknowledged records, with its power.
    pub fn bereft(&self) -> BTreeSet<u64> {
        self.disks.borrow().iter().flat_map(|disk| disk.bereft()).collect()
    }

    /// The disk in use.
    pub fn disk(&self) -> Arc<SimDisk> {
        let disks = self.disks.borrow();
        Arc::clone(&disks[disks.len() - 1])
    }

    /// What tells its disk from others.
    pub fn disk_address(&self) -> usize {
        let disk: Arc<dyn Disk> = self.disk();
        disk::address(&disk)
    }

    /// Was it ever started?
    pub fn is_known(&self) -> bool {
        self.turns.get() > 0 || self.up.get()
    }

    fn dir(&self) -> PathBuf {
        self.root.join(format!("n{}.{}", self.id, self.turns.get()))
    }

    fn config(&self) -> Config {
        Config {
            node_id: self.id,
            data_dir: self.dir(),
            client_host: "0.0.0.0".into(),
            client_port: PORT,
            client_advertise_host: Some(self.name()),
            raft_host: "0.0.0.0".into(),
            raft_port: 6000,
            raft_advertise_host: Some(self.name()),
            join: self.others(),
            flush_interval_ms: FLUSH_INTERVAL_MS,
            ..Config::default()
        }
    }

    /// Whom it asks to be let in. The first start of the first node founds the cluster.
    fn others(&self) -> Vec<String> {
        let begins = self.id == 1 && self.turns.get() == 0;
        let founders = (1..=FOUNDERS).filter(|id| *id != self.id && !begins);
        founders.map(|id| format!("n{id}:6000")).collect()
    }

    /// The process: runs until it is told to stop, and for ever after does nothing.
    async fn run(self: Rc<Self>) -> turmoil::Result {
        trace::note(self.name(), "the process starts");
        self.disk().begin_run();
        steps::plug_in(self.disk_address(), self.id);
        steps::node(self.id, Step::Start);
        let machine = Platform { clock: Arc::new(self.clock), disk: self.disk() };
        let node = match Node::start_on(self.config(), machine).await {
            Err(error) if self.disk().has_trouble() => {
                // An operator would mend the disk and start it again: see `Faults`.
                trace::note(self.name(), format!("the process ends: {error}"));
                self.gave_up.set(true);
                return std::future::pending().await;
            }
            started => started?,
        };
        self.probe.replace(Some(node.probe()));
        tokio::select! {
            () = self.stopping.notified() => {}
            error = node.failed() => {
                trace::note(self.name(), format!("the node starts anew: {error}"));
                self.failed.set(true);
                return std::future::pending().await;
            }
        }
        node.stop().await;
        trace::note(self.name(), "the node has stopped in order");
        std::future::pending().await
    }

    /// Plugs it into the network and starts its node for the first time.
    pub fn add_to(self: &Rc<Self>, sim: &mut Sim<'_>) {
        self.up.set(true);
        let host = Rc::clone(self);
        sim.host(self.name(), move || Rc::clone(&host).run());
    }

    /// Has the node stop in order. It is up until [`Host::crash`].
    pub fn stop(&self) {
        trace::note(self.name(), "the node is told to stop");
        self.stopping.notify_one();
    }

    /// Ends the process, or the machine, here and now.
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
        self.up.set(false);
        self.gave_up.set(false);
        self.failed.set(false);
        self.probe.replace(None);
        let old = self.dir();
        self.turns.set(self.turns.get() + 1);
        if loss == Loss::Disk {
            self.disks.borrow_mut().push(Arc::new(SimDisk::new(self.id)));
            std::fs::create_dir_all(self.dir()).expect("a directory in memory can be made");
        } else {
            let carried = self.disk().carry_over(&old, &self.dir(), loss == Loss::Power);
            carried.expect("files in memory can be copied");
        }
        sim.crash(self.name());
        std::fs::remove_dir_all(old).expect("files in memory can be removed");
    }

    /// Starts the process again.
    pub fn restart(&self, sim: &mut Sim<'_>) {
        self.up.set(true);
        sim.bounce(self.name());
    }
}

/// The simulation's network: what takes a message at least and at most.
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
