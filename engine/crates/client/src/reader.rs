//! Sequential reading of a partition, with prefetching.

use std::io::IoSlice;
use std::net::Shutdown;
use std::time::Duration;

use walrus_common::records::PREFIX_BYTES;

use crate::client::{check_names, unexpected};
use crate::connection::{ClientConfig, Connection};
use crate::error::ClientError;
use crate::protocol::reply::Fetched;
use crate::protocol::{Reply, Request};
use crate::read_buffer::ReadBuffer;

/// Upper bound on the batch size for which buffer space is allocated up front.
const BUFFER_BYTES_MAX: u64 = 4 << 20;

/// The start offset and fetch limits of a [`Reader`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReaderConfig {
    /// First offset to read.
    pub offset: u64,
    /// Maximum number of records per batch. Default: unlimited.
    pub max_records: u64,
    /// Approximate maximum size of a batch in bytes. Default 1 MiB.
    pub max_bytes: u64,
    /// How long the broker waits for new records at the end of the partition. Default 500 ms.
    pub wait: Duration,
}

impl Default for ReaderConfig {
    fn default() -> Self {
        ReaderConfig { offset: 0, max_records: u64::MAX, max_bytes: 1 << 20, wait: Duration::from_millis(500) }
    }
}

/// Reads a partition sequentially by offset. It requests the next batch before returning the current one, so that the
/// broker and the caller work in parallel.
#[derive(Debug)]
pub struct Reader {
    client: ClientConfig,
    config: ReaderConfig,
    topic: String,
    connection: Connection,
    out: Vec<u8>,
    input: ReadBuffer,
    /// Size of the reply that the caller is borrowing.
    borrowed_bytes: usize,
    /// True while a request is in flight.
    in_flight: bool,
}

impl Reader {
    /// Connects. No request is sent until [`Reader::next_batch`] is called.
    ///
    /// # Errors
    /// Those of [`Client::with_config`](crate::Client::with_config). The topic is not checked yet.
    pub fn open(client: ClientConfig, topic: &str, config: ReaderConfig) -> Result<Self, ClientError> {
        let connection = Connection::open(&client)?;
        // The buffer grows on demand.
        let input = ReadBuffer::new(2 * config.max_bytes.min(BUFFER_BYTES_MAX) as usize);
        Ok(Reader {
            client,
            config,
            topic: topic.into(),
            connection,
            out: Vec::new(),
            input,
            borrowed_bytes: 0,
            in_flight: false,
        })
    }

    /// Returns the offset from which the next batch is read.
    pub fn next_offset(&self) -> u64 {
        self.config.offset
    }

    /// Returns the next batch, which is empty if no record arrived within [`ReaderConfig::wait`]. After an error,
    /// calling it again resumes at the same offset.
    ///
    /// The broker skips the markers and aborted records of transactions, and stops at an open one. It also skips
    /// the offsets that compaction has removed. A batch can therefore start after the requested offset although
    /// nothing was lost, and an empty batch is the end of the partition only if [`Reader::next_offset`] has not
    /// advanced.
    ///
    /// # Errors
    /// Those of [`Client::fetch`](crate::Client::fetch). After `Closed` or `Io`, it first tries once more on a new
    /// connection.
    pub fn next_batch(&mut self) -> Result<Fetched<'_>, ClientError> {
        self.input.consume(std::mem::take(&mut self.borrowed_bytes));
        let before = self.input.filled().len();
        let body_bytes = match self.receive() {
            Err(error @ ClientError::TimedOut { .. }) => {
                // If no bytes arrived at all, the connection may be dead, so force a reconnect. Otherwise it is only
                // slow.
                if self.input.filled().len() == before {
                    let _ = self.connection.stream.socket().shutdown(Shutdown::Both);
                }
                return Err(error);
            }
            // The broker closes idle connections. A fetch has no side effects, so it is safe to repeat.
            Err(ClientError::Closed { .. } | ClientError::Io { .. }) => {
                self.connection = Connection::reopen(&self.client, Some(self.connection.index))?;
                self.input.consume(self.input.filled().len());
                self.in_flight = false;
                self.receive()?
            }
            received => received?,
        };
        self.in_flight = false;
        self.borrowed_bytes = PREFIX_BYTES + body_bytes;
        let Reader { client, config, topic, connection, out, input, in_flight, .. } = self;
        let body = &input.filled()[PREFIX_BYTES..PREFIX_BYTES + body_bytes];
        if client.should_reconnect(body) {
            // The next call reconnects.
            let _ = connection.stream.socket().shutdown(Shutdown::Both);
        }
        let fetched = parse(body, &client.addr)?;
        config.offset = fetched.next_offset;
        *in_flight = send_fetch(connection, client, out, topic, config).is_ok();
        if !*in_flight {
            // The request may be partly written. The next call reconnects.
            let _ = connection.stream.socket().shutdown(Shutdown::Both);
        }
        Ok(fetched)
    }

    /// Sends a request unless one is in flight, waits for the reply, and returns the length of its body.
    fn receive(&mut self) -> Result<usize, ClientError> {
        if !self.in_flight {
            let Reader { client, config, topic, connection, out, .. } = self;
            send_fetch(connection, client, out, topic, config)?;
            self.in_flight = true;
        }
        self.connection.read_frame(&mut self.input, self.client.request_timeout.saturating_add(self.config.wait))
    }
}

fn parse<'b>(body: &'b [u8], addr: &str) -> Result<Fetched<'b>, ClientError> {
    match Reply::parse(body) {
        Ok(Reply::Payload(payload)) => Fetched::parse(payload).map_err(|error| ClientError::not_walrus(addr, error)),
        Ok(Reply::Err { code, text }) => Err(ClientError::Rejected { code, text: text.into() }),
        Ok(_) => Err(unexpected(addr, "FETCH")),
        Err(error) => Err(ClientError::not_walrus(addr, error)),
    }
}

/// Sends the request for the batch at `config.offset`.
fn send_fetch(
    connection: &mut Connection,
    client: &ClientConfig,
    out: &mut Vec<u8>,
    topic: &str,
    config: &ReaderConfig,
) -> Result<(), ClientError> {
    let wait_ms = u64::try_from(config.wait.as_millis()).unwrap_or(u64::MAX);
    let request = Request::Fetch {
        topic,
        offset: config.offset,
        max_records: config.max_records,
        max_bytes: Some(config.max_bytes),
        wait_ms: (wait_ms > 0).then_some(wait_ms),
    };
    check_names(&request)?;
    out.clear();
    request.encode(out);
    connection.write_all(&mut [IoSlice::new(out)], None, client.request_timeout).map(|_| ())
}
