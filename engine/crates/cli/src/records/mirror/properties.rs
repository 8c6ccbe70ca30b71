//! Reads the TLS and SASL settings of the source from a `client.properties`, with Java's or librdkafka's names.
//!
//! Errors never quote a line of the file, because it may hold a password.

use std::collections::BTreeMap;
use std::path::PathBuf;

use regex_lite::{Captures, Regex};
use walrus_client::{ClientConfig, ClientTls, KeyPairPaths, Login, Password};
use walrus_security::Scram;

use crate::kafka::Mechanism;

/// The properties that hold a certificate or a key instead of a path.
const INLINE_PEM: [&str; 4] = ["ssl.truststore.certificates", "ssl.ca.pem", "ssl.keystore.key", "ssl.key.pem"];

/// The properties that have not been used yet.
pub(super) struct Properties(BTreeMap<String, String>);

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

/// Resolves the backslash escapes of Java's properties and of JAAS strings.
fn unescape(text: &str) -> String {
    let resolve = |found: &Captures<'_>| match &found[1] {
        "n" => "\n".to_owned(),
        "r" => "\r".to_owned(),
        "t" => "\t".to_owned(),
        other => {
            let code = other.strip_prefix('u').and_then(|hex| u32::from_str_radix(hex, 16).ok());
            code.and_then(char::from_u32).map_or_else(|| other.to_owned(), String::from)
        }
    };
    regex(r"\\(u[0-9a-fA-F]{4}|.)").replace_all(text, resolve).into_owned()
}

