//! The client that sends one request at a time.

use std::io::IoSlice;
use std::time::{Duration, Instant};

use walrus_common::records::{PREFIX_BYTES, put_record};

use crate::connection::Connection;
use crate::protocol::frame::put_frame;
use crate::protocol::{Reply, Request, valid_name, valid_partition};
use crate::read_buffer::ReadBuffer;
use crate::{Appended, ClientConfig, ClientError, Fetched, Level, NodeId, Records, SeekTo, TopicSettings};

/// A connection that has been idle this long is checked before reuse. Sending to a broker that has since stopped would
/// leave the request's outcome unknown. Back-to-back requests skip the check.
const IDLE_BEFORE_CHECK: Duration = Duration::from_millis(1);

/// A blocking client that sends one request at a time.
///
/// After a connection error, the next call reconnects. Requests are never retried automatically.
#[derive(Debug)]
pub struct Client {
    config: ClientConfig,
    connection: Option<Connection>,
    /// The position of the latest connection's node in the configured list.
    node_index: usize,
    used_at: Instant,
    out: Vec<u8>,
    input: ReadBuffer,
    /// Size of the last reply. The caller borrows from it, so it is consumed only by the next call.
    reply_bytes: usize,
}

impl Client {
    /// Connects with the default timeouts.
    ///
    /// # Errors
    /// Those of [`Client::with_config`].
    pub fn connect(addr: &str) -> Result<Self, ClientError> {
        Client::with_config(ClientConfig::new(addr))
    }

    /// Connects with the given configuration.
    ///
    /// # Errors
    /// `Resolve`, `Refused` or `Connect` if no node can be reached. `Tls` if one side rejects the other's certificate.
    /// `Rejected` with the code `Unauthenticated` if the login fails, and `PasswordNeedsTls` or `BadRequest` if it is
    /// not attempted. With several nodes, also the error of asking one whether it is ready, such as `TimedOut`.
    pub fn with_config(config: ClientConfig) -> Result<Self, ClientError> {
        let connection = Connection::open(&config)?;
        Ok(Client {
            config,
            node_index: connection.index,
            connection: Some(connection),
            used_at: Instant::now(),
            out: Vec::new(),
            input: ReadBuffer::new(64 << 10),
            reply_bytes: 0,
        })
    }

    /// Returns the configured address.
    pub fn addr(&self) -> &str {
        &self.config.addr
    }

    /// Creates a topic. Succeeds if it already exists with the same settings.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `TopicExists` if the topic has other settings than those given.
    pub fn register(&mut self, topic: &str, settings: TopicSettings) -> Result<(), ClientError> {
        self.expect_ok(&Request::Register { topic, settings })
    }

    /// Appends one record, and returns once it is committed.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `UnknownTopic`, `DiskFull`, or `FrameTooLarge` above
    /// `--max-frame-bytes` (8 MiB by default). After `TimedOut`, `Closed`, `Io` or the codes `Timeout` and `Internal`,
    /// the record may have been stored.
    pub fn put(&mut self, topic: &str, payload: &[u8]) -> Result<(), ClientError> {
        self.expect_ok(&Request::Put { topic, payload })
    }

    /// Reads the next record and advances the cursor of `group`, or the shared cursor if `group` is `None`. Returns
    /// `None` if there is no new record.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `UnknownTopic` or `Corrupt`. If the reply is lost, a later call
    /// returns its record.
    pub fn get(&mut self, topic: &str, group: Option<&str>) -> Result<Option<&[u8]>, ClientError> {
        let addr = self.config.addr.clone();
        match self.call(&Request::Get { topic, group })? {
            Reply::Payload(payload) => Ok(Some(payload)),
            Reply::Ok => Ok(Some(&[])),
            Reply::Empty => Ok(None),
            _ => Err(unexpected(&addr, "GET")),
        }
    }

    /// Returns a topic's segments, leaders and settings as JSON.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `UnknownTopic`.
    pub fn state(&mut self, topic: &str) -> Result<&str, ClientError> {
        self.expect_json(&Request::State { topic })
    }

    /// Returns the node's metrics as JSON.
    ///
    /// # Errors
    /// Those of [`Client::call`].
    pub fn metrics(&mut self) -> Result<&str, ClientError> {
        self.expect_json(&Request::Metrics)
    }

    /// Returns the list of topics as JSON.
    ///
    /// # Errors
    /// Those of [`Client::call`].
    pub fn topics(&mut self) -> Result<&str, ClientError> {
        self.expect_json(&Request::Topics)
    }

