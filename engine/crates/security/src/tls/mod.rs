//! TLS for nodes ([`Tls`], [`Stream`]) and for synchronous clients ([`ClientTls`], [`ClientStream`]).
//!
//! A TLS failure is an [`io::Error`] of the kind `InvalidData`, whose text gives the cause and the remedy. In TLS 1.3 a
//! client finishes its handshake first, so it learns only from its first read that its certificate was rejected.
//! Handshakes have no timeout of their own.

mod client;
mod client_principal;
pub(crate) mod files;
mod split;
mod stream;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;
use std::{fmt, io};

use parking_lot::Mutex;
use walrus_common::platform::net::TcpStream;

pub use self::client::{ClientStream, ClientTls};
pub use self::client_principal::ClientPrincipal;
use self::files::{NodeFiles, Part};
pub use self::split::{ReadHalf, WriteHalf};
pub use self::stream::{DetachedStream, Stream};
use crate::crypto::{self, NodeConfigs, Session};
use crate::{Principal, SecurityError};

/// The DNS name that marks a certificate as a node's. Nodes check it instead of addresses, which may change.
pub const NODE_NAME: &str = "walrus-node";
/// The file of a security directory that holds the cluster's CA, or two while it is being replaced.
pub const CA_FILE: &str = "ca.pem";
/// The file of a security directory that holds the node's certificate, followed by any intermediate ones.
pub const NODE_CERTIFICATE_FILE: &str = "node.pem";
/// The file of a security directory that holds the node's private key.
pub const NODE_KEY_FILE: &str = "node.key";
/// The file of a security directory that holds the superuser's password.
pub const ADMIN_PASSWORD_FILE: &str = "admin.password";
/// The first byte that a TLS client sends. Neither HTTP nor the peer protocol begins with it.
pub const HANDSHAKE_BYTE: u8 = 22;

/// The cause of a failed handshake in which the other side sent something other than TLS.
#[derive(Debug, thiserror::Error)]
#[error("the other side does not use TLS; enable TLS on both sides or on neither")]
pub struct NotTls;

/// The PEM files of a certificate chain and its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPairPaths {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// Where a node's certificates are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsPaths {
    /// The security directory.
    pub dir: PathBuf,
    /// What listeners present instead of the node's certificate.
    pub listener: Option<KeyPairPaths>,
    /// The CAs that may issue client certificates.
    pub client_ca: Option<PathBuf>,
}

/// When a certificate expires. For `node` and `listener`, that may be decided by an issuer in its chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expiry {
    /// `ca`, `node`, `listener` or `client_ca`.
    pub name: &'static str,
    pub not_after: SystemTime,
}

/// The part that a node plays in a handshake.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    PeerClient,
    PeerServer,
    Listener,
    CertificateListener,
}

/// A node's certificates and keys. Clones share them, and see every reload.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    paths: TlsPaths,
    configs: Mutex<Arc<NodeConfigs>>,
    /// Separate from `configs`, so that no handshake waits for the disk.
    loaded: Mutex<NodeFiles>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.0.paths).finish()
    }
}

impl Tls {
    /// Reads the files. Fails if a key is readable by all users or does not match its certificate, if a certificate is
    /// not valid now, or if other nodes would reject this node's.
    pub fn load(paths: TlsPaths) -> Result<Self, SecurityError> {
        crypto::check_available()?;
        let files = NodeFiles::read(&paths)?;
        let configs = Mutex::new(Arc::new(NodeConfigs::new(&files, &Part::ALL)?));
        Ok(Tls(Arc::new(Shared { paths, configs, loaded: Mutex::new(files) })))
    }

    /// Reads the files again, which blocks. Returns true if they have changed and new handshakes now use them.
    ///
    /// The security directory, the listeners' pair and the clients' CA are loaded independently, and one that fails
    /// keeps its old certificates. If another part has changed, the error is left to the next call.
    pub fn reload(&self) -> Result<bool, SecurityError> {
        let mut loaded = self.0.loaded.lock();
        let results = Part::ALL.map(|part| self.reload_part(part, &mut loaded));
        if results.contains(&Ok(true)) {
            return Ok(true);
        }
        let problems: Vec<String> = results.into_iter().filter_map(Result::err).map(|error| error.0).collect();
        if problems.is_empty() { Ok(false) } else { Err(SecurityError(problems.join(". "))) }
    }

    fn reload_part(&self, part: Part, in_use: &mut NodeFiles) -> Result<bool, SecurityError> {
        let files = in_use.clone().with_current(part, &self.0.paths)?;
        if files == *in_use {
            return Ok(false);
        }
        let configs = Arc::new(NodeConfigs::new(&files, &[part])?);
        *self.0.configs.lock() = configs;
        *in_use = files;
        Ok(true)
    }

    /// Returns when the certificates in use expire.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.0.configs.lock().expiries().to_vec()
    }

    /// Secures a connection to another node.
    pub async fn connect_peer(&self, socket: TcpStream) -> io::Result<Stream> {
        let session = self.handshake(Role::PeerClient, &socket).await?;
        Ok(Stream::secure(socket, session))
    }

    /// Secures a connection from another node.
    pub async fn accept_peer(&self, socket: TcpStream) -> io::Result<Stream> {
        let session = self.handshake(Role::PeerServer, &socket).await?;
        session.lock().check_peer_is_node()?;
        Ok(Stream::secure(socket, session))
    }

    /// Secures a connection from a client, without asking for a certificate.
    pub async fn accept_client(&self, socket: TcpStream) -> io::Result<Stream> {
        let session = self.handshake(Role::Listener, &socket).await?;
        Ok(Stream::secure(socket, session))
    }

    /// Secures a connection from a client that must present a certificate from [`TlsPaths::client_ca`]. The principal's
    /// name is `part` of the certificate. Fails if that is missing, ambiguous or reserved.
    pub async fn accept_certified_client(
        &self,
        socket: TcpStream,
        part: ClientPrincipal,
    ) -> io::Result<(Stream, Principal)> {
        let session = self.handshake(Role::CertificateListener, &socket).await?;
        let principal = Principal::new(&session.lock().peer_name(part)?, None);
        let principal = principal.expiring_at(session.lock().peer_expires_at_ms());
        Ok((Stream::secure(socket, session), principal))
    }

    async fn handshake(&self, role: Role, socket: &TcpStream) -> io::Result<Box<Mutex<Session>>> {
        let configs = Arc::clone(&self.0.configs.lock());
        // Boxed at once, because a session would add more than a kilobyte to the future of every connection.
        let session = Box::new(Mutex::new(configs.session(role)?));
        // Nagle's algorithm would delay the first message after the handshake.
        socket.set_nodelay(true)?;
        stream::handshake(socket, &session).await?;
        Ok(session)
    }
}
