//! Creates a cluster's CA and issues certificates from it. All keys are ECDSA P-256.
//!
//! Several clients reject a certificate unless its subject differs from its issuer's and it has key usages and an
//! authority key id, so all of these are set.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData,
};
use rustls::pki_types::ServerName;

use crate::crypto::{Details, Hash, parse_certificates};
use crate::secret::read_file;
use crate::tls::{ADMIN_PASSWORD_FILE, CA_FILE, KeyPairPaths, NODE_CERTIFICATE_FILE, NODE_KEY_FILE, NODE_NAME};
use crate::{Password, Scram, Secret, SecurityError, require};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// The end of the year 9999, after which X.509 has no dates.
const TIME_MAX: Duration = Duration::from_secs(253_402_300_799);

/// Returns a validity that ends in `days`. It starts a day ago, because other clocks may be behind.
pub fn valid_for(days: u16) -> Range<SystemTime> {
    let now = SystemTime::now();
    now - DAY..now + DAY * days.into()
}

/// A certificate and its private key, in PEM format.
#[derive(Debug, Clone)]
pub struct Issued {
    pub certificate: String,
    pub key: Secret,
}

impl Issued {
    /// Writes both files, replacing existing ones. Only the owner can read the key.
    pub fn write(&self, paths: &KeyPairPaths) -> Result<(), SecurityError> {
        write_file(&paths.key, self.key.expose(), 0o600)?;
        write_file(&paths.certificate, self.certificate.as_bytes(), 0o644)
    }
}

/// A certificate authority.
pub struct Authority {
    own: Issued,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub fn new(validity: Range<SystemTime>) -> Result<Self, SecurityError> {
        let key = new_key()?;
        let mut params = authority_params(&key)?;
        set_validity(&mut params, validity)?;
        let own = issued(&params.self_signed(&key).map_err(failed)?, &key);
        Ok(Authority { own, issuer: Issuer::new(params, key) })
    }

    /// Reads a CA that [`Authority::new`] created. The certificate file may hold other CAs too.
    pub fn load(paths: &KeyPairPaths) -> Result<Self, SecurityError> {
        let certificate = read_file(&paths.certificate)?;
        let secret = Secret::read_private(&paths.key)?;
        let foreign = || {
            SecurityError(format!(
                "{} and {} are not a CA that `walrus-cli cert` created; use the tool that created them",
                paths.certificate.display(),
                paths.key.display()
            ))
        };

        let key = KeyPair::from_pem(&String::from_utf8_lossy(secret.expose())).map_err(|_| foreign())?;
        let subject = format!("CN={}", authority_name(&key)?);
        let all = parse_certificates(&paths.certificate, &certificate)?;
        if !all.iter().filter_map(|der| Details::parse(der)).any(|details| details.subject == subject) {
            return Err(foreign());
        }

        let own = Issued { certificate: String::from_utf8_lossy(&certificate).into_owned(), key: secret };
        Ok(Authority { own, issuer: Issuer::new(authority_params(&key)?, key) })
    }

    /// Returns the CA's own certificate and key.
    pub fn own(&self) -> &Issued {
        &self.own
    }

    /// Issues a node's certificate with the subject `CN=name`. Clients can reach the node under `hosts`, which are DNS
    /// names and IP addresses.
    pub fn issue_node(&self, name: &str, hosts: &[&str], validity: Range<SystemTime>) -> Result<Issued, SecurityError> {
        for host in hosts {
            let is_valid = ServerName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_ok();
            require(is_valid, &format!("{host:?} is not a DNS name or an IP address; omit ports and brackets"))?;
        }
        let names: Vec<String> = [NODE_NAME].iter().chain(hosts).map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(names).map_err(failed)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params, name, validity)
    }

    /// Issues a client's certificate, whose principal is `User:CN=name`. Nodes do not accept it from a peer.
    pub fn issue_client(&self, name: &str, validity: Range<SystemTime>) -> Result<Issued, SecurityError> {
        let mut params = CertificateParams::default();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params, name, validity)
    }

    fn issue(
        &self,
        mut params: CertificateParams,
        name: &str,
        validity: Range<SystemTime>,
    ) -> Result<Issued, SecurityError> {
        require((1..=64).contains(&name.chars().count()), "a certificate's name must have 1 to 64 characters")?;
        params.distinguished_name = common_name(name);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, validity)?;
        let key = new_key()?;
        Ok(issued(&params.signed_by(&key, &self.issuer).map_err(failed)?, &key))
    }

    /// Creates or updates a node's security directory. The CA's key is not part of it.
    pub fn write_security_dir(&self, dir: &Path, node: &Issued, admin: &Password) -> Result<(), SecurityError> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| unwritable(dir, &error))?;
        write_file(&dir.join(CA_FILE), self.own.certificate.as_bytes(), 0o644)?;
        write_file(&dir.join(ADMIN_PASSWORD_FILE), &[admin.expose(), b"\n"].concat(), 0o600)?;
        node.write(&KeyPairPaths { certificate: dir.join(NODE_CERTIFICATE_FILE), key: dir.join(NODE_KEY_FILE) })
    }
}

/// Derives the CA's name from its key, so that no two CAs share one and the key suffices to issue certificates.
fn authority_name(key: &KeyPair) -> Result<String, SecurityError> {
    let hash = Hash::of(Scram::Sha256)?.digest(key.der_bytes());
    Ok(format!("Walrus CA {}", hash.expose()[..8].iter().map(|byte| format!("{byte:02x}")).collect::<String>()))
}

fn authority_params(key: &KeyPair) -> Result<CertificateParams, SecurityError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name(&authority_name(key)?);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn common_name(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    subject
}

fn set_validity(params: &mut CertificateParams, validity: Range<SystemTime>) -> Result<(), SecurityError> {
    require(!validity.is_empty(), "a certificate's validity must not be empty")?;
    let date = |time: SystemTime| {
        rcgen::date_time_ymd(1970, 1, 1) + time.duration_since(UNIX_EPOCH).unwrap_or_default().min(TIME_MAX)
    };
    params.not_before = date(validity.start);
    params.not_after = date(validity.end);
    Ok(())
}

fn new_key() -> Result<KeyPair, SecurityError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)
}

fn issued(certificate: &rcgen::Certificate, key: &KeyPair) -> Issued {
    Issued { certificate: certificate.pem(), key: Secret::new(key.serialize_pem()) }
}

#[allow(clippy::needless_pass_by_value, reason = "is passed to `map_err`")]
fn failed(error: rcgen::Error) -> SecurityError {
    SecurityError(format!("failed to create a certificate: {error}"))
}

/// Replaces a file through a rename, so that a running node never reads half of it and an old mode does not survive.
fn write_file(path: &Path, contents: &[u8], mode: u32) -> Result<(), SecurityError> {
    let temporary = path.with_added_extension("tmp");
    // An interrupted run may have left the file. If it cannot be removed, creating it reports why.
    let _ = fs::remove_file(&temporary);
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        file.write_all(contents)?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write().map_err(|error| unwritable(path, &error))
}

fn unwritable(path: &Path, error: &io::Error) -> SecurityError {
    SecurityError(format!("failed to write {}: {error}", path.display()))
}