    /// Appends records as one atomic batch, and returns once it is committed.
    ///
    /// # Errors
    /// Those of [`Client::put`], and the code `BadRequest` if there are no records.
    pub fn append<'r>(
        &mut self,
        topic: &str,
        records: impl IntoIterator<Item = &'r [u8]>,
    ) -> Result<Appended, ClientError> {
        let mut list = Vec::new();
        records.into_iter().for_each(|record| put_record(&mut list, record));
        let records = Records::parse(&list).map_err(|error| ClientError::BadRequest(error.to_string()))?;
        let addr = self.config.addr.clone();
        match self.call(&Request::Append { topic, records })? {
            Reply::Payload(payload) => Appended::parse(payload).map_err(|error| ClientError::not_walrus(&addr, error)),
            _ => Err(unexpected(&addr, "APPEND")),
        }
    }

    /// Reads up to `max_records` records and roughly `max_bytes` bytes from `offset`. At the end of the partition,
    /// waits up to `wait` for new records.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `UnknownTopic`, `OffsetOutOfRange` if `offset` is outside the log,
    /// `Corrupt` if no replica of the records is intact, or `BadRequest` if the topic has several partitions and `topic`
    /// does not name one, as `orders/0` does.
    pub fn fetch(
        &mut self,
        topic: &str,
        offset: u64,
        max_records: u64,
        max_bytes: u64,
        wait: Duration,
    ) -> Result<Fetched<'_>, ClientError> {
        let request = Request::Fetch { topic, offset, max_records, max_bytes: Some(max_bytes), wait_ms: wait_ms(wait) };
        let addr = self.config.addr.clone();
        match self.call(&request)? {
            Reply::Payload(payload) => Fetched::parse(payload).map_err(|error| ClientError::not_walrus(&addr, error)),
            _ => Err(unexpected(&addr, "FETCH")),
        }
    }

    /// Returns the offset from which a reader gets only new records, and all of each open transaction.
    ///
    /// # Errors
    /// Those of [`Client::fetch`].
    pub fn last_offset(&mut self, topic: &str) -> Result<u64, ClientError> {
        let addr = self.config.addr.clone();
        let Reply::Payload(payload) = self.call(&Request::FetchLast { topic })? else {
            return Err(unexpected(&addr, "FETCH"));
        };
        Fetched::parse(payload)
            .map(|fetched| fetched.next_offset)
            .map_err(|error| ClientError::not_walrus(&addr, error))
    }

    /// Breaks the connection as a crash would, so that the broker delivers the record again if the last call was a
    /// [`Client::get`]. The next call reconnects.
    pub fn abort(&mut self) {
        if let Some(connection) = self.connection.take() {
            // If the system refuses, the connection closes in the usual way.
            let _ = socket2::SockRef::from(connection.stream.socket()).set_linger(Some(Duration::ZERO));
        }
    }

    /// Sets a group's cursor.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `UnknownTopic`, `OffsetOutOfRange` if the offset is outside the log, or
    /// `BadRequest` if `group` is a Kafka group with members.
    pub fn seek(&mut self, topic: &str, group: &str, to: SeekTo) -> Result<(), ClientError> {
        self.expect_ok(&Request::Seek { topic, group, to })
    }

    /// Returns a topic's consumer groups, with their offsets and lag, as JSON.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `UnknownTopic`.
    pub fn groups(&mut self, topic: &str) -> Result<&str, ClientError> {
        self.expect_json(&Request::Groups { topic })
    }

    /// Returns the lag of every group in every topic, as a JSON array of
    /// [`GroupRow`](crate::protocol::status::GroupRow).
    ///
    /// # Errors
    /// Those of [`Client::call`].
    pub fn all_groups(&mut self) -> Result<&str, ClientError> {
        self.expect_json(&Request::AllGroups)
    }

    /// Deletes a group's cursor. Using the name again creates a new group.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `UnknownTopic`.
    pub fn delete_group(&mut self, topic: &str, group: &str) -> Result<(), ClientError> {
        self.expect_ok(&Request::DeleteGroup { topic, group })
    }

    /// Deletes a topic and its records.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `UnknownTopic`, or `BadRequest` for an internal topic.
    pub fn delete(&mut self, topic: &str) -> Result<(), ClientError> {
        self.expect_ok(&Request::Delete { topic })
    }

    /// Decommissions a node. It is removed once its replicas have moved to other nodes.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `BadRequest` if the node is not a member, or is the last one.
    pub fn leave(&mut self, node_id: NodeId) -> Result<(), ClientError> {
        self.expect_ok(&Request::Leave { node_id, lost: false })
    }

    /// Decommissions a node whose disk is lost. Records that no other node holds are reported as lost.
    ///
    /// # Errors
    /// Those of [`Client::leave`].
    pub fn leave_lost(&mut self, node_id: NodeId) -> Result<(), ClientError> {
        self.expect_ok(&Request::Leave { node_id, lost: true })
    }

    /// Returns the cluster's feature level and the levels that each node supports, as JSON.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `NotReady` or `Timeout` if the node cannot reach a majority.
    pub fn cluster_status(&mut self) -> Result<&str, ClientError> {
        self.expect_json(&Request::ClusterStatus)
    }

    /// Raises the cluster's feature level, by default to the highest that any node supports. This cannot be undone.
    /// Returns the previous and the new level as JSON.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `BadRequest` if a node does not support the level, or if it is below
    /// the current one.
    pub fn cluster_upgrade(&mut self, level: Option<Level>) -> Result<&str, ClientError> {
        self.expect_json(&Request::ClusterUpgrade { level })
    }

    /// Accepts the gaps that losses have left so far, so that they are no longer a problem. Returns the names of their
    /// partitions as JSON.
    ///
    /// # Errors
    /// Those of [`Client::call`].
    pub fn accept_loss(&mut self) -> Result<&str, ClientError> {
        self.expect_json(&Request::ClusterAcceptLoss)
    }

    /// Verifies a partition's first object in the bucket that ends after `offset`. Returns a
    /// [`VerifiedObject`](crate::protocol::status::VerifiedObject) as JSON, or `None` if there is none. The node
    /// downloads the whole object, so this may need a longer request timeout.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `NotReady` if the node cannot use the bucket.
    pub fn repair(&mut self, topic: &str, offset: u64, accepts_loss: bool) -> Result<Option<&str>, ClientError> {
        self.expect_json_or_empty(&Request::ClusterRepair { topic, offset, accepts_loss })
    }

    /// Resumes the transaction coordinators whose logs have lost records. This cannot be undone. Returns the names
    /// of their partitions as JSON.
    ///
    /// # Errors
    /// Those of [`Client::call`].
    pub fn accept_transaction_loss(&mut self) -> Result<&str, ClientError> {
        self.expect_json(&Request::ClusterAcceptTransactionLoss)
    }

    /// Checks that the broker responds.
    ///
    /// # Errors
    /// Those of [`Client::call`].
    pub fn ping(&mut self) -> Result<(), ClientError> {
        self.expect_ok(&Request::Ping)
    }

    /// Sends a request and waits for the reply.
    ///
    /// # Errors
    /// [`ClientError::retry`] says whether the request can be sent again.
    /// - `BadRequest` if a topic or group name is invalid. Nothing was sent.
    /// - Those of [`Client::with_config`], if the client has to reconnect. Nothing was sent.
    /// - `TimedOut`, `Closed` or `Io` if no reply arrives. The request may have taken effect.
    /// - `Tls`, `TlsRequired` or `NotWalrus` if the port does not accept the client, or the reply is malformed.
    /// - `Rejected` if the reply is `ERR`. Its [code](crate::ErrorCode) can be `NotReady`, `Timeout`, `Overloaded`,
    ///   `Internal`, `Unauthenticated` or `Forbidden`, or one that the request's method lists.
    pub fn call(&mut self, request: &Request<'_>) -> Result<Reply<'_>, ClientError> {
        check_names(request)?;
        self.out.clear();
        request.encode(&mut self.out);
        let timeout = self.config.request_timeout.saturating_add(server_wait(request));
        let addr = self.config.addr.clone();
        let body = self.exchange(timeout)?;
        match Reply::parse(body).map_err(|error| ClientError::not_walrus(&addr, error))? {
            Reply::Err { code, text } => Err(ClientError::Rejected { code, text: text.into() }),
            reply => Ok(reply),
        }
    }

    /// Sends `body` as one frame and returns the body of the reply without parsing it.
    ///
    /// # Errors
    /// The connection errors of [`Client::call`]. Names are not checked, and an `ERR` reply is returned as a body.
    pub fn call_raw(&mut self, body: &[u8]) -> Result<&[u8], ClientError> {
        self.out.clear();
        put_frame(&mut self.out, body);
        self.exchange(self.config.request_timeout)
    }

    /// Sends `self.out` and waits for one frame. Drops the connection on failure, because a late reply would be matched
    /// to the wrong request.
    fn exchange(&mut self, timeout: Duration) -> Result<&[u8], ClientError> {
        let mut connection = self.checked_connection()?;
        let fully_written = connection.write_all(&mut [IoSlice::new(&self.out)], Some(&mut self.input), timeout)?;
        let body_bytes = connection.read_frame(&mut self.input, timeout)?;
        self.used_at = Instant::now();
        self.reply_bytes = PREFIX_BYTES + body_bytes;
        let body = &self.input.filled()[PREFIX_BYTES..self.reply_bytes];
        self.connection = (fully_written && !self.config.should_reconnect(body)).then_some(connection);
        Ok(body)
    }

    /// Takes the current connection, or opens a new one if it is missing or stale.
    fn checked_connection(&mut self) -> Result<Connection, ClientError> {
        let idle = self.used_at.elapsed() > IDLE_BEFORE_CHECK;
        if let Some(connection) = self.connection.take()
            && !(idle && connection.is_stale())
        {
            self.input.consume(std::mem::take(&mut self.reply_bytes));
            return Ok(connection);
        }
        self.input.consume(self.input.filled().len());
        self.reply_bytes = 0;
        Connection::reopen(&self.config, Some(self.node_index)).inspect(|connection| self.node_index = connection.index)
    }

    pub(crate) fn expect_ok(&mut self, request: &Request<'_>) -> Result<(), ClientError> {
        let addr = self.config.addr.clone();
        match self.call(request)? {
            Reply::Ok => Ok(()),
            _ => Err(unexpected(&addr, request.verb().name())),
        }
    }

    fn expect_json(&mut self, request: &Request<'_>) -> Result<&str, ClientError> {
        let addr = self.config.addr.clone();
        self.expect_json_or_empty(request)?.ok_or_else(|| unexpected(&addr, request.verb().name()))
    }

    fn expect_json_or_empty(&mut self, request: &Request<'_>) -> Result<Option<&str>, ClientError> {
        let addr = self.config.addr.clone();
        let verb = request.verb().name();
        match self.call(request)? {
            Reply::Json(json) => std::str::from_utf8(json).map(Some).map_err(|_| unexpected(&addr, verb)),
            Reply::Empty => Ok(None),
            _ => Err(unexpected(&addr, verb)),
        }
    }
}

