//! One connection to one node: framing, version negotiation and the login.

use std::any::Any;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{
    ApiKey, ApiVersionsRequest, FindCoordinatorRequest, RequestHeader, ResponseHeader, SaslAuthenticateRequest,
    SaslAuthenticateResponse, SaslHandshakeRequest,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use walrus_client::{ClientConfig, Login, TokenSource};
use walrus_security::sasl::ScramClient;
use walrus_security::tls::ClientStream;
use walrus_security::{Scram, SecurityError, token};

use super::coordinators::BATCHED_LOOKUP;
use super::{KafkaError, check, text};
use crate::failure::{ADD_TLS, CHECK_TLS};

/// The highest versions that the CLI uses of some APIs. Later ones replace topic names with ids, or one group with a
/// list, so callers would have to fill in different fields depending on the broker.
const VERSION_LIMITS: [(ApiKey, i16); 7] = [
    (ApiKey::Produce, 11),
    (ApiKey::Fetch, 12),
    (ApiKey::OffsetCommit, 9),
    (ApiKey::OffsetFetch, 7),
    (ApiKey::FindCoordinator, BATCHED_LOOKUP),
    (ApiKey::DeleteTopics, 5),
    (ApiKey::ApiVersions, 0),
];

/// A healthy node answers these from memory, so they get the short connect timeout and skip a stalled node quickly.
const QUICK: [ApiKey; 4] = [ApiKey::ApiVersions, ApiKey::SaslHandshake, ApiKey::Metadata, ApiKey::FindCoordinator];

/// How long a request waits for the socket before a second connection checks that the node is still running.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum size of a response. The first bytes of other protocols, such as `HTTP`, read as a larger one.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// A SASL mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mechanism {
    Plain,
    Scram(Scram),
}

impl Mechanism {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Mechanism::Plain => "PLAIN",
            Mechanism::Scram(scram) => scram.name(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Connection {
    stream: ClientStream,
    addr: String,
    versions: Vec<ApiVersion>,
    /// The correlation id of the latest request.
    correlation_id: i32,
    /// Number of requests whose responses have not been read.
    unanswered: i32,
    /// Shortly before the end of the session, if it has one.
    replace_at: Option<Instant>,
}

/// Opens a socket. Every connection of the Kafka client starts here.
fn open_socket(addr: &str, config: &ClientConfig) -> io::Result<ClientStream> {
    let mut result = Err(io::Error::new(io::ErrorKind::NotFound, "the host name has no address"));
    for resolved in addr.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&resolved, config.connect_timeout));
    }
    let stream = match &config.tls {
        Some(tls) => tls.connect_to(addr, result?, config.connect_timeout)?,
        None => result?.into(),
    };
    stream.socket().set_nodelay(true)?;
    stream.socket().set_write_timeout(Some(PROBE_INTERVAL.min(config.request_timeout)))?;
    Ok(stream)
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

fn tls_failed(addr: &str, error: &io::Error) -> KafkaError {
    KafkaError::Security(format!("TLS with {addr} failed: {error}{CHECK_TLS}"))
}

impl Connection {
    /// Connects to `addr` and logs in. A user may have only one SCRAM mechanism, and the broker does not reveal which,
    /// so this tries `mechanisms` in order and leaves the one that worked first.
    pub(super) fn open(addr: &str, config: &ClientConfig, mechanisms: &mut [Mechanism]) -> Result<Self, KafkaError> {
        if let Some(source) = &config.token {
            return Self::connect(addr, config)?.log_in_with_token(source, config);
        }
        let Some(login) = &config.login else { return Self::connect(addr, config) };
        let attempt = |mechanism| Self::connect(addr, config)?.log_in(mechanism, login, config);
        match attempt(mechanisms[0]) {
            Err(error) if mechanisms.len() > 1 && error.code() == Some(ResponseError::SaslAuthenticationFailed) => {
                attempt(mechanisms[1]).inspect(|_| mechanisms.reverse())
            }
            result => result,
        }
    }

    /// Returns true if the listener expects a login. It closes other connections without saying why.
    pub(super) fn expects_login(addr: &str, config: &ClientConfig) -> bool {
        Self::connect(addr, config)
            .and_then(|mut connection| connection.start_login(Mechanism::Scram(Scram::Sha256), config))
            .is_ok()
    }

    fn start_login(&mut self, mechanism: Mechanism, config: &ClientConfig) -> Result<(), KafkaError> {
        if self.version::<SaslHandshakeRequest>().is_ok() {
            let response =
                self.call(&SaslHandshakeRequest::default().with_mechanism(text(mechanism.name())), config)?;
            if response.error_code != ResponseError::IllegalSaslState.code() {
                let offered: Vec<&str> = response.mechanisms.iter().map(StrBytes::as_str).collect();
                let message = format!("the listener offers {}, but not {}", offered.join(" and "), mechanism.name());
                return check(response.error_code, Some(&message));
            }
        }
        Err(KafkaError::Security(format!("{} does not use passwords; remove --user and --password-file", self.addr)))
    }

