//! The certificates and the password of `admin` for nodes in secure mode.

use std::path::PathBuf;

use tempfile::TempDir;
use walrus_security::Password;
use walrus_security::generate::{Authority, valid_for};
use walrus_security::tls::{ClientTls, KeyPairPaths};

/// The password of `admin` in every generated security directory.
pub const ADMIN_PASSWORD: &str = "the-password-of-admin";
/// The validity of all certificates.
const DAYS: u16 = 365;

/// One cluster's CA, and a temporary directory for what it issues.
pub struct SecurityFiles {
    pub authority: Authority,
    dir: TempDir,
}

impl SecurityFiles {
    /// Creates a new CA.
    pub fn generate() -> Self {
        let authority = Authority::new(valid_for(DAYS)).expect("a CA");
        let files = SecurityFiles { authority, dir: tempfile::tempdir().expect("a temporary directory") };
        std::fs::write(files.ca_file(), &files.authority.own().certificate).expect("the CA is written");
        std::fs::write(files.admin_password_file(), ADMIN_PASSWORD).expect("the password is written");
        files
    }

    /// Returns the PEM file that clients must trust.
    pub fn ca_file(&self) -> PathBuf {
        self.dir.path().join("ca.pem")
    }

    /// Returns a file that holds [`ADMIN_PASSWORD`].
    pub fn admin_password_file(&self) -> PathBuf {
        self.dir.path().join("admin.password")
    }

    /// Writes a node's security directory, and returns the value for `--security-dir`. The certificate is valid for
    /// `host` and `localhost`.
    pub fn node_dir(&self, node_id: u64, host: &str) -> PathBuf {
        let name = format!("node{node_id}");
        let issued = self.authority.issue_node(&name, &[host, "localhost"], valid_for(DAYS)).expect("a certificate");
        let dir = self.dir.path().join(name);
        self.authority.write_security_dir(&dir, &issued, &Password::new(ADMIN_PASSWORD)).expect("is written");
        dir
    }

    /// Writes a client certificate for `User:CN=name`. Nodes accept it with `--client-ca` set to the CA file.
    pub fn client_certificate(&self, name: &str) -> KeyPairPaths {
        let path = |extension| self.dir.path().join(format!("client-{name}.{extension}"));
        let paths = KeyPairPaths { certificate: path("pem"), key: path("key") };
        self.authority.issue_client(name, valid_for(DAYS)).and_then(|issued| issued.write(&paths)).expect("is issued");
        paths
    }

    /// Returns the TLS settings of a client that trusts this CA and has no certificate.
    pub fn client_tls(&self) -> ClientTls {
        ClientTls::load(&self.ca_file(), None).expect("the CA is usable")
    }
}
