use std::fs;
use std::io::{IoSlice, Read, Write};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use walrus_common::platform::net;

use super::*;
use crate::Password;
use crate::crypto::Details;
use crate::generate::{Authority, Issued, valid_for};
use crate::sasl::Logins;

/// One node's files, and the CA that issued them.
struct Site {
    dir: TempDir,
    ca: Authority,
}

impl Site {
    fn new() -> Self {
        let site = Site { dir: tempfile::tempdir().unwrap(), ca: Authority::new(valid_for(10)).unwrap() };
        site.install(&site.ca.issue_node("n", &["localhost", "127.0.0.1"], valid_for(1)).unwrap());
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn install(&self, node: &Issued) {
        self.ca.write_security_dir(self.dir.path(), node, &Password::random().unwrap()).unwrap();
    }

    fn load(&self) -> Result<Tls, SecurityError> {
        Tls::load(TlsPaths { dir: self.dir.path().into(), listener: None, client_ca: Some(self.path(CA_FILE)) })
    }

    fn write(&self, name: &str, issued: &Issued) -> KeyPairPaths {
        let paths = KeyPairPaths { certificate: self.path(name), key: self.path(&format!("{name}.key")) };
        issued.write(&paths).unwrap();
        paths
    }

    fn client(&self, own: Option<Issued>) -> ClientTls {
        ClientTls::load(&self.path(CA_FILE), own.map(|own| self.write("client", &own)).as_ref()).unwrap()
    }
}

fn expired() -> Range<SystemTime> {
    let start = valid_for(1).start;
    start..start + Duration::from_secs(60)
}

async fn sockets() -> (TcpStream, TcpStream) {
    let listener = net::bind("127.0.0.1:0").await.unwrap();
    let connected = net::connect(&listener.local_addr().unwrap().to_string(), Duration::MAX).await.unwrap();
    (connected, listener.accept().await.unwrap().0)
}

async fn peers() -> (Stream, Stream) {
    let (tls, (near, far)) = (Site::new().load().unwrap(), sockets().await);
    tokio::try_join!(tls.connect_peer(near), tls.accept_peer(far)).unwrap()
}

/// Connects a blocking client that sends `ping` and reads to the end. Returns the server's socket and the client.
async fn dial(client: ClientTls, host: &'static str) -> (TcpStream, tokio::task::JoinHandle<io::Result<String>>) {
    let (near, far) = sockets().await;
    let near = near.into_std().unwrap();
    near.set_nonblocking(false).unwrap();
    let client = tokio::task::spawn_blocking(move || {
        assert!(!ClientStream::from(near.try_clone()?).is_tls());
        let mut stream = client.connect(host, near)?;
        assert!(stream.is_tls());
        stream.try_clone()?.write_all(b"ping")?;
        io::read_to_string(Read::by_ref(&mut stream))
    });
    (far, client)
}

#[track_caller]
fn assert_fails<T>(result: Result<T, impl fmt::Display>, expected: &str) {
    let text = result.err().expect("fails").to_string();
    assert!(text.contains(expected), "{text}");
}

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at % 251) as u8).collect()
}

#[tokio::test]
async fn a_slow_reader_gets_every_byte_once_the_writer_has_flushed() {
    let (mut writer, reader) = peers().await;
    let (data, mut sent) = (pattern(64 << 10), Vec::new());
    // Nothing is read yet, so the socket fills up.
    while let Ok(bytes) = writer.try_write_vectored(&[IoSlice::new(&data[..5]), IoSlice::new(&data[5..])]) {
        sent.extend_from_slice(&data[..bytes]);
    }
    assert!(writer.has_unsent() && writer.try_flush().is_err());
    let read = async {
        let (mut received, mut buffer) = (Vec::new(), vec![0; 1 << 20]);
        for room in [1, 100, 4096, 16384, 20_000, 1 << 20].into_iter().cycle() {
            reader.readable().await.unwrap();
            match reader.read_into(&mut &mut buffer[..room]) {
                Ok((0, _)) => break,
                Ok((bytes, _)) => received.extend_from_slice(&buffer[..bytes]),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
            }
        }
        received
    };
    // Dropping the stream closes it without `close_notify`.
    let (received, ()) = tokio::join!(read, async move { writer.flush().await.unwrap() });
    assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
}

