//! An in-process test broker.

use std::net::SocketAddr;
use std::panic;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tempfile::TempDir;
use walrus_common::platform::Platform;
use walrus_common::platform::disk::Disk;
use walrus_config::{Budgets, Config};
use walrus_engine::node::{Node, NodeError};
use walrus_store::StoreError;
use walrus_testkit::eventually;
use walrus_testkit::text::RawClient;
use walrus_testkit::timing::{ELECTION_MS, LEASE_MS, NEVER_MS};

/// Returns a test configuration with free ports, a small write buffer and the [timeouts of tests](walrus_testkit::timing).
pub fn config(dir: &Path) -> Config {
    Config {
        data_dir: dir.to_owned(),
        client_port: 0,
        raft_port: 0,
        budgets: Budgets { write_buffer_bytes: 24 << 20, ..Budgets::default() },
        monitor_check_ms: 50,
        lease_timeout_ms: LEASE_MS,
        election_timeout_ms: ELECTION_MS,
        balance_delay_ms: NEVER_MS.into(),
        max_fetch_wait_ms: NEVER_MS.into(),
        ..Config::default()
    }
}

/// Gives a node the timeouts of production, for a test in which one must count as failed.
pub fn allow_failover(config: &mut Config) {
    let production = Config::default();
    config.lease_timeout_ms = production.lease_timeout_ms;
    config.election_timeout_ms = production.election_timeout_ms;
}

/// A broker that runs in this process, with a temporary data directory.
pub struct TestBroker {
    pub dir: TempDir,
    pub config: Config,
    runtime: tokio::runtime::Runtime,
    node: Option<Node>,
    address: SocketAddr,
}

impl TestBroker {
    pub fn start() -> Self {
        Self::start_with(|_| {})
    }

    pub fn start_with(change: impl FnOnce(&mut Config)) -> Self {
        Self::start_as(change, Platform::default())
    }

    /// Starts a broker that does its I/O through `disk`.
    pub fn start_on(disk: Arc<dyn Disk>) -> Self {
        Self::start_as(|_| {}, Platform { disk, ..Platform::default() })
    }

    /// Starts a broker with a modified configuration on a custom platform.
    pub fn start_as(change: impl FnOnce(&mut Config), platform: Platform) -> Self {
        let dir = tempfile::tempdir().expect("temp dir");
        let mut config = config(dir.path());
        change(&mut config);
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("runtime");
        let node = runtime.block_on(Node::start_on(config.clone(), platform)).expect("the broker starts");
        let address = node.client_address();
        TestBroker { dir, config, runtime, node: Some(node), address }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the bound address of the listener at `index` of the configuration.
    pub fn listener_address(&self, index: usize) -> SocketAddr {
        self.node.as_ref().expect("the broker runs").client_addresses()[index]
    }

    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.node.as_ref().and_then(Node::admin_address)
    }

    pub fn client(&self) -> RawClient {
        RawClient::connect(self.address)
    }

    pub fn peer_address(&self) -> String {
        self.node.as_ref().map_or_default(|node| node.peer_address().to_owned())
    }

    pub fn stop(&mut self) {
        if let Some(node) = self.node.take() {
            self.runtime.block_on(node.stop());
        }
    }

    /// Restarts the broker on the same directory. Retries while a task of the old node still holds the directory lock.
    pub fn restart(&mut self) {
        self.stop();
        let mut started = None;
        eventually("the directory is free", || {
            started = match self.runtime.block_on(Node::start(self.config.clone())) {
                Err(NodeError::Store(StoreError::InUse { .. })) => None,
                started => Some(started.expect("the broker starts again")),
            };
            started.is_some()
        });
        let node = started.expect("it has started");
        self.address = node.client_address();
        self.node = Some(node);
    }
}

impl Drop for TestBroker {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Installs a hook that counts panics in `src/` outside the test kit, which excludes the assertions of other tests.
pub fn count_panics() -> &'static AtomicUsize {
    static PANICS: AtomicUsize = AtomicUsize::new(0);
    let before = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if info
            .location()
            .is_some_and(|location| location.file().contains("src/") && !location.file().contains("testkit/"))
        {
            PANICS.fetch_add(1, Ordering::Relaxed);
        }
        before(info);
    }));
    &PANICS
}
