//! The constraints of open mode and secure mode.

use std::net::ToSocketAddrs;

use walrus_common::address::host_port;
use walrus_security::tls::ClientPrincipal;

use super::validate::require;
use super::{Auth, Config, ConfigError, KeySource};

const NEEDS_SECURE_MODE: &str = "has no effect in open mode; add --security-dir, or remove this setting";

impl Config {
    pub(crate) fn validate_security(&self) -> Result<(), ConfigError> {
        self.validate_sessions()?;
        if self.secure {
            self.validate_generated_security()?;
        }
        if self.is_secure() { self.validate_secure_mode() } else { self.validate_open_mode() }
    }

    /// Returns true in secure mode. With `--secure`, the directory may be chosen only when the node starts.
    pub(crate) fn is_secure(&self) -> bool {
        self.secure || self.security_dir.is_some()
    }

    /// Returns true if the node has no logins, and must serve only root and its own user and group.
    pub fn serves_only_own_users(&self) -> bool {
        !self.is_secure() && !self.insecure && !self.dev
    }

    fn validate_generated_security(&self) -> Result<(), ConfigError> {
        let only_for_tests = "prints the password, so it is only for tests; add --dev, or use --security-dir instead";
        require(self.dev, "--secure", only_for_tests)?;
        require(!self.insecure, "--insecure", "contradicts --secure; remove one of them")?;
        let needs_one_ca = "the nodes of a cluster need the same CA; give all of them the same --security-dir";
        require(!self.has_peers() || self.security_dir.is_some(), "--secure", needs_one_ca)?;
        let first = &self.client_listeners()[0];
        let has_login = !first.plaintext && first.auth.is_none_or(|auth| auth == Auth::Sasl);
        require(has_login, "--secure", "the first --listener must have TLS and a login; list such a one first")
    }

    fn validate_sessions(&self) -> Result<(), ConfigError> {
        let has_logins = self.client_listeners().iter().any(|it| it.auth.is_none_or(|auth| auth == Auth::Sasl));
        let unused = "has no effect, because no listener uses auth=sasl; remove it";
        if let Some(ms) = self.max_session_ms {
            require(self.is_secure(), "--max-session-ms", NEEDS_SECURE_MODE)?;
            require(has_logins, "--max-session-ms", unused)?;
            require(ms >= 1000, "--max-session-ms", "must be at least 1s; remove it for sessions without a limit")?;
        }
        let flag = "--oauth-issuer";
        for (position, issuer) in self.oauth_issuers.iter().enumerate() {
            require(self.is_secure(), flag, NEEDS_SECURE_MODE)?;
            require(has_logins || !self.disable_admin, flag, unused)?;
            let mut earlier = self.oauth_issuers[..position].iter();
            let is_new = earlier.all(|other| other.name != issuer.name && other.rules.issuer != issuer.rules.issuer);
            require(is_new, flag, "two issuers have the same name or URL; give each once")?;
            let uses_subjects = matches!(self.client_principal, None | Some(ClientPrincipal::Subject));
            let clash = "without a prefix, a token could name the user of a certificate; set prefix=";
            require(uses_subjects || !issuer.rules.prefix.is_empty(), flag, clash)?;
            let key_file = if let KeySource::File(path) = &issuer.keys { Some(path) } else { None };
            for path in issuer.ca.iter().chain(&issuer.token_file).chain(key_file) {
                if let Err(error) = std::fs::File::open(path) {
                    let problem = format!("cannot read {}: {error}; check the path", path.display());
                    return Err(ConfigError { flag, problem });
                }
            }
        }
        Ok(())
    }

    fn validate_secure_mode(&self) -> Result<(), ConfigError> {
        require(!self.insecure, "--insecure", "contradicts --security-dir; remove one of them")?;
        require(self.tls_key.is_some() || self.tls_cert.is_none(), "--tls-cert", "needs its key; add --tls-key")?;
        require(self.tls_cert.is_some() || self.tls_key.is_none(), "--tls-key", "needs a certificate; add --tls-cert")?;
        let listeners = self.client_listeners();
        let serves_tls = !self.disable_admin || listeners.iter().any(|listener| !listener.plaintext);
        let unused = "has no effect, because no listener uses TLS and the admin port is disabled; remove it";
        require(serves_tls || self.tls_cert.is_none(), "--tls-cert", unused)?;
        let checks_clients = listeners.iter().any(|listener| listener.auth == Some(Auth::Certificate));
        let no_ca = "auth=cert needs the CA that issues the clients' certificates; add --client-ca";
        require(!checks_clients || self.client_ca.is_some(), "--listener", no_ca)?;
        let unused = "has no effect; add the option auth=cert to a --listener, or remove this setting";
        require(checks_clients || self.client_principal.is_none(), "--client-principal", unused)?;
        require(checks_clients || self.client_ca.is_none(), "--client-ca", unused)
    }