#[tokio::test]
async fn decrypted_input_counts_as_readable_and_moves_with_the_stream() {
    let (mut near, mut far) = peers().await;
    near.send(b"abc").await.unwrap();
    assert_eq!(far.read_u8().await.unwrap(), b'a');
    let far = far.detach().unwrap().attach().unwrap();
    far.readable().await.unwrap();
    assert!(far.has_received(2) && !far.has_received(1000));
    assert_eq!(far.try_read(&mut [0; 8]).unwrap(), 2);
    assert_eq!(far.try_read(&mut [0; 8]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    near.shutdown().await.unwrap();
    assert_eq!(far.into_split().0.read(&mut [0; 8]).await.unwrap(), 0);
}

#[tokio::test]
async fn halves_work_in_both_directions_at_once_and_dropping_the_writer_ends_the_output() {
    let (plain, tls) = (sockets().await, peers().await);
    for (near, far) in [(plain.0.into(), plain.1.into()), tls] {
        let exchange = |stream: Stream| async {
            let ((mut read, mut write), mut received) = (stream.into_split(), Vec::new());
            let writer = tokio::spawn(async move { write.write_all(&pattern(8 << 20)).await.and(write.flush().await) });
            read.read_to_end(&mut received).await.unwrap();
            writer.await.unwrap().unwrap();
            assert!(received == pattern(8 << 20));
        };
        tokio::join!(exchange(near), exchange(far));
    }
}

#[tokio::test]
async fn the_peer_port_accepts_only_nodes_of_its_cluster() {
    let (site, other) = (Site::new(), Site::new());
    let tls = site.load().unwrap();
    for (own, expected) in [
        (None, "sent no certificate"),
        (site.ca.issue_client(NODE_NAME, valid_for(1)).ok(), "does not include the name walrus-node"),
        (other.ca.issue_node("n", &[], valid_for(1)).ok(), "not issued by a trusted CA"),
        (site.ca.issue_node("n", &[], expired()).ok(), "has expired"),
    ] {
        let (socket, _client) = dial(site.client(own), NODE_NAME).await;
        assert_fails(tls.accept_peer(socket).await, expected);
    }
    let ((near, far), foreign) = (sockets().await, other.load().unwrap());
    let (connected, accepted) = tokio::join!(tls.connect_peer(near), foreign.accept_peer(far));
    assert_fails(connected, "not issued by a trusted CA");
    assert_fails(accepted, "rejected this side's certificate");
    let (mut near, far) = sockets().await;
    near.write_all(b"WALRPEER").await.unwrap();
    assert_fails(tls.accept_peer(far).await, "does not use TLS");
    // The hello of a TLS 1.0 client with one cipher suite.
    let hello = [&[22, 3, 1, 0, 45, 1, 0, 0, 41, 3, 1][..], &[0; 33], &[0, 2, 0, 47, 1, 0]].concat();
    let (mut near, far) = sockets().await;
    near.write_all(&hello).await.unwrap();
    assert_fails(tls.accept_peer(far).await, "use TLS 1.3");
}

#[tokio::test]
async fn a_client_checks_the_host_and_its_certificate_names_the_principal() {
    let site = Site::new();
    let tls = site.load().unwrap();
    let ca = Authority::load(&site.write("authority", site.ca.own())).unwrap();
    let (socket, client) = dial(site.client(ca.issue_client("alice", valid_for(1)).ok()), "127.0.0.1").await;
    let (mut stream, principal) = tls.accept_certified_client(socket, ClientPrincipal::Subject).await.unwrap();
    assert_eq!(principal.to_string(), "User:CN=alice");
    assert_eq!(stream.read_u32().await.unwrap().to_be_bytes(), *b"ping");
    stream.send(b"pong").await.unwrap();
    drop(stream);
    assert_eq!(client.await.unwrap().unwrap(), "pong");

    let (socket, _client) = dial(site.client(None), "localhost").await;
    assert_fails(tls.accept_certified_client(socket, ClientPrincipal::Subject).await, "sent no certificate");
    let (socket, _client) = dial(site.client(None), "localhost").await;
    assert!(tls.accept_client(socket).await.unwrap().is_tls());
    let (socket, client) = dial(site.client(None), "example.com").await;
    assert_fails(tls.accept_client(socket).await, "rejected this side's certificate");
    assert_fails(client.await.unwrap(), "does not include the name example.com");
}

#[test]
fn a_subject_is_written_as_in_java() {
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::OrganizationName, " A, b=#c ");
    params.distinguished_name.push(rcgen::DnType::CustomDnType(vec![2, 5, 4, 5]), "7");
    params.distinguished_name.push(rcgen::DnType::CommonName, "é x");
    let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
    assert_eq!(Details::parse(certificate.der()).unwrap().subject, r"CN=é x,2.5.4.5=#0c0137,O=\ A\, b\=\#c\ ");
}

#[test]
fn unusable_files_are_explained_and_a_reload_keeps_the_old_ones() {
    let (site, other) = (Site::new(), Site::new());
    let tls = site.load().unwrap();
    let (before, renewed) = (tls.expiries(), site.ca.issue_node("n", &[], valid_for(5)).unwrap());
    assert_eq!(tls.reload(), Ok(false));
    let check = |expected| {
        assert_fails(site.load(), expected);
        assert_fails(tls.reload(), expected);
        assert_fails(tls.reload(), expected);
        assert_eq!(tls.expiries(), before);
    };
    for (node, expected) in [
        (site.ca.issue_node("n", &[], expired()).unwrap(), "has expired"),
        (other.ca.issue_node("n", &[], valid_for(1)).unwrap(), "not issued by a trusted CA"),
        (site.ca.issue_client("n", valid_for(1)).unwrap(), "extended key usage"),
        (Issued { key: site.ca.own().key.clone(), ..renewed.clone() }, "is not the key of"),
        (Issued { certificate: String::new(), ..renewed.clone() }, "holds no valid certificate"),
    ] {
        site.install(&node);
        check(expected);
    }
    assert!(Logins::load(site.dir.path()).is_ok());
    for name in [NODE_KEY_FILE, ADMIN_PASSWORD_FILE] {
        fs::set_permissions(site.path(name), fs::Permissions::from_mode(0o644)).unwrap();
    }
    check("chmod o-rwx");
    assert_fails(Logins::load(site.dir.path()), "chmod o-rwx");
    site.install(&renewed);
    assert_eq!(tls.reload(), Ok(true));
    assert!(tls.expiries()[1].not_after > before[1].not_after);
}

/// Returns a CA named `name`, in PEM format and as an issuer. It signs itself unless there is a `parent`.
fn authority(name: &str, days: u16, parent: Option<&Issuer>) -> (String, Issuer) {
    let mut params = params(days);
    params.distinguished_name.push(rcgen::DnType::CommonName, name);
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = parent.map_or_else(|| params.self_signed(&key), |parent| params.signed_by(&key, parent));
    (certificate.unwrap().pem(), Issuer::new(params, key))
}

type Issuer = rcgen::Issuer<'static, rcgen::KeyPair>;

fn params(days: u16) -> rcgen::CertificateParams {
    let mut params = rcgen::CertificateParams::new([NODE_NAME.to_owned()]).unwrap();
    params.not_after = valid_for(days).end.into();
    params.use_authority_key_identifier_extension = true;
    params
}

#[test]
fn a_certificate_expires_with_the_first_issuer_of_the_chain_in_use() {
    for (root_days, intermediate_days, expected) in [(100, 1, 1), (5, 100, 5), (100, 100, 90)] {
        let (root_pem, root) = authority("root", root_days, None);
        let (intermediate_pem, intermediate) = authority("intermediate", intermediate_days, Some(&root));
        // Neither of these is part of the chain, although they have the names of its issuers.
        let (next_root_pem, next_root) = authority("root", 200, None);
        let (unused_pem, _) = authority("intermediate", 2, Some(&next_root));
        let key = rcgen::KeyPair::generate().unwrap();
        let leaf_pem = params(90).signed_by(&key, &intermediate).unwrap().pem();

        let site = Site::new();
        let certificate = [leaf_pem, intermediate_pem, unused_pem].concat();
        site.install(&Issued { certificate, key: crate::Secret::new(key.serialize_pem()) });
        fs::write(site.path(CA_FILE), root_pem + &next_root_pem).unwrap();
        let node = site.load().unwrap().expiries()[1];
        let hours = node.not_after.duration_since(SystemTime::now()).unwrap().as_secs().div_ceil(3600);
        assert_eq!((node.name, hours), ("node", 24 * expected));
    }
}

#[tokio::test]
async fn a_client_is_named_by_the_chosen_part_of_its_certificate() {
    use ClientPrincipal::{CommonName, Dns, Subject, Uri};
    const ID: &str = "spiffe://example.org/billing";
    let site = Site::new();
    let (ca_pem, ca) = authority("clients", 10, None);
    fs::write(site.path(CA_FILE), ca_pem + &site.ca.own().certificate).unwrap();
    let tls = site.load().unwrap();
    let uri = |text: &str| rcgen::SanType::URI(text.try_into().unwrap());
    let dns = |text: &str| rcgen::SanType::DnsName(text.try_into().unwrap());
    for (part, common_name, alternatives, expected) in [
        (Uri, None, vec![dns("a"), uri(ID)], Ok(ID)),
        (Dns, None, vec![uri(ID), dns("A.example"), dns("b")], Ok("a.example")),
        (CommonName, Some("a, b"), vec![], Ok("a, b")),
        (Subject, None, vec![uri(ID)], Err("has no subject")),
        (Uri, None, vec![uri(ID), uri("spiffe://example.org/other")], Err("exactly one URI")),
        (Dns, Some("alice"), vec![], Err("has no DNS name")),
        (CommonName, Some("a\nb"), vec![], Err("control characters")),
        (CommonName, Some("admin"), vec![], Err("reserved")),
        (Dns, None, vec![dns("Admin")], Err("reserved")),
        (Uri, None, vec![uri("ANONYMOUS")], Err("reserved")),
    ] {
        let mut params = params(1);
        params.subject_alt_names = alternatives;
        params.distinguished_name = rcgen::DistinguishedName::new();
        if let Some(name) = common_name {
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
        }
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &ca).unwrap().pem();
        let own = Issued { certificate, key: crate::Secret::new(key.serialize_pem()) };
        let (socket, _client) = dial(site.client(Some(own)), "localhost").await;
        let accepted = tls.accept_certified_client(socket, part).await;
        match expected {
            Ok(name) => assert_eq!(accepted.unwrap().1.name(), name),
            Err(problem) => assert_fails(accepted, problem),
        }
    }
}

#[test]
fn an_expired_or_missing_listener_certificate_does_not_block_the_renewal_of_the_node() {
    let site = Site::new();
    let listener = site.write("listener", &site.ca.issue_node("l", &[], valid_for(1)).unwrap());
    let tls = Tls::load(TlsPaths { dir: site.dir.path().into(), listener: Some(listener), client_ca: None }).unwrap();
    let renew_node = |days| {
        let before = tls.expiries()[1].not_after;
        site.install(&site.ca.issue_node("n", &[], valid_for(days)).unwrap());
        assert_eq!(tls.reload(), Ok(true));
        assert!(tls.expiries()[1].not_after > before);
    };
    site.write("listener", &site.ca.issue_node("l", &[], expired()).unwrap());
    renew_node(2);
    assert_fails(tls.reload(), "has expired");
    // As if it had expired while it was in use.
    *tls.0.loaded.lock() = NodeFiles::read(&tls.0.paths).unwrap();
    renew_node(3);
    fs::remove_file(site.path("listener")).unwrap();
    renew_node(4);
}