    fn log_in(mut self, mechanism: Mechanism, login: &Login, config: &ClientConfig) -> Result<Self, KafkaError> {
        self.start_login(mechanism, config)?;
        let failed = |error: SecurityError| KafkaError::Security(format!("failed to log in: {error}"));
        let mut send = |message: Vec<u8>| {
            let response = self.authenticate(message.into(), config)?;
            check(response.error_code, response.error_message.as_deref()).map(|()| response.auth_bytes)
        };
        let Mechanism::Scram(scram) = mechanism else {
            // RFC 4616, without an authorization id.
            send([b"\0", login.user.as_bytes(), b"\0", login.password.expose()].concat())?;
            return Ok(self);
        };
        let (mut client, first) = ScramClient::start(scram, &login.user, &login.password).map_err(failed)?;
        let proof = client.answer(&send(first)?).map_err(failed)?;
        client.finish(&send(proof)?).map_err(failed)?;
        Ok(self)
    }

    fn log_in_with_token(mut self, source: &TokenSource, config: &ClientConfig) -> Result<Self, KafkaError> {
        if !self.stream.is_confidential().unwrap_or(false) {
            return Err(KafkaError::Security(format!("sending a token to {} needs TLS{ADD_TLS}", self.addr)));
        }
        if self.call(&SaslHandshakeRequest::default().with_mechanism(text("OAUTHBEARER")), config)?.error_code != 0 {
            let remedy = "start it with --oauth-issuer, or remove --token-file";
            return Err(KafkaError::Security(format!("{} does not accept tokens; {remedy}", self.addr)));
        }
        let current = source.fetch().map_err(|error| KafkaError::Security(error.to_string()))?;
        let message = Bytes::copy_from_slice(token::sasl_message(current.expose()).expose());
        let response = self.authenticate(message, config)?;
        check(response.error_code, response.error_message.as_deref()).map(|()| self)
    }

    /// Sends one SASL message, and notes the session's lifetime (KIP-368).
    fn authenticate(&mut self, message: Bytes, config: &ClientConfig) -> Result<SaslAuthenticateResponse, KafkaError> {
        let sent_at = Instant::now();
        let response = self.call(&SaslAuthenticateRequest::default().with_auth_bytes(message), config)?;
        let lifetime_ms = u64::try_from(response.session_lifetime_ms).ok().filter(|ms| *ms > 0);
        self.replace_at = lifetime_ms.and_then(|ms| sent_at.checked_add(Duration::from_millis(ms - ms / 10)));
        Ok(response)
    }

    /// Returns true if the next request should use a new connection. After the session's end, the node would close
    /// this one and count a failed login, which can raise an alert.
    pub(super) fn is_expiring(&self) -> bool {
        self.replace_at.is_some_and(|at| at <= Instant::now())
    }

