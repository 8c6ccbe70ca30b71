//! What every part of a node needs: its settings, the cluster's metadata, and the means to reach other nodes.

use std::time::Duration;

use walrus_metadata::Metadata;
use walrus_metadata::lease::Lease;
use walrus_peer::Peers;
use walrus_peer::service::Services;

use crate::config::Config;
use crate::connection_number::ConnectionCounter;
use crate::owners::Owners;
use crate::shutdown::Shutdown;

/// The node-wide values and handles. None is replaced while the node runs, and each guards its own state.
pub struct Context {
    pub config: Config,
    /// The Raft-replicated metadata: partitions, their segments and cursors.
    pub metadata: Metadata,
    pub owners: Owners,
    /// This node may acknowledge writes only while the lease is valid.
    pub lease: Lease,
    /// Connections to other nodes.
    pub peers: Peers,
    /// Requests to other nodes.
    pub services: Services,
    /// Numbers the connections of clients.
    pub connections: ConnectionCounter,
    pub shutdown: Shutdown,
}

impl Context {
    pub fn new(config: Config, metadata: Metadata) -> Self {
        Context {
            config,
            owners: Owners::new(metadata.clone()),
            lease: metadata.lease(),
            peers: metadata.peers(),
            services: Services::new(metadata.peers()),
            metadata,
            connections: ConnectionCounter::default(),
            shutdown: Shutdown::default(),
        }
    }

    /// Returns the timeout for a request to another node, multiplied by the current [backoff](walrus_peer::backoff)
    /// factor, which grows while the cluster is overloaded.
    pub fn scaled(&self, timeout: Duration) -> Duration {
        self.peers.backoff().scale(timeout)
    }
}
