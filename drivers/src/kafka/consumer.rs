//! Reads one partition in order, or a consumer group's share of a topic. librdkafka checks the CRCs.

use std::ffi::{CStr, c_int, c_void};
use std::ptr;
use std::time::{Duration, Instant};

use rdkafka::client::{Client, DefaultClientContext};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::error::KafkaError;
use rdkafka::types::{RDKafkaRespErr, RDKafkaType};
use rdkafka::{ClientConfig, Message, bindings as sys};

use super::session::{c_name, client};
use super::{ADMIN_TIMEOUT, kafka_error};
use crate::{Consumer, DriverError, GroupMember};

/// Maximum number of records that a group member takes in one `fetch`.
const GROUP_RECORDS_MAX: usize = 500;

/// Reads one partition.
pub(super) struct KafkaConsumer {
    /// Keeps the native client alive until `drop` has released the topic handle.
    _client: Client<DefaultClientContext>,
    topic: *mut sys::rd_kafka_topic_t,
    partition: i32,
    /// The start offset, until the first `fetch` starts the consumer. This avoids prefetching before then.
    start: Option<i64>,
}

// SAFETY: librdkafka's handles may be used from any thread, and this one has a single owner.
unsafe impl Send for KafkaConsumer {}

impl KafkaConsumer {
    /// Creates a consumer at the start of the partition, or at its current end.
    pub(super) fn new(
        config: &ClientConfig,
        (topic, partition): (&str, i32),
        at_end: bool,
    ) -> Result<KafkaConsumer, DriverError> {
        let client = client(config, RDKafkaType::RD_KAFKA_CONSUMER, 0)?;
        let (low, high) = watermarks(&client, (topic, partition))?;
        let name = c_name(topic)?;
        // SAFETY: client and name are alive; no configuration means the client's own.
        let handle = unsafe { sys::rd_kafka_topic_new(client.native_ptr(), name.as_ptr(), ptr::null_mut()) };
        if handle.is_null() {
            return Err(DriverError::System(format!("failed to create a librdkafka handle for topic {topic}")));
        }
        Ok(KafkaConsumer { _client: client, topic: handle, partition, start: Some(if at_end { high } else { low }) })
    }
}

