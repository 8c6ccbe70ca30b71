//! Runs over TLS. Both brokers present the same certificate, and their clients log in as the same user with SCRAM.
//!
//! The user is Walrus's superuser and Kafka has no authorizer, so neither broker evaluates ACLs. Kafka is restricted to
//! [`CIPHER`]. Walrus and librdkafka have no such setting, so [`check_cipher`] confirms what a broker negotiates.

use std::path::{Path, PathBuf};

pub(super) use self::crypto::check_cipher;
use crate::process::io_error;
use crate::{DriverError, Setup};

/// The first choice of OpenSSL, Java and rustls. Only TLS 1.3 has it, so it also determines the version.
const CIPHER: &str = "TLS_AES_256_GCM_SHA384";
const MECHANISM: &str = "SCRAM-SHA-256";
const USER: &str = "admin";

const CA_FILE: &str = "ca.pem";
const PASSWORD_FILE: &str = "admin.password";
/// The broker's key followed by its certificate, as Kafka reads them.
const KEYSTORE_FILE: &str = "keystore.pem";

/// A security directory of Walrus, which also has a key store for Kafka.
#[derive(Debug, Clone)]
pub(super) struct Tls {
    dir: PathBuf,
    /// Protects only a temporary broker on loopback.
    password: String,
}

impl Tls {
    /// Reads the setup's security directory, and first creates it if it does not exist. Returns `None` for plaintext.
    pub(super) fn of(setup: &Setup) -> Result<Option<Tls>, DriverError> {
        let Some(dir) = &setup.security_dir else { return Ok(None) };
        if setup.nodes > 1 || setup.variant.iter().any(|word| word == "light") {
            return Err(DriverError::Unavailable {
                cause: "the benchmark supports TLS only with librdkafka and a single node".into(),
                remedy: "use one node, and remove `light` from the row".into(),
            });
        }
        if !dir.exists() {
            crypto::create(dir)?;
        }
        let path = dir.join(PASSWORD_FILE);
        let text = std::fs::read_to_string(&path)
            .map_err(|source| io_error(&format!("reading {}", path.display()), source))?;
        Ok(Some(Tls { dir: dir.clone(), password: text.trim_end().to_owned() }))
    }

    /// Returns the settings of librdkafka, which verifies the broker's certificate and address by default.
    pub(super) fn client_settings(&self) -> [(&'static str, String); 5] {
        [
            ("security.protocol", "SASL_SSL".into()),
            ("ssl.ca.location", self.path(CA_FILE)),
            ("sasl.mechanism", MECHANISM.into()),
            ("sasl.username", USER.into()),
            ("sasl.password", self.password.clone()),
        ]
    }

    /// Returns the lines of `server.properties` for a listener named `SASL_SSL`.
    pub(super) fn kafka_properties(&self) -> [(&'static str, String); 10] {
        let module = "org.apache.kafka.common.security.scram.ScramLoginModule";
        let login = format!("{module} required username=\"{USER}\" password=\"{}\";", self.password);
        [
            ("inter.broker.listener.name", "SASL_SSL".into()),
            ("sasl.enabled.mechanisms", MECHANISM.into()),
            ("sasl.mechanism.inter.broker.protocol", MECHANISM.into()),
            ("listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config", login),
            ("ssl.enabled.protocols", "TLSv1.3".into()),
            ("ssl.cipher.suites", CIPHER.into()),
            ("ssl.keystore.type", "PEM".into()),
            ("ssl.keystore.location", self.path(KEYSTORE_FILE)),
            ("ssl.truststore.type", "PEM".into()),
            ("ssl.truststore.location", self.path(CA_FILE)),
        ]
    }

    /// Returns the arguments with which Kafka's storage tool creates the user.
    pub(super) fn kafka_format_args(&self) -> [String; 2] {
        ["--add-scram".into(), format!("{MECHANISM}=[name={USER},password={}]", self.password)]
    }

    fn path(&self, file: impl AsRef<Path>) -> String {
        self.dir.join(file).display().to_string()
    }
}

#[cfg(feature = "tls")]
mod crypto {
    use std::error::Error;
    use std::net::TcpStream;
    use std::path::Path;

    use openssl::ssl::{Ssl, SslCipherRef, SslContext, SslMethod};
    use walrus_security::Password;
    use walrus_security::generate::{Authority, valid_for};

    use super::{CIPHER, KEYSTORE_FILE};
    use crate::DriverError;
    use crate::kafka::ADMIN_TIMEOUT;

    /// Creates a CA, a certificate for a broker on loopback and a password, as `walrus-cli cert` does.
    pub(super) fn create(dir: &Path) -> Result<(), DriverError> {
        let write = || -> Result<(), Box<dyn Error>> {
            let authority = Authority::new(valid_for(30))?;
            let node = authority.issue_node("broker", &["127.0.0.1"], valid_for(30))?;
            authority.write_security_dir(dir, &node, &Password::random()?)?;
            Ok(std::fs::write(dir.join(KEYSTORE_FILE), [node.key.expose(), node.certificate.as_bytes()].concat())?)
        };
        write().map_err(|error| DriverError::System(format!("failed to create {}: {error}", dir.display())))
    }

    /// Fails unless the broker negotiates [`CIPHER`] with OpenSSL's defaults, which librdkafka uses too. The prebuilt
    /// librdkafka contains its own OpenSSL, whose default order of ciphers is the same.
    pub(in crate::kafka) fn check_cipher(endpoint: &str) -> Result<(), DriverError> {
        let negotiate = || -> Result<_, Box<dyn Error>> {
            let socket = TcpStream::connect(endpoint)?;
            socket.set_read_timeout(Some(ADMIN_TIMEOUT))?;
            let context = SslContext::builder(SslMethod::tls_client())?.build();
            let stream = Ssl::new(&context)?.connect(socket)?;
            Ok(stream.ssl().current_cipher().map_or("no cipher", SslCipherRef::name))
        };
        match negotiate() {
            Ok(CIPHER) => Ok(()),
            Ok(other) => Err(DriverError::Unavailable {
                cause: format!("the broker negotiated {other}, but all brokers must use {CIPHER}"),
                remedy: "remove the cipher settings from openssl.cnf, or run with OPENSSL_CONF=/dev/null".into(),
            }),
            Err(error) => Err(DriverError::System(format!("failed to connect to {endpoint} over TLS: {error}"))),
        }
    }
}

#[cfg(not(feature = "tls"))]
mod crypto {
    use crate::DriverError;

    pub(super) fn create(_dir: &std::path::Path) -> Result<(), DriverError> {
        Err(not_built())
    }

    pub(in crate::kafka) fn check_cipher(_endpoint: &str) -> Result<(), DriverError> {
        Err(not_built())
    }

    fn not_built() -> DriverError {
        DriverError::Unavailable { cause: "this build has no TLS".into(), remedy: "build with --features tls".into() }
    }
}
