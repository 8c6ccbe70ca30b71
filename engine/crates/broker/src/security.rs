//! The certificates and logins of a node in secure mode.

use walrus_config::Config;
use walrus_security::SecurityError;
use walrus_security::sasl::Logins;
use walrus_security::tls::{KeyPairPaths, Tls, TlsPaths};
use walrus_security::token::Issuer;

/// What all ports of a node in secure mode share. Clones see every reload of the certificates.
#[derive(Debug, Clone)]
pub struct Security {
    pub tls: Tls,
    pub logins: Logins,
}

impl Security {
    /// Reads the security directory, which blocks. Returns `None` in open mode, and fails if a file is unusable.
    pub fn load(config: &Config) -> Result<Option<Self>, SecurityError> {
        let Some(dir) = &config.security_dir else { return Ok(None) };
        let listener = config.tls_cert.clone().zip(config.tls_key.clone());
        let listener = listener.map(|(certificate, key)| KeyPairPaths { certificate, key });
        let tls = Tls::load(TlsPaths { dir: dir.clone(), listener, client_ca: config.client_ca.clone() })?;
        let issuers = config.oauth_issuers.iter().map(|issuer| Issuer::new(issuer.rules.clone()));
        Ok(Some(Security { tls, logins: Logins::load(dir)?.with_issuers(issuers) }))
    }
}
