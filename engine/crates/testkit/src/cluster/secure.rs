//! Runs a test cluster in secure mode: the ones that ask for it, or all if `WALRUS_TEST_SECURE=1` is set.
//!
//! Each node then has two listeners. Clients from [`client_config`] use TLS and log in as `admin`. The listener at
//! [`Node::client_address`] is for hand-written clients. It is plaintext, and ACLs allow `User:ANONYMOUS` everything.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::{ApiVersionsRequest, CreateAclsRequest, SaslAuthenticateRequest, SaslHandshakeRequest};
use kafka_protocol::protocol::{Request, StrBytes};
use parking_lot::Mutex;
use walrus_client::{ClientConfig, Login};
use walrus_security::Password;
use walrus_security::tls::{
    CA_FILE, ClientStream, ClientTls, KeyPairPaths, NODE_CERTIFICATE_FILE, NODE_KEY_FILE, NODE_NAME,
};

use super::{Cluster, Node};
use crate::frames::{API_VERSIONS_VERSION, call};
use crate::secure::{ADMIN_PASSWORD, SecurityFiles};
use crate::text::frame;
use crate::{WAIT_TIMEOUT, eventually};

/// The port of the listener with TLS and logins.
const SECURE_PORT: u16 = 9093;
/// Kafka's codes for topics, groups, the cluster and transactional ids, each with the name that matches all of them.
const ALL_RESOURCES: [(i8, &str); 4] = [(2, "*"), (3, "*"), (4, "kafka-cluster"), (5, "*")];

/// The CA of each host whose node is in secure mode. Clients know only addresses, and outlive borrows of the cluster.
static SECURE_HOSTS: Mutex<BTreeMap<String, ClientTls>> = Mutex::new(BTreeMap::new());

/// Returns true if all clusters run in secure mode, except those that opt out.
pub(super) fn is_default() -> bool {
    std::env::var_os("WALRUS_TEST_SECURE").is_some_and(|value| value == "1")
}

/// Returns the configuration of a client of the nodes whose client addresses are listed, separated by commas.
pub fn client_config(addresses: &str) -> ClientConfig {
    let hosts = addresses.split(',').map(|address| address.rsplit_once(':').expect("host:port").0);
    let Some(tls) = hosts.clone().find_map(tls_of) else { return ClientConfig::new(addresses) };
    let addresses: Vec<String> = hosts.map(|host| format!("{host}:{SECURE_PORT}")).collect();
    let login = Login { user: "admin".into(), password: Password::new(ADMIN_PASSWORD) };
    ClientConfig { tls: Some(tls), login: Some(login), ..ClientConfig::new(addresses.join(",")) }
}

fn tls_of(host: &str) -> Option<ClientTls> {
    SECURE_HOSTS.lock().get(host).cloned()
}

fn connect(address: &str, timeout: Duration, tls: Option<ClientTls>, name: &str) -> io::Result<ClientStream> {
    let socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(timeout))?;
    match tls {
        Some(tls) => tls.connect(name, socket),
        None => Ok(socket.into()),
    }
}

/// Returns an ACL that allows `user` every operation on the resource with this literal name, from any host.
pub fn allow_all(user: &str, resource_type: i8, name: &str) -> AclCreation {
    let (literal, all, allow) = (3, 2, 3);
    AclCreation::default()
        .with_resource_type(resource_type)
        .with_resource_name(StrBytes::from_string(name.to_owned()))
        .with_resource_pattern_type(literal)
        .with_principal(StrBytes::from_string(format!("User:{user}")))
        .with_host(StrBytes::from_static_str("*"))
        .with_operation(all)
        .with_permission_type(allow)
}

impl Node {
    /// Makes the next start use secure mode with a certificate from `files`, or open mode.
    pub fn set_security(&mut self, files: Option<&SecurityFiles>) {
        self.security_dir = files.map(|files| files.node_dir(self.id, &self.host));
        match files {
            Some(files) => SECURE_HOSTS.lock().insert(self.host.clone(), files.client_tls()),
            None => SECURE_HOSTS.lock().remove(&self.host),
        };
    }

    /// Returns the flags for the mode and the client ports.
    pub(super) fn client_flags(&self) -> Vec<String> {
        let address = self.client_address();
        let flags: &[&str] = match &self.security_dir {
            Some(dir) => &[
                &format!("--security-dir={}", dir.display()),
                &format!("--listener=default={address},plaintext,auth=none"),
                &format!("--listener=secure={}:{SECURE_PORT}", self.host),
            ],
            None => &["--client-host", &self.host, "--client-port", address.rsplit_once(':').expect("a port").1],
        };
        // Only the addresses in a namespace are beyond loopback.
        let insecure = (!self.link_prefix.is_empty() && self.security_dir.is_none()).then_some(&"--insecure");
        flags.iter().chain(insecure).map(|flag| (*flag).to_owned()).collect()
    }