impl Properties {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let pair = regex(r"^([\w.-]+)\s*[=:\s]\s*(.*)$");
        let mut properties = BTreeMap::new();
        let mut lines = text.lines().map(str::trim).zip(1..);
        while let Some((line, number)) = lines.next() {
            if line.is_empty() || line.starts_with(['#', '!']) {
                continue;
            }
            // Only librdkafka has this property, and its files have no escapes.
            let is_verbatim = line.starts_with("sasl.password");
            let mut line = line.to_owned();
            while !is_verbatim && (line.len() - line.trim_end_matches('\\').len()) % 2 == 1 {
                line.pop();
                line.push_str(lines.next().map_or("", |(next, _)| next));
            }
            let found = pair.captures(&line).ok_or_else(|| format!("line {number} is not of the form name=value"))?;
            properties.insert(found[1].to_owned(), if is_verbatim { found[2].to_owned() } else { unescape(&found[2]) });
        }
        Ok(Properties(properties))
    }

    /// Sets the TLS and the login of `config`, and returns the SASL mechanism if there is a login.
    pub(super) fn apply(&mut self, config: &mut ClientConfig) -> Result<Option<Mechanism>, String> {
        let protocol = self.take("security.protocol").map_or("PLAINTEXT".into(), |name| name.to_ascii_uppercase());
        if !["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"].contains(&protocol.as_str()) {
            return Err("security.protocol must be PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL".into());
        }
        if protocol.ends_with("SSL") {
            config.tls = Some(self.tls()?);
        }
        if !protocol.starts_with("SASL") {
            return Ok(None);
        }
        let mechanism = self.mechanism()?;
        config.login = Some(self.login()?);
        Ok(Some(mechanism))
    }

    /// Returns the names of the properties that had no effect.
    pub(super) fn unused(&self) -> Vec<&str> {
        self.0.keys().map(String::as_str).collect()
    }

    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    fn tls(&mut self) -> Result<ClientTls, String> {
        if let Some(name) = INLINE_PEM.iter().find(|name| self.0.contains_key(**name)) {
            return Err(format!(
                "{name} is not supported; name PEM files in ssl.ca.location, ssl.certificate.location and \
                 ssl.key.location"
            ));
        }
        let ca = self
            .pem_store("truststore", "keytool -list -rfc -keystore FILE > ca.pem")?
            .or_else(|| self.take("ssl.ca.location").map(PathBuf::from))
            .or_else(|| openssl_probe::probe().cert_file)
            .ok_or("this machine has no file of trusted CAs; name one in ssl.ca.location")?;
        let own = match self.pem_store("keystore", "openssl pkcs12 -nodes -in FILE -out client.pem")? {
            Some(both) => Some(KeyPairPaths { certificate: both.clone(), key: both }),
            None => match (self.take("ssl.certificate.location"), self.take("ssl.key.location")) {
                (None, None) => None,
                (Some(certificate), Some(key)) => {
                    Some(KeyPairPaths { certificate: certificate.into(), key: key.into() })
                }
                _ => return Err("ssl.certificate.location and ssl.key.location belong together; give both".into()),
            },
        };
        ClientTls::load(&ca, own.as_ref()).map_err(|error| error.to_string())
    }

    /// Returns the path of Java's truststore or keystore. Fails, naming the command `convert`, unless it is PEM.
    fn pem_store(&mut self, store: &str, convert: &str) -> Result<Option<PathBuf>, String> {
        let Some(path) = self.take(&format!("ssl.{store}.location")) else { return Ok(None) };
        if self.take(&format!("ssl.{store}.type")).is_some_and(|kind| kind.eq_ignore_ascii_case("PEM")) {
            return Ok(Some(path.into()));
        }
        Err(format!(
            "the {store} must be a PEM file; convert it with `{}`, name the result in ssl.{store}.location, and set \
             ssl.{store}.type=PEM",
            convert.replace("FILE", &path)
        ))
    }

    fn mechanism(&mut self) -> Result<Mechanism, String> {
        let name = self.take("sasl.mechanism").or_else(|| self.take("sasl.mechanisms")).unwrap_or("GSSAPI".into());
        let mut supported = Scram::ALL.into_iter().map(Mechanism::Scram).chain([Mechanism::Plain]);
        supported.find(|mechanism| mechanism.name().eq_ignore_ascii_case(&name)).ok_or_else(|| {
            format!("{name} is not supported; set sasl.mechanism to PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512")
        })
    }

    fn login(&mut self) -> Result<Login, String> {
        let jaas = self.take("sasl.jaas.config").unwrap_or_default();
        let mut options = BTreeMap::new();
        for found in regex(r#"(\w+)\s*=\s*(?:"((?:\\.|[^"\\])*)"|'((?:\\.|[^'\\])*)'|([^\s;]+))"#).captures_iter(&jaas)
        {
            let value = found.iter().skip(2).flatten().next().expect("one alternative has matched");
            options.insert(found[1].to_owned(), unescape(value.as_str()));
        }
        if options.contains_key("tokenauth") {
            return Err("delegation tokens are not supported; log in as a user".into());
        }
        let user = options.remove("username").or_else(|| self.take("sasl.username"));
        let password = options.remove("password").or_else(|| self.take("sasl.password"));
        let login = user.zip(password).map(|(user, password)| Login { user, password: Password::new(password) });
        login.ok_or_else(|| "the login is incomplete; set sasl.jaas.config, or sasl.username and sasl.password".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<(Option<Mechanism>, Option<Login>, String), String> {
        let mut config = ClientConfig::default();
        let mut properties = Properties::parse(text)?;
        let mechanism = properties.apply(&mut config)?;
        Ok((mechanism, config.login, properties.unused().join(",")))
    }

    #[test]
    fn java_and_librdkafka_files_give_the_same_login() {
        let java = r#"
            # A comment does not continue. \
            security.protocol = SASL_PLAINTEXT
            sasl.mechanism: PLAIN
            acks=all
            sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
                username='j\u00fcrgen' \
                password="a\\"; username=b\\\\";
        "#;
        let librdkafka = "security.protocol=sasl_plaintext\nsasl.mechanisms=PLAIN\nsasl.username=jürgen\n\
                          sasl.password=a\"; username=b\\\nacks=all";
        for text in [java, librdkafka] {
            let login = Login { user: "jürgen".into(), password: Password::new("a\"; username=b\\") };
            assert_eq!(load(text), Ok((Some(Mechanism::Plain), Some(login), "acks".into())));
        }
    }

    #[test]
    fn unsupported_settings_fail_with_a_remedy_and_without_the_password() {
        for (text, remedy) in [
            ("security.protocol=TLS", "SASL_SSL"),
            ("security.protocol=SSL\nssl.truststore.location=a.jks", "keytool -list -rfc -keystore a.jks"),
            ("security.protocol=SSL\nssl.keystore.key=secret", "ssl.key.location"),
            ("security.protocol=SASL_PLAINTEXT", "GSSAPI is not supported"),
            ("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.password=secret", "sasl.username"),
            ("a=b\nsecret", "line 2"),
        ] {
            let error = load(text).expect_err(text);
            assert!(error.contains(remedy) && !error.contains("secret"), "{error}");
        }
    }
}
