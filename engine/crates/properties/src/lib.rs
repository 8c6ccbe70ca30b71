//! Reads the TLS and SASL settings of a Kafka client from a `client.properties`, with Java's or librdkafka's names.
//!
//! `walrus-cli mirror` and the benchmark both use it. Errors never quote a line of the file, because it may hold a
//! password, and `Debug` shows no value that could be one.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use regex_lite::{Captures, Regex};

/// The properties that hold a certificate or a key instead of a path.
const INLINE_PEM: [&str; 4] = ["ssl.truststore.certificates", "ssl.ca.pem", "ssl.keystore.key", "ssl.key.pem"];

/// The properties that have not been used yet.
pub struct Properties(BTreeMap<String, String>);

/// How a client secures its connections. With neither part, it uses plaintext and does not log in.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Security {
    pub tls: Option<Tls>,
    pub sasl: Option<Sasl>,
}

/// The PEM files of a TLS client. They have not been read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// The trusted CAs, which are the machine's unless the properties name a file.
    pub ca: PathBuf,
    pub key_pair: Option<KeyPair>,
}

/// The files of a client certificate and its key, which can be the same file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPair {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// A login with a password.
#[derive(Clone, PartialEq, Eq)]
pub struct Sasl {
    pub mechanism: Mechanism,
    pub user: String,
    pub password: String,
}

/// A supported SASL mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mechanism {
    Plain,
    ScramSha256,
    ScramSha512,
}

impl Security {
    /// Returns the value of `security.protocol`.
    pub fn protocol(&self) -> &'static str {
        match (&self.sasl, &self.tls) {
            (None, None) => "PLAINTEXT",
            (None, Some(_)) => "SSL",
            (Some(_), None) => "SASL_PLAINTEXT",
            (Some(_), Some(_)) => "SASL_SSL",
        }
    }
}

impl Mechanism {
    /// Returns the value of `sasl.mechanism`.
    pub fn name(self) -> &'static str {
        match self {
            Mechanism::Plain => "PLAIN",
            Mechanism::ScramSha256 => "SCRAM-SHA-256",
            Mechanism::ScramSha512 => "SCRAM-SHA-512",
        }
    }
}

impl fmt::Debug for Sasl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sasl").field("mechanism", &self.mechanism).field("user", &self.user).finish_non_exhaustive()
    }
}

impl fmt::Debug for Properties {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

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
    /// Parses the text of a file.
    pub fn parse(text: &str) -> Result<Self, String> {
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

    /// Removes the properties of TLS and SASL that `security.protocol` calls for, and returns what they say.
    pub fn take_security(&mut self) -> Result<Security, String> {
        let protocol = self.take("security.protocol").map_or("PLAINTEXT".into(), |name| name.to_ascii_uppercase());
        if !["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"].contains(&protocol.as_str()) {
            return Err("security.protocol must be PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL".into());
        }
        let tls = protocol.ends_with("SSL").then(|| self.tls()).transpose()?;
        let sasl = protocol.starts_with("SASL").then(|| self.sasl()).transpose()?;
        Ok(Security { tls, sasl })
    }

    /// Returns the names of the properties that had no effect.
    pub fn unused(&self) -> Vec<&str> {
        self.0.keys().map(String::as_str).collect()
    }

    /// Removes a property, and returns its value.
    pub fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    fn tls(&mut self) -> Result<Tls, String> {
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
        let key_pair = match self.pem_store("keystore", "openssl pkcs12 -nodes -in FILE -out client.pem")? {
            Some(both) => Some(KeyPair { certificate: both.clone(), key: both }),
            None => match (self.take("ssl.certificate.location"), self.take("ssl.key.location")) {
                (None, None) => None,
                (Some(certificate), Some(key)) => Some(KeyPair { certificate: certificate.into(), key: key.into() }),
                _ => return Err("ssl.certificate.location and ssl.key.location belong together; give both".into()),
            },
        };
        Ok(Tls { ca, key_pair })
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
        let mut supported = [Mechanism::Plain, Mechanism::ScramSha256, Mechanism::ScramSha512].into_iter();
        supported.find(|mechanism| mechanism.name().eq_ignore_ascii_case(&name)).ok_or_else(|| {
            format!("{name} is not supported; set sasl.mechanism to PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512")
        })
    }

    fn sasl(&mut self) -> Result<Sasl, String> {
        let mechanism = self.mechanism()?;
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
        let login = user.zip(password).map(|(user, password)| Sasl { mechanism, user, password });
        login.ok_or_else(|| "the login is incomplete; set sasl.jaas.config, or sasl.username and sasl.password".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<(Security, String), String> {
        let mut properties = Properties::parse(text)?;
        let security = properties.take_security()?;
        Ok((security, properties.unused().join(",")))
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
            let sasl =
                Sasl { mechanism: Mechanism::Plain, user: "jürgen".into(), password: "a\"; username=b\\".into() };
            assert_eq!(load(text), Ok((Security { tls: None, sasl: Some(sasl) }, "acks".into())));
            assert!(!format!("{:?} {:?}", load(text), Properties::parse(text)).contains("username=b"));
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
