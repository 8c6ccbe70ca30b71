//! The cluster from which a mirror copies. The mirror never writes to it.

use std::path::PathBuf;

use kafka_protocol::ResponseError;
use walrus_client::{ClientConfig, ClientTls, KeyPairPaths, Login, Password};
use walrus_properties::{KeyPair, Properties, Sasl, Security, Tls};
use walrus_security::Scram;

use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, Mechanism};
use crate::session::Session;

#[derive(Debug, clap::Args)]
pub(super) struct SourceArgs {
    /// Address of a broker of the source, or a comma-separated list
    #[arg(long, value_name = "HOST:PORT")]
    from: Option<String>,
    /// A client.properties with the TLS and SASL settings of the source, and optionally its bootstrap.servers
    #[arg(long, value_name = "FILE")]
    from_config: Option<PathBuf>,
}

impl SourceArgs {
    pub(super) fn connect(&self, session: &Session) -> Result<Source, Failure> {
        // The credentials for Walrus must never reach the source, so only the timeouts are taken over.
        let mut config = ClientConfig {
            connect_timeout: session.config.connect_timeout,
            request_timeout: session.config.request_timeout,
            ..ClientConfig::default()
        };
        let mut addr = self.from.clone();
        let mut mechanism = None;
        if let Some(file) = &self.from_config {
            let path = file.display();
            let text =
                std::fs::read_to_string(file).map_err(|error| Failure::File { path: path.to_string(), error })?;
            let invalid = |problem| Failure::Usage(format!("{path}: {problem}"));
            let mut properties = Properties::parse(&text).map_err(invalid)?;
            addr = addr.or_else(|| properties.take("bootstrap.servers"));
            mechanism = apply(properties.take_security().map_err(invalid)?, &mut config).map_err(invalid)?;
            let unused = properties.unused().join(", ");
            if !unused.is_empty() {
                session.output.note(&format!("{path}: these properties have no effect: {unused}"));
            }
        }
        config.addr = addr.ok_or_else(|| Failure::Usage("the source is missing; add --from HOST:PORT".into()))?;
        Source::connect(config, mechanism)
    }
}

/// Sets the TLS and the login of `config`, and returns the SASL mechanism if there is a login.
fn apply(security: Security, config: &mut ClientConfig) -> Result<Option<Mechanism>, String> {
    if let Some(Tls { ca, key_pair }) = security.tls {
        let own = key_pair.map(|KeyPair { certificate, key }| KeyPairPaths { certificate, key });
        config.tls = Some(ClientTls::load(&ca, own.as_ref()).map_err(|error| error.to_string())?);
    }

    let Some(Sasl { mechanism, user, password }) = security.sasl else { return Ok(None) };
    config.login = Some(Login { user, password: Password::new(password) });
    Ok(Some(match mechanism {
        walrus_properties::Mechanism::Plain => Mechanism::Plain,
        walrus_properties::Mechanism::ScramSha256 => Mechanism::Scram(Scram::Sha256),
        walrus_properties::Mechanism::ScramSha512 => Mechanism::Scram(Scram::Sha512),
    }))
}

/// Connections to the source. Its errors become [`Failure::Source`], so that they name the right cluster.
#[derive(Debug)]
pub(super) struct Source {
    config: ClientConfig,
    mechanism: Option<Mechanism>,
    cluster: Cluster,
}

impl Source {
    fn connect(config: ClientConfig, mechanism: Option<Mechanism>) -> Result<Self, Failure> {
        let cluster = Cluster::connect_with(&config, mechanism).map_err(Failure::Source)?;
        Ok(Source { config, mechanism, cluster })
    }

    /// Opens separate connections, for another thread.
    pub(super) fn connect_again(&self) -> Result<Self, Failure> {
        Self::connect(self.config.clone(), self.mechanism)
    }

    /// Returns the client, for a caller that says itself which cluster its errors are about.
    pub(super) fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    pub(super) fn query<T>(&mut self, query: impl FnOnce(&mut Cluster) -> Result<T, KafkaError>) -> Result<T, Failure> {
        query(&mut self.cluster).map_err(Failure::Source)
    }
}

/// Describes an error of the source. Its usual remedy is replaced, because that is about Walrus and its flags.
pub(crate) fn explain(error: &KafkaError) -> String {
    use ResponseError as Code;
    let remedy = match (error, error.code()) {
        (KafkaError::Connect { .. } | KafkaError::Connection { .. }, _) => {
            "check --from, the addresses that the brokers advertise, and security.protocol in --from-config"
        }
        (KafkaError::Security(_), _) | (_, Some(Code::SaslAuthenticationFailed | Code::UnsupportedSaslMechanism)) => {
            "check the TLS and SASL settings in --from-config"
        }
        (_, Some(Code::TopicAuthorizationFailed | Code::GroupAuthorizationFailed)) => {
            "its user needs Read and DescribeConfigs on the topics, Describe on the groups, and DescribeConfigs on the \
             share groups"
        }
        (_, Some(Code::UnstableOffsetCommit)) => "wait until the group's open transaction has ended",
        (KafkaError::Protocol(_), _) => "it must be compatible with Kafka 2.8 or later",
        _ => "check its brokers, then run the command again",
    };
    let text = error.to_string();
    let end = ["; ", " (see --", ", or remove --"].iter().filter_map(|start| text.find(start)).min();
    format!("source cluster: {}; {remedy}", &text[..end.unwrap_or(text.len())])
}
