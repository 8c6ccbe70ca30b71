//! Builds rustls configurations from PEM files, and checks at once what a handshake would otherwise reveal later.

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ALL_VERSIONS, ClientConnection, RootCertStore, ServerConfig, ServerConnection, SupportedProtocolVersion};

use super::certificate::{Details, parse_certificates};
use super::session::{Session, explain, node_name};
use crate::SecurityError;
use crate::tls::files::{KeyPairFiles, NodeFiles, Part, PemFile};
use crate::tls::{Expiry, Role};

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(aws_lc_rs::default_provider()));

/// The configurations of one node.
pub(crate) struct NodeConfigs {
    peer_client: Arc<rustls::ClientConfig>,
    peer_server: Arc<ServerConfig>,
    listener: Arc<ServerConfig>,
    certificate_listener: Option<Arc<ServerConfig>>,
    expiries: Vec<Expiry>,
}

impl NodeConfigs {
    /// Only the `changed` parts must be valid now. The others are in use already, and one that has expired since must
    /// not prevent the renewal of another.
    pub(crate) fn new(files: &NodeFiles, changed: &[Part]) -> Result<Self, SecurityError> {
        let roots = roots(&files.ca)?;
        let node = certified_key(&files.node)?;
        let peers = client_verifier(Arc::clone(&roots));
        if changed.contains(&Part::Node) {
            check_node_certificate(files, &node.cert, Arc::clone(&roots), &*peers)?;
        }
        if let Some(pair) = files.listener.as_ref().filter(|_| changed.contains(&Part::Listener)) {
            check_validity(&pair.certificate)?;
        }
        let listener = files.listener.as_ref().map_or_else(|| Ok(Arc::clone(&node)), certified_key)?;
        let clients = files.client_ca.as_ref().map(self::roots).transpose()?.map(client_verifier);

        let cas = details(&files.ca)?;
        let mut expiries = vec![ca_expiry("ca", &files.ca)?, chain_expiry("node", &files.node, &cas)?];
        expiries.extend(files.listener.as_ref().map(|pair| chain_expiry("listener", pair, &cas)).transpose()?);
        expiries.extend(files.client_ca.as_ref().map(|file| ca_expiry("client_ca", file)).transpose()?);
        Ok(NodeConfigs {
            peer_client: client_config(&[&TLS13], roots, Some(Arc::clone(&node))),
            peer_server: server_config(&[&TLS13], peers, &node),
            listener: server_config(ALL_VERSIONS, WebPkiClientVerifier::no_client_auth(), &listener),
            certificate_listener: clients.map(|clients| server_config(ALL_VERSIONS, clients, &listener)),
            expiries,
        })
    }

    pub(crate) fn expiries(&self) -> &[Expiry] {
        &self.expiries
    }

    pub(crate) fn session(&self, role: Role) -> io::Result<Session> {
        let server = |config: &Arc<ServerConfig>| ServerConnection::new(Arc::clone(config)).map(Into::into);
        let no_ca = || io::Error::other("no CA for client certificates is configured; start the node with --client-ca");
        let connection = match role {
            Role::PeerClient => ClientConnection::new(Arc::clone(&self.peer_client), node_name()).map(Into::into),
            Role::PeerServer => server(&self.peer_server),
            Role::Listener => server(&self.listener),
            Role::CertificateListener => server(self.certificate_listener.as_ref().ok_or_else(no_ca)?),
        };
        connection.map(Session::new).map_err(io::Error::other)
    }
}

/// The configuration of a client of the cluster.
#[derive(Clone)]
pub(crate) struct ClientConfig(Arc<rustls::ClientConfig>);

impl ClientConfig {
    pub(crate) fn new(ca: &PemFile, own: Option<&KeyPairFiles>) -> Result<Self, SecurityError> {
        Ok(ClientConfig(client_config(ALL_VERSIONS, roots(ca)?, own.map(certified_key).transpose()?)))
    }

    pub(crate) fn session(&self, host: &str) -> io::Result<Session> {
        let invalid = |_| io::Error::new(io::ErrorKind::InvalidInput, format!("{host:?} is not a valid host name"));
        let name = ServerName::try_from(host.to_owned()).map_err(invalid)?;
        Ok(Session::new(ClientConnection::new(Arc::clone(&self.0), name).map_err(io::Error::other)?.into()))
    }
}