    fn validate_open_mode(&self) -> Result<(), ConfigError> {
        for (path, flag) in
            [(&self.tls_cert, "--tls-cert"), (&self.tls_key, "--tls-key"), (&self.client_ca, "--client-ca")]
        {
            require(path.is_none(), flag, NEEDS_SECURE_MODE)?;
        }
        require(self.client_principal.is_none(), "--client-principal", NEEDS_SECURE_MODE)?;
        require(!self.migrate_security, "--migrate-security", NEEDS_SECURE_MODE)?;
        let has_options = self.listeners.iter().any(|listener| listener.plaintext || listener.auth.is_some());
        let unused = "the options plaintext and auth have no effect in open mode; add --security-dir, or remove them";
        require(!has_options, "--listener", unused)?;
        if self.insecure {
            return Ok(());
        }
        let flag = if self.listeners.is_empty() { "--client-host" } else { "--listener" };
        self.client_listeners().iter().try_for_each(|listener| require_loopback(&listener.host, flag))?;
        require_loopback(&self.raft_host, "--raft-host")?;
        if self.disable_admin { Ok(()) } else { require_loopback(&self.admin_host, "--admin-host") }
    }
}

/// Fails unless every address of `host` is on loopback. Blocks while a name is resolved.
fn require_loopback(host: &str, flag: &'static str) -> Result<(), ConfigError> {
    let problem = match host_port(host, 0).to_socket_addrs() {
        Err(error) => format!("cannot listen on {host}: {error}; use a name or an address of this machine"),
        Ok(mut addresses) => {
            let Some(exposed) = addresses.find(|it| !it.ip().to_canonical().is_loopback()) else { return Ok(()) };
            let address = exposed.ip().to_string();
            let subject = if host.contains(&address) { address } else { format!("{host} ({address})") };
            format!(
                "{subject} is not a loopback address, and in open mode anyone who can connect can read and delete all \
                 data. Either add --security-dir DIR for TLS and logins (`walrus-cli cert` creates the directory), or \
                 add --insecure if you trust the whole network. For a container, set WALRUS_SECURITY_DIR=DIR or \
                 WALRUS_INSECURE=true"
            )
        }
    };
    Err(ConfigError { flag, problem })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn validate(flags: &str) -> Result<(), ConfigError> {
        Config::parse_from(format!("walrus {flags}").split(' ')).validate()
    }

    #[test]
    fn open_mode_stays_on_loopback_unless_it_is_declared_insecure() {
        for host in ["localhost", "127.8.9.1", "::1", "[::ffff:127.0.0.1]"] {
            validate(&format!("--client-host {host} --raft-host {host} --admin-host {host}")).expect(host);
        }
        for flags in [
            "--client-host 0.0.0.0",
            "--client-host 0",
            "--admin-host ::",
            "--raft-host 192.0.2.1",
            "--listener a=127.0.0.1:1 --listener b=192.0.2.1:2",
        ] {
            let error = validate(flags).expect_err(flags);
            assert!(flags.starts_with(error.flag), "{error}");
            assert!(error.problem.contains("--security-dir") && error.problem.contains("--insecure"), "{error}");
            validate(&format!("{flags} --insecure")).expect(flags);
            validate(&format!("{flags} --security-dir d")).expect(flags);
        }
    }

    #[test]
    fn a_security_setting_that_would_be_ignored_is_rejected() {
        for (flags, flag) in [
            ("--tls-cert c --tls-key k", "--tls-cert"),
            ("--client-ca c", "--client-ca"),
            ("--listener a=localhost:1,plaintext", "--listener"),
            ("--listener a=localhost:1,auth=sasl --insecure", "--listener"),
            ("--migrate-security", "--migrate-security"),
            ("--client-principal uri", "--client-principal"),
            ("--security-dir d --client-principal uri", "--client-principal"),
            ("--oauth-issuer a=https://h,audience=w", "--oauth-issuer"),
            ("--security-dir d --oauth-issuer a=https://h,audience=w,ca=missing", "--oauth-issuer"),
            ("--security-dir d --oauth-issuer a=https://h,audience=w,prefix= --client-principal cn", "--oauth-issuer"),
            ("--max-session-ms 1000", "--max-session-ms"),
            ("--security-dir d --max-session-ms 1000 --listener a=h:1,auth=none", "--max-session-ms"),
            ("--security-dir d --insecure", "--insecure"),
            ("--secure", "--secure"),
            ("--dev --secure --insecure", "--insecure"),
            ("--dev --secure --seeds a:1,b:1", "--secure"),
            ("--dev --secure --listener a=h:1,plaintext", "--secure"),
            ("--security-dir d --tls-cert c", "--tls-cert"),
            ("--security-dir d --tls-key k", "--tls-key"),
            ("--security-dir d --client-ca c", "--client-ca"),
            ("--security-dir d --listener a=h:1,auth=cert", "--listener"),
            ("--security-dir d --tls-cert c --tls-key k --disable-admin --listener a=h:1,plaintext", "--tls-cert"),
        ] {
            assert_eq!(validate(flags).expect_err(flags).flag, flag, "{flags}");
        }
    }
}