/// Returns the partition's log start offset and high watermark. Retries while its leader is not ready yet.
pub(super) fn watermarks(
    client: &Client<DefaultClientContext>,
    (topic, partition): (&str, i32),
) -> Result<(i64, i64), DriverError> {
    let deadline = Instant::now() + ADMIN_TIMEOUT;
    let mut is_leader_ready = false;
    loop {
        match client.fetch_watermarks(topic, partition, Duration::from_secs(5)) {
            // librdkafka sends a request for each offset. If the leader becomes ready between them, it can drop the
            // error of the first, and return the high watermark twice.
            Ok((low, high)) if low == high && high > 0 && !is_leader_ready => is_leader_ready = true,
            Ok(offsets) => return Ok(offsets),
            Err(error) if Instant::now() >= deadline => {
                return Err(kafka_error(&format!("fetching the offsets of {topic}"), &error));
            }
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

/// State that `fetch` shares with the message callback.
struct Sink<'a> {
    records: usize,
    error: Option<String>,
    accept: &'a mut dyn FnMut(&[u8]),
    joined: Vec<u8>,
}

/// Called by librdkafka, on the thread that fetches, once for each message.
unsafe extern "C" fn on_message(message: *mut sys::rd_kafka_message_t, sink: *mut c_void) {
    // SAFETY: librdkafka passes a live message and the opaque of `fetch`, which waits for us.
    let (message, sink) = unsafe { (&*message, &mut *sink.cast::<Sink<'_>>()) };
    if message.err == RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR {
        let bytes = |start: *mut c_void, len| {
            // SAFETY: not null, `len` bytes, alive and unchanged until this callback returns.
            (!start.is_null()).then(|| unsafe { std::slice::from_raw_parts(start.cast::<u8>(), len) })
        };
        (sink.accept)(rejoin(
            bytes(message.key, message.key_len),
            bytes(message.payload, message.len),
            &mut sink.joined,
        ));
        sink.records += 1;
    } else if !is_transient(message.err) {
        // SAFETY: a static string of librdkafka.
        let text = unsafe { CStr::from_ptr(sys::rd_kafka_err2str(message.err)) };
        sink.error.get_or_insert_with(|| text.to_string_lossy().into_owned());
    }
}

/// Returns the record that the producer split into `key` and `value`.
fn rejoin<'a>(key: Option<&[u8]>, value: Option<&'a [u8]>, buffer: &'a mut Vec<u8>) -> &'a [u8] {
    let value = value.unwrap_or_default();
    let Some(key) = key else { return value };
    buffer.clear();
    buffer.extend_from_slice(key);
    buffer.extend_from_slice(value);
    buffer
}

/// Returns true for end of partition, and for connection errors from which librdkafka recovers by itself.
fn is_transient(error: RDKafkaRespErr) -> bool {
    matches!(
        error,
        RDKafkaRespErr::RD_KAFKA_RESP_ERR__PARTITION_EOF
            | RDKafkaRespErr::RD_KAFKA_RESP_ERR__TRANSPORT
            | RDKafkaRespErr::RD_KAFKA_RESP_ERR__ALL_BROKERS_DOWN
            | RDKafkaRespErr::RD_KAFKA_RESP_ERR__RESOLVE
    )
}

impl Consumer for KafkaConsumer {
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
        if let Some(offset) = self.start {
            // SAFETY: the handle is alive; `drop` stops what is started here.
            if unsafe { sys::rd_kafka_consume_start(self.topic, self.partition, offset) } != 0 {
                return Err(DriverError::System("failed to start the librdkafka consumer".into()));
            }
            self.start = None;
        }
        let mut sink = Sink { records: 0, error: None, accept: sink, joined: Vec::new() };
        let wait_ms = wait.as_micros().div_ceil(1000).min(c_int::MAX as u128) as c_int;
        // SAFETY: `on_message` gets the address of `sink` and uses it only during this call.
        unsafe {
            let opaque = ptr::from_mut(&mut sink).cast();
            sys::rd_kafka_consume_callback(self.topic, self.partition, wait_ms, Some(on_message), opaque);
        }
        match sink.error {
            Some(text) => Err(DriverError::System(format!("reading from Kafka: {text}"))),
            None => Ok(sink.records),
        }
    }
}

impl Drop for KafkaConsumer {
    fn drop(&mut self) {
        // SAFETY: the handle is ours, stopped if it was started, and released once; the client is destroyed after.
        unsafe {
            if self.start.is_none() {
                sys::rd_kafka_consume_stop(self.topic, self.partition);
            }
            sys::rd_kafka_topic_destroy(self.topic);
        }
    }
}

/// A member of a consumer group.
pub(super) struct KafkaGroupMember<'a> {
    consumer: BaseConsumer,
    topics: &'a [String],
    partitions: usize,
    commits_each_poll: bool,
    joined: Vec<u8>,
}

impl<'a> KafkaGroupMember<'a> {
    pub(super) fn new(
        config: &ClientConfig,
        topics: &'a [String],
        partitions: usize,
        commits_each_poll: bool,
    ) -> Result<Self, DriverError> {
        let consumer: BaseConsumer = config.create().map_err(|error| kafka_error("creating a consumer", &error))?;
        let names: Vec<&str> = topics.iter().map(String::as_str).collect();
        consumer.subscribe(&names).map_err(|error| kafka_error("subscribing", &error))?;
        Ok(KafkaGroupMember { consumer, topics, partitions, commits_each_poll, joined: Vec::new() })
    }

    /// Passes on the records that have arrived, and returns their number.
    fn poll(&mut self, wait: Duration, sink: &mut dyn FnMut(usize, &[u8])) -> Result<usize, DriverError> {
        use rdkafka::error::RDKafkaErrorCode::{AllBrokersDown, BrokerTransportFailure};
        for records in 0..GROUP_RECORDS_MAX {
            let message = match self.consumer.poll(if records == 0 { wait } else { Duration::ZERO }) {
                Some(Ok(message)) => message,
                // librdkafka reconnects by itself.
                None | Some(Err(KafkaError::MessageConsumption(BrokerTransportFailure | AllBrokersDown))) => {
                    return Ok(records);
                }
                Some(Err(error)) => return Err(kafka_error("consuming in a group", &error)),
            };
            let topic = self.topics.iter().position(|topic| topic == message.topic()).unwrap_or_default();
            let record = rejoin(message.key(), message.payload(), &mut self.joined);
            sink(topic * self.partitions + message.partition() as usize, record);
        }
        Ok(GROUP_RECORDS_MAX)
    }
}

impl GroupMember for KafkaGroupMember<'_> {
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(usize, &[u8])) -> Result<usize, DriverError> {
        let records = self.poll(wait, sink)?;
        if self.commits_each_poll && records > 0 {
            let committed = self.consumer.commit_consumer_state(CommitMode::Async);
            committed.map_err(|error| kafka_error("committing offsets", &error))?;
        }
        Ok(records)
    }

    fn set_paused(&mut self, is_paused: bool) -> Result<(), DriverError> {
        let change = if is_paused { BaseConsumer::pause } else { BaseConsumer::resume };
        let changed = self.consumer.assignment().and_then(|partitions| change(&self.consumer, &partitions));
        changed.map_err(|error| kafka_error("pausing or resuming a consumer", &error))
    }

    fn assigned(&self) -> usize {
        self.consumer.assignment().map_or(0, |partitions| partitions.count())
    }
}