    /// Connects to the admin port, with TLS in secure mode.
    pub(super) fn connect_admin(&self, timeout: Duration) -> io::Result<ClientStream> {
        connect(&self.admin_address(), timeout, tls_of(&self.host), &self.host)
    }

    /// Connects to the peer port, in secure mode with this node's own certificate.
    ///
    /// # Errors
    /// Fails if the node does not accept the connection, or the TLS handshake fails.
    pub fn connect_peer(&self) -> io::Result<ClientStream> {
        let tls = self.security_dir.as_ref().map(|dir| {
            let own = KeyPairPaths { certificate: dir.join(NODE_CERTIFICATE_FILE), key: dir.join(NODE_KEY_FILE) };
            ClientTls::load(&dir.join(CA_FILE), Some(&own)).expect("the node's files are valid")
        });
        connect(&self.peer_address(), WAIT_TIMEOUT, tls, NODE_NAME)
    }

    /// Logs in as `admin` over TLS and sends one Kafka request.
    ///
    /// # Errors
    /// Fails if the connection or the TLS handshake fails, or a response does not arrive. A rejected login panics.
    pub fn call_as_admin<R: Request>(&self, request: &R, version: i16) -> io::Result<R::Response> {
        call(&mut self.connect_as_admin()?, request, version)
    }

    /// Like [`Node::call_as_admin`], but returns the connection for any number of requests.
    ///
    /// # Errors
    /// The same.
    pub fn connect_as_admin(&self) -> io::Result<ClientStream> {
        self.connect_as_admin_reporting(&ApiVersionsRequest::default())
    }

    /// Like [`Node::connect_as_admin`], for a client that reports this software before its login.
    ///
    /// # Errors
    /// The same.
    pub fn connect_as_admin_reporting(&self, software: &ApiVersionsRequest) -> io::Result<ClientStream> {
        let address = format!("{}:{SECURE_PORT}", self.host);
        let mut stream = connect(&address, WAIT_TIMEOUT, tls_of(&self.host), &self.host)?;
        call(&mut stream, software, API_VERSIONS_VERSION)?;
        call(&mut stream, &SaslHandshakeRequest::default().with_mechanism(StrBytes::from_static_str("PLAIN")), 1)?;
        let login = SaslAuthenticateRequest::default().with_auth_bytes(format!("\0admin\0{ADMIN_PASSWORD}").into());
        assert_eq!(call(&mut stream, &login, 1)?.error_code, 0, "admin cannot log in");
        Ok(stream)
    }

    /// Creates ACLs through this node, retrying on errors.
    pub fn create_acls(&self, acls: Vec<AclCreation>) {
        let request = CreateAclsRequest::default().with_creations(acls);
        eventually("the ACLs are created", || {
            self.call_as_admin(&request, 1).is_ok_and(|done| done.results.iter().all(|result| result.error_code == 0))
        });
    }

    /// Returns true if an anonymous client may read the metrics.
    fn serves_anonymous(&self) -> io::Result<bool> {
        let mut stream = connect(&self.client_address(), WAIT_TIMEOUT, None, "")?;
        stream.write_all(&frame(b"METRICS"))?;
        let mut reply = [0; 5];
        stream.read_exact(&mut reply).map(|()| reply[4] == b'{')
    }
}

impl Cluster {
    /// Like [`Cluster::start_with`], but always in secure mode.
    pub fn start_secure(count: u64, flags: &[&str]) -> Self {
        Self::start_in_mode(count, flags, true)
    }

    /// Like [`Cluster::start_with`], but always in open mode.
    pub fn start_open(count: u64, flags: &[&str]) -> Self {
        Self::start_in_mode(count, flags, false)
    }

    fn start_in_mode(count: u64, flags: &[&str], is_secure: bool) -> Self {
        let mut cluster = Self::prepare_here(count, flags);
        cluster.set_secure(is_secure);
        cluster.start_all_fresh();
        cluster
    }

    /// Chooses the mode in which all nodes start from now on. Secure mode gets a new CA.
    pub fn set_secure(&mut self, is_secure: bool) {
        self.security = is_secure.then(SecurityFiles::generate);
        self.lacks_anonymous_acls = is_secure;
        self.nodes.iter_mut().for_each(|node| node.set_security(self.security.as_ref()));
    }

    /// Returns the cluster's CA. Panics in open mode.
    pub fn security(&self) -> &SecurityFiles {
        self.security.as_ref().expect("the cluster is in secure mode")
    }

    /// Gives `User:ANONYMOUS` all permissions, once, and waits until the running nodes apply them.
    pub(super) fn allow_anonymous(&mut self) {
        if !std::mem::take(&mut self.lacks_anonymous_acls) {
            return;
        }
        let running = self.running();
        self.node(running[0]).create_acls(ALL_RESOURCES.map(|(kind, name)| allow_all("ANONYMOUS", kind, name)).into());
        for id in running {
            eventually("anonymous clients are served", || self.node(id).serves_anonymous().unwrap_or(false));
        }
    }
}
