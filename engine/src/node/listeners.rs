//! Binds the client ports and the admin port, and determines the addresses that the node advertises to clients.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;

use walrus_common::address::host_port;
use walrus_common::collections::CollectOrdered;
use walrus_common::platform::local_users::LocalUsers;
use walrus_common::platform::net::{self, TcpListener};
use walrus_config::{Config, ListenerConfig};
use walrus_server::Listener;

use super::NodeError;
use crate::admin;

/// Binds every listener of the configuration. There is at least one, and all serve the same users.
pub(super) async fn bind(config: &Config) -> Result<Vec<Listener>, NodeError> {
    let flags = if config.listeners.is_empty() { "--client-host or --client-port" } else { "--listener" };
    let mut listeners: Vec<Listener> = Vec::new();
    for listener in config.client_listeners() {
        let address = host_port(&listener.host, listener.port);
        let listen_error = |error| NodeError::Listen { flags, address: address.clone(), error };
        let socket = net::bind(&address).await.map_err(listen_error)?;
        let bound = socket.local_addr().map_err(listen_error)?;
        let advertised = listener.advertised(bound, config.peer_host());
        let users = match listeners.first() {
            Some(first) => first.users.clone(),
            None if config.serves_only_own_users() => LocalUsers::own(bound).map_err(NodeError::UnknownUsers)?,
            None => LocalUsers::default(),
        };
        let ListenerConfig { name, plaintext, auth, .. } = listener;
        listeners.push(Listener { name: name.into(), socket, bound, advertised, plaintext, auth, users });
    }
    if let Some(port) = config.bootstrap_port {
        listeners.extend(bind_alias(&listeners[0], port).await);
    }

    if let Some(bytes) = config.budgets.socket_buffer_bytes {
        for listener in &listeners {
            let listen_error = |error| NodeError::Listen { flags, address: listener.bound.to_string(), error };
            net::limit_buffers(&listener.socket, bytes).map_err(listen_error)?;
        }
    }
    Ok(listeners)
}

/// Opens another `port` for `listener`, if it is free. The port shares the listener's name, so its clients receive that
/// listener's usual addresses. If it had its own name, nodes that join later would have no listener of that name, and
/// would appear offline to these clients.
async fn bind_alias(listener: &Listener, port: u16) -> Option<Listener> {
    let bound = SocketAddr::new(listener.bound.ip(), port);
    match net::bind(&bound.to_string()).await {
        Ok(socket) => {
            tracing::info!(%bound, "also listening on Kafka's default port");
            Some(Listener {
                name: Arc::clone(&listener.name),
                socket,
                bound,
                advertised: listener.advertised.clone(),
                users: listener.users.clone(),
                ..*listener
            })
        }
        Err(error) => {
            tracing::info!(port, %error, "not listening on Kafka's default port");
            None
        }
    }
}

/// Binds the admin port, unless it is disabled. A default port that is in use is replaced by a free one.
pub(super) async fn bind_admin(config: &Config) -> Result<Option<(TcpListener, SocketAddr)>, NodeError> {
    if config.disable_admin {
        return Ok(None);
    }
    let port = config.admin_port.unwrap_or_else(|| config.default_admin_port());
    let address = host_port(&config.admin_host, port);
    let mut listening = admin::listen(&address).await;
    if config.admin_port.is_none() && listening.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
        tracing::warn!(port, "the default admin port is in use, so a free port replaces it; set --admin-port");
        listening = admin::listen(&host_port(&config.admin_host, 0)).await;
    }
    listening.map(Some).map_err(|error| NodeError::Listen { flags: "--admin-host or --admin-port", address, error })
}

/// Returns the advertised address of each `--listener`, by name.
pub(super) fn named_addresses(config: &Config, listeners: &[Listener]) -> BTreeMap<String, String> {
    let named = config.listeners.iter().zip(listeners);
    named.map(|(configured, listener)| (configured.name.clone(), listener.advertised.clone())).collect_ordered()
}

/// Logs the named listeners. Warns if a node that peers reach over the network advertises only loopback addresses.
pub(super) fn log(config: &Config, listeners: &[Listener], peer_address: &str) {
    for Listener { name, bound, advertised, .. } in listeners.iter().take(config.listeners.len()) {
        tracing::info!(%name, %bound, %advertised, "listening for clients");
    }
    let is_local = |address: &str| {
        address.starts_with("localhost:") || address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback())
    };
    if listeners.iter().all(|listener| is_local(&listener.advertised)) && !is_local(peer_address) {
        tracing::warn!(
            advertised = listeners[0].advertised,
            "the advertised client address is loopback, so Kafka clients on other machines cannot connect; \
             set --client-host or --listener to 0.0.0.0 or to an address of this machine"
        );
    }
}