fn client_config(
    versions: &[&'static SupportedProtocolVersion],
    roots: Arc<RootCertStore>,
    key: Option<Arc<CertifiedKey>>,
) -> Arc<rustls::ClientConfig> {
    let builder = rustls::ClientConfig::builder_with_provider(Arc::clone(&PROVIDER)).with_protocol_versions(versions);
    let builder = builder.expect("the provider supports these versions").with_root_certificates(roots);
    let mut config = match key {
        Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

fn server_config(
    versions: &[&'static SupportedProtocolVersion],
    clients: Arc<dyn ClientCertVerifier>,
    key: &Arc<CertifiedKey>,
) -> Arc<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER)).with_protocol_versions(versions);
    let builder = builder.expect("the provider supports these versions").with_client_cert_verifier(clients);
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(key))));
    // A resumed session would skip the check of the certificate, and connections are too long-lived to gain from it.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

fn client_verifier(roots: Arc<RootCertStore>) -> Arc<dyn ClientCertVerifier> {
    WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&PROVIDER)).build().expect("there is a root")
}

/// Checks that other nodes will accept this node's certificate, whichever side connects.
fn check_node_certificate(
    files: &NodeFiles,
    chain: &[CertificateDer<'_>],
    roots: Arc<RootCertStore>,
    as_client: &dyn ClientCertVerifier,
) -> Result<(), SecurityError> {
    let as_server = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&PROVIDER)).build();
    let leaf = &chain[0];
    let rest = &chain[1..];
    let now = UnixTime::now();
    let verified = as_server.expect("there is a root").verify_server_cert(leaf, rest, &node_name(), &[], now);
    verified.and_then(|_| as_client.verify_client_cert(leaf, rest, now)).map(drop).map_err(|error| {
        let node = files.node.certificate.path.display();
        let ca = files.ca.path.display();
        SecurityError(format!("failed to verify {node} against {ca}: {}", explain(&error)))
    })
}

fn certificates(file: &PemFile) -> Result<Vec<CertificateDer<'static>>, SecurityError> {
    parse_certificates(&file.path, file.contents.expose())
}

fn roots(file: &PemFile) -> Result<Arc<RootCertStore>, SecurityError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(file)? {
        roots.add(certificate).map_err(|error| file.error(&format!("is not a usable CA certificate: {error}")))?;
    }
    Ok(Arc::new(roots))
}

fn certified_key(KeyPairFiles { certificate, key }: &KeyPairFiles) -> Result<Arc<CertifiedKey>, SecurityError> {
    // The parser's error is dropped, because it may quote the file.
    let der = PrivateKeyDer::from_pem_slice(key.contents.expose())
        .map_err(|_| key.error("holds no private key; it must be in PEM format and have no passphrase"))?;
    CertifiedKey::from_der(certificates(certificate)?, der, &PROVIDER).map(Arc::new).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => key.error(&format!(
            "is not the key of the first certificate in {}; install both files of the same pair",
            certificate.path.display()
        )),
        rustls::Error::InvalidCertificate(_) => certificate.error(&format!("is unusable: {}", explain(&error))),
        _ => key.error("holds an unsupported key; use ECDSA, Ed25519, or RSA with at least 2048 bits"),
    })
}

fn details(file: &PemFile) -> Result<Vec<Details>, SecurityError> {
    let all: Option<_> = certificates(file)?.iter().map(|der| Details::parse(der)).collect();
    all.ok_or_else(|| file.error("holds a malformed certificate; issue it again"))
}

/// Fails unless the first certificate of a file is valid now.
fn check_validity(file: &PemFile) -> Result<(), SecurityError> {
    let leaf = details(file)?.swap_remove(0);
    let now = SystemTime::now();
    if now < leaf.not_before {
        return Err(file.error("is not valid yet; check this machine's clock"));
    }
    if now > leaf.not_after {
        return Err(file.error("has expired; renew it, or check this machine's clock"));
    }
    Ok(())
}

/// Returns when a certificate or one of its issuers expires.
fn chain_expiry(name: &'static str, pair: &KeyPairFiles, roots: &[Details]) -> Result<Expiry, SecurityError> {
    let chain = details(&pair.certificate)?;
    let (leaf, intermediates) = chain.split_first().expect("there is a certificate");
    Ok(Expiry { name, not_after: leaf.chain_not_after(&intermediates.iter().collect::<Vec<_>>(), roots) })
}

/// Returns when the last CA of a file expires. An earlier one is usually being replaced.
fn ca_expiry(name: &'static str, file: &PemFile) -> Result<Expiry, SecurityError> {
    let not_after = details(file)?.iter().map(|ca| ca.not_after).max().expect("there is a certificate");
    Ok(Expiry { name, not_after })
}