/// Validates names before sending, because a name with a space would change the meaning of the request.
pub(crate) fn check_names(request: &Request<'_>) -> Result<(), ClientError> {
    let (topic, group) = match *request {
        Request::Get { topic, group } => (topic, group),
        Request::Seek { topic, group, .. }
        | Request::DeleteGroup { topic, group }
        | Request::Take { topic, group, .. }
        | Request::Ack { topic, group, .. } => (topic, Some(group)),
        Request::Register { topic, .. }
        | Request::Put { topic, .. }
        | Request::State { topic }
        | Request::ClusterRepair { topic, .. }
        | Request::Groups { topic }
        | Request::Append { topic, .. }
        | Request::Fetch { topic, .. }
        | Request::FetchLast { topic }
        | Request::Delete { topic } => (topic, None),
        Request::Metrics
        | Request::Topics
        | Request::ShareGroup { .. }
        | Request::Leave { .. }
        | Request::AllGroups
        | Request::ClusterStatus
        | Request::ClusterAcceptLoss
        | Request::ClusterAcceptTransactionLoss
        | Request::ClusterUpgrade { .. }
        | Request::Ping => return Ok(()),
    };
    let needs_topic = matches!(request, Request::Register { .. } | Request::Delete { .. });
    let checked = if needs_topic { check_name("topic", topic) } else { check_partition(topic) };
    checked?;
    group.map_or(Ok(()), |group| check_name("group", group))
}