    /// Connects to `addr` and asks for the node's API versions.
    fn connect(addr: &str, config: &ClientConfig) -> Result<Self, KafkaError> {
        let stream = open_socket(addr, config).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => tls_failed(addr, &error),
            _ => KafkaError::Connect { addr: addr.into(), error },
        })?;
        let versions = vec![ApiVersion::default().with_api_key(ApiKey::ApiVersions as i16)];
        let mut connection =
            Connection { stream, addr: addr.into(), versions, correlation_id: 0, unanswered: 0, replace_at: None };
        let response = connection.call(&ApiVersionsRequest::default(), config)?;
        check(response.error_code, None)?;
        connection.versions = response.api_keys;
        Ok(connection)
    }

    /// Sends a request and waits for its response. The connection is unusable after an error.
    pub(super) fn call<R: Request + Any>(
        &mut self,
        request: &R,
        config: &ClientConfig,
    ) -> Result<R::Response, KafkaError> {
        assert!(self.is_idle(), "the next response belongs to an earlier request");
        let version = self.send(request, config)?;
        self.receive::<R>(version, config)
    }

    /// Returns true if all responses have been read.
    pub(super) fn is_idle(&self) -> bool {
        self.unanswered == 0
    }

    /// Sends a request, and returns its version. The connection is unusable after an error.
    pub(super) fn send<R: Request + Any>(&mut self, request: &R, config: &ClientConfig) -> Result<i16, KafkaError> {
        let mut version = self.version::<R>()?;
        if (request as &dyn Any)
            .downcast_ref::<FindCoordinatorRequest>()
            .is_some_and(|it| it.coordinator_keys.is_empty())
        {
            // Later versions have only the list of keys.
            version = version.min(BATCHED_LOOKUP - 1);
        }

        // A salted password is enough to log in.
        if R::KEY == ApiKey::AlterUserScramCredentials as i16 && self.stream.is_confidential().is_ok_and(|is| !is) {
            return Err(KafkaError::Security(format!("changing users through {} needs TLS{ADD_TLS}", self.addr)));
        }

        let frame = self.encode(request, version)?;
        self.unanswered += 1;
        self.write_request(&frame, config).map_err(|error| self.failed(error))?;
        Ok(version)
    }

    /// Waits for the response to the oldest unanswered request. The connection is unusable after an error.
    pub(super) fn receive<R: Request>(
        &mut self,
        version: i16,
        config: &ClientConfig,
    ) -> Result<R::Response, KafkaError> {
        let is_quick = QUICK.iter().any(|&key| key as i16 == R::KEY);
        let mut body = self.read_response(is_quick, config).map_err(|error| self.failed(error))?;
        self.unanswered -= 1;

        let invalid = |cause: String| {
            KafkaError::Protocol(format!("invalid response from {}: {cause}; check that it is a broker", self.addr))
        };
        let header = ResponseHeader::decode(&mut body, R::Response::header_version(version))
            .map_err(|error| invalid(error.to_string()))?;
        if header.correlation_id != self.correlation_id.wrapping_sub(self.unanswered) {
            return Err(invalid("wrong correlation id".into()));
        }
        R::Response::decode(&mut body, version).map_err(|error| invalid(error.to_string()))
    }

    fn failed(&self, error: io::Error) -> KafkaError {
        let error = match error.kind() {
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
            io::ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "the broker closed the connection"),
            io::ErrorKind::InvalidData if self.stream.is_tls() => return tls_failed(&self.addr, &error),
            io::ErrorKind::Unsupported => {
                return KafkaError::Security(format!("{} accepts only TLS connections{ADD_TLS}", self.addr));
            }
            _ => error,
        };
        KafkaError::Connection { addr: self.addr.clone(), error }
    }

    /// Returns the highest version of the API that both sides support.
    pub(super) fn version<R: Request>(&self) -> Result<i16, KafkaError> {
        let limit = VERSION_LIMITS.iter().find(|(key, _)| *key as i16 == R::KEY);
        let highest = limit.map_or(R::VERSIONS.max, |&(_, limit)| limit);
        let served = self.versions.iter().find(|api| api.api_key == R::KEY);
        let common = served.map(|api| api.min_version.max(R::VERSIONS.min)..=api.max_version.min(highest));
        common.and_then(Iterator::max).ok_or_else(|| {
            let api = ApiKey::try_from(R::KEY).map_or_else(|()| R::KEY.to_string(), |key| format!("{key:?}"));
            KafkaError::Protocol(format!(
                "{} does not support the {api} API; upgrade the nodes, then run `walrus-cli cluster upgrade`",
                self.addr
            ))
        })
    }

    fn encode<R: Request>(&mut self, request: &R, version: i16) -> Result<Vec<u8>, KafkaError> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version)
            .with_correlation_id(self.correlation_id)
            .with_client_id(Some(StrBytes::from_static_str("walrus-cli")));
        let mut frame = vec![0; 4];
        header
            .encode(&mut frame, R::header_version(version))
            .and_then(|()| request.encode(&mut frame, version))
            .map_err(|error| KafkaError::Protocol(format!("failed to encode a request: {error}")))?;
        let body_bytes = (frame.len() - 4) as u32;
        frame[..4].copy_from_slice(&body_bytes.to_be_bytes());
        Ok(frame)
    }

    /// Repeats an `operation` whose socket times out after [`PROBE_INTERVAL`]. A frozen node keeps its connections
    /// open, so only a probe tells it from a slow one before the request timeout.
    fn with_probes<T>(
        &mut self,
        config: &ClientConfig,
        mut operation: impl FnMut(&mut ClientStream) -> io::Result<T>,
    ) -> io::Result<T> {
        let started = Instant::now();
        loop {
            let error = match operation(&mut self.stream) {
                Ok(value) => return Ok(value),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => error,
            };
            if !is_timeout(&error) || started.elapsed() >= config.request_timeout {
                return Err(error);
            }
            if let Err(KafkaError::Connect { error, .. } | KafkaError::Connection { error, .. }) =
                Connection::connect(&self.addr, config)
                && is_timeout(&error)
            {
                return Err(error);
            }
        }
    }

    fn write_request(&mut self, mut frame: &[u8], config: &ClientConfig) -> io::Result<()> {
        while !frame.is_empty() {
            match self.with_probes(config, |stream| stream.write(frame))? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => frame = &frame[written..],
            }
        }
        self.with_probes(config, Write::flush)
    }

    /// Fails with `Unsupported` if the answer is a TLS alert, which is how a TLS port answers plaintext.
    fn read_response(&mut self, is_quick: bool, config: &ClientConfig) -> io::Result<Bytes> {
        let mut prefix = [0; 4];
        if !is_quick {
            self.stream.socket().set_read_timeout(Some(PROBE_INTERVAL.min(config.request_timeout)))?;
            self.with_probes(config, |stream| stream.read_exact(&mut prefix[..1]))?;
        }
        // A running node does not pause within a response.
        self.stream.socket().set_read_timeout(Some(config.connect_timeout))?;
        self.stream.read_exact(&mut prefix[usize::from(!is_quick)..])?;
        if matches!(prefix, [0x15, 0x03, _, 0x00]) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let body_bytes = u32::from_be_bytes(prefix) as usize;
        if body_bytes > RESPONSE_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the port does not speak the Kafka protocol"));
        }
        let mut body = Vec::with_capacity(body_bytes);
        if (&mut self.stream).take(body_bytes as u64).read_to_end(&mut body)? < body_bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(body.into())
    }
}