/// Validates the name of a topic or of one of its partitions.
pub(crate) fn check_partition(topic: &str) -> Result<(), ClientError> {
    if valid_partition(topic.as_bytes()) { Ok(()) } else { check_name("topic", topic) }
}

fn check_name(what: &str, name: &str) -> Result<(), ClientError> {
    if valid_name(name.as_bytes()) {
        return Ok(());
    }
    Err(ClientError::BadRequest(format!(
        "invalid {what} name `{}`; use 1 to 249 of the characters A-Z a-z 0-9 . _ -",
        name.escape_debug()
    )))
}

pub(crate) fn wait_ms(wait: Duration) -> Option<u64> {
    Some(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)).filter(|wait_ms| *wait_ms > 0)
}

/// Returns how long the request allows the broker to wait before replying.
fn server_wait(request: &Request<'_>) -> Duration {
    match request {
        Request::Fetch { wait_ms: Some(wait_ms), .. } | Request::Take { wait_ms: Some(wait_ms), .. } => {
            Duration::from_millis(*wait_ms)
        }
        _ => Duration::ZERO,
    }
}

pub(crate) fn unexpected(addr: &str, verb: &str) -> ClientError {
    ClientError::NotWalrus { addr: addr.into(), reason: format!("unexpected reply to {verb}") }
}
