//! Produces records through librdkafka and collects their delivery reports.
//!
//! The safe wrapper looks up the topic by name, allocates for every record, and polls for the full timeout. That would
//! be unfair to Kafka, so this module calls `rd_kafka_produce` on a topic handle and reads the event queue directly.

use std::ffi::{c_int, c_void};
use std::ptr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rdkafka::client::{Client, DefaultClientContext};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::types::{RDKafkaRespErr, RDKafkaType};
use rdkafka::{ClientConfig, bindings as sys};

use super::kafka_error;
use super::session::{c_name, client};
use crate::protocol::push_ack;
use crate::{Ack, DriverError, KEY_BYTES, Producer};

/// A record's opaque pointer packs the producer id (16 bits) and the sequence number (48 bits).
const SEQUENCE_BITS: u32 = 48;

/// Timeout for fetching the metadata of all topics.
const METADATA_TIMEOUT: Duration = Duration::from_secs(30);

/// One librdkafka producer; used by one [`KafkaProducer`] or shared.
pub(super) struct Instance {
    client: Client<DefaultClientContext>,
    queue: *mut sys::rd_kafka_queue_t,
    /// Boxed: librdkafka keeps its address.
    notifier: Box<Notifier>,
}

// SAFETY: librdkafka's handles may be used from any thread; `queue` is only freed in `drop`, which has
// the instance to itself.
unsafe impl Send for Instance {}
// SAFETY: as above; all of librdkafka's functions used here are thread-safe.
unsafe impl Sync for Instance {}

/// Delivery reports that their producers have not collected yet, and the condition variable that librdkafka signals
/// when its queue becomes non-empty.
struct Notifier {
    state: Mutex<NotifierState>,
    notified: Condvar,
}

struct NotifierState {
    /// Counts notifications, so that a waiter can detect one that it missed.
    notifications: u64,
    /// Acknowledgements, indexed by producer.
    inboxes: Vec<Vec<Ack>>,
    /// A fatal librdkafka error, such as a broken idempotence guarantee.
    fatal: Option<String>,
}

impl Notifier {
    fn lock(&self) -> MutexGuard<'_, NotifierState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Called by librdkafka's threads when the queue turns non-empty.
unsafe extern "C" fn notify(_client: *mut sys::rd_kafka_t, notifier: *mut c_void) {
    // SAFETY: `notifier` is the boxed `Notifier` of an `Instance`, which unregisters this callback and
    // destroys the client before it frees the box.
    let notifier = unsafe { &*notifier.cast::<Notifier>() };
    notifier.lock().notifications += 1;
    notifier.notified.notify_all();
}

impl Instance {
    /// Creates the client. `producers` bounds the ids that may use it.
    pub(super) fn new(config: &ClientConfig, producers: u32) -> Result<Instance, DriverError> {
        let events = sys::RD_KAFKA_EVENT_DR | sys::RD_KAFKA_EVENT_ERROR;
        let client = client(config, RDKafkaType::RD_KAFKA_PRODUCER, events)?;
        let inboxes = vec![Vec::new(); producers as usize];
        let state = NotifierState { notifications: 0, inboxes, fatal: None };
        let notifier = Box::new(Notifier { state: Mutex::new(state), notified: Condvar::new() });
        // SAFETY: the client is alive; the returned reference is released in `drop`.
        let queue = unsafe { sys::rd_kafka_queue_get_main(client.native_ptr()) };
        let instance = Instance { client, queue, notifier };
        // Fetch the metadata of all topics before the measurement. Otherwise each topic's first record would wait for
        // it.
        (instance.client.fetch_metadata(None, METADATA_TIMEOUT))
            .map_err(|error| kafka_error("fetching topic metadata", &error))?;
        let opaque = ptr::from_ref::<Notifier>(&instance.notifier).cast_mut().cast();
        // SAFETY: the notifier is boxed and outlives the registration, see `drop`.
        unsafe { sys::rd_kafka_queue_cb_event_enable(instance.queue, Some(notify), opaque) };
        Ok(instance)
    }

    /// Moves all available delivery reports into the inboxes, without blocking.
    fn drain(&self) {
        loop {
            // SAFETY: the queue is ours; the event is destroyed below.
            let event = unsafe { sys::rd_kafka_queue_poll(self.queue, 0) };
            if event.is_null() {
                return;
            }
            // SAFETY: the event is alive until the call after these.
            match unsafe { sys::rd_kafka_event_type(event) } {
                sys::RD_KAFKA_EVENT_DR => self.take_reports(event),
                sys::RD_KAFKA_EVENT_ERROR => self.take_error(event),
                _ => {}
            }
            // SAFETY: taken from the queue above, not used after this.
            unsafe { sys::rd_kafka_event_destroy(event) };
        }
    }

    fn take_reports(&self, event: *mut sys::rd_kafka_event_t) {
        let mut state = self.notifier.lock();
        loop {
            // SAFETY: the event is alive; the message belongs to it.
            let message = unsafe { sys::rd_kafka_event_message_next(event) };
            if message.is_null() {
                return;
            }
            // SAFETY: not null, and alive as long as the event.
            let message = unsafe { &*message };
            let ok = message.err == RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR;
            let (producer, sequence_number) = from_opaque(message._private);
            if let Some(inbox) = state.inboxes.get_mut(producer) {
                push_ack(inbox, sequence_number, ok);
            }
        }
    }

    /// Records fatal errors only. librdkafka recovers from the others, such as a lost connection.
    fn take_error(&self, event: *mut sys::rd_kafka_event_t) {
        // SAFETY: the event is alive.
        let code = unsafe { sys::rd_kafka_event_error(event) };
        if code == RDKafkaRespErr::RD_KAFKA_RESP_ERR__FATAL {
            // SAFETY: the string belongs to the event and ends in zero.
            let text = unsafe { std::ffi::CStr::from_ptr(sys::rd_kafka_event_error_string(event)) };
            self.notifier.lock().fatal = Some(text.to_string_lossy().into_owned());
        }
    }

    /// Appends the reports for `producer` to `acks`, waiting up to `wait` for the first.
    fn collect(&self, producer: usize, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        let deadline = (!wait.is_zero()).then(|| Instant::now() + wait);
        loop {
            let seen = self.notifier.lock().notifications;
            self.drain();
            let mut state = self.notifier.lock();
            if let Some(text) = &state.fatal {
                return Err(DriverError::System(format!("fatal librdkafka error: {text}")));
            }
            if !state.inboxes[producer].is_empty() {
                acks.append(&mut state.inboxes[producer]);
                return Ok(());
            }
            let Some(left) = deadline.and_then(|at| at.checked_duration_since(Instant::now())) else {
                return Ok(());
            };
            // A notification that arrived since `seen` was read has changed the counter, so it is not lost.
            if state.notifications == seen {
                drop(self.notifier.notified.wait_timeout(state, left));
            }
        }
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        // SAFETY: after unregistering, no callback can start. librdkafka holds the queue's lock during a callback, so
        // none is still running. The queue is released once, and the client is destroyed afterwards.
        unsafe {
            sys::rd_kafka_queue_cb_event_enable(self.queue, None, ptr::null_mut());
            sys::rd_kafka_queue_destroy(self.queue);
            // Do not wait for unacknowledged records: the run counts only acknowledgements.
            let purge = sys::RD_KAFKA_PURGE_F_QUEUE | sys::RD_KAFKA_PURGE_F_INFLIGHT;
            sys::rd_kafka_purge(self.client.native_ptr(), purge);
        }
    }
}

/// One producer of the harness.
pub(super) struct KafkaProducer<'a> {
    instance: Arc<Instance>,
    id: u32,
    names: &'a [String],
    /// Partitions per topic.
    partitions: usize,
    /// Leading bytes of a record that are sent as its key.
    key_bytes: usize,
    /// One handle per topic, null until its first record, because librdkafka's threads scan every handle in each
    /// iteration.
    handles: Vec<*mut sys::rd_kafka_topic_t>,
}

// SAFETY: librdkafka's handles may be used from any thread.
unsafe impl Send for KafkaProducer<'_> {}

impl<'a> KafkaProducer<'a> {
    pub(super) fn new(
        instance: Arc<Instance>,
        id: u32,
        names: &'a [String],
        partitions: usize,
        has_keys: bool,
    ) -> Self {
        let key_bytes = if has_keys { KEY_BYTES } else { 0 };
        KafkaProducer { instance, id, names, partitions, key_bytes, handles: vec![ptr::null_mut(); names.len()] }
    }

    /// Returns librdkafka's handle, which is valid for as long as this producer lives.
    pub(super) fn native_ptr(&self) -> *mut sys::rd_kafka_t {
        self.instance.client.native_ptr()
    }

    /// Creates the handle of a topic that has none yet.
    #[cold]
    fn open_handle(&mut self, topic: usize) -> Result<(), DriverError> {
        let name = c_name(&self.names[topic])?;
        // SAFETY: client and name are alive; no configuration means the client's own.
        let handle =
            unsafe { sys::rd_kafka_topic_new(self.instance.client.native_ptr(), name.as_ptr(), ptr::null_mut()) };
        if handle.is_null() {
            return Err(DriverError::System(format!(
                "failed to create a librdkafka handle for topic {}",
                self.names[topic]
            )));
        }
        self.handles[topic] = handle;
        Ok(())
    }

    /// Maximum wait before retrying when librdkafka's queue is full.
    const FULL_RETRY: Duration = Duration::from_millis(1);

    /// How long `flush` suspends the linger, in milliseconds.
    const FLUSH_MS: c_int = 2;

    /// Frees queue space by draining delivery reports: a record counts against the queue until its report is read.
    fn wait_for_queue_space(&self) {
        let seen = self.instance.notifier.lock().notifications;
        self.instance.drain();
        let state = self.instance.notifier.lock();
        if state.notifications == seen {
            drop(self.instance.notifier.notified.wait_timeout(state, Self::FULL_RETRY));
        }
    }
}

impl Drop for KafkaProducer<'_> {
    fn drop(&mut self) {
        for &handle in self.handles.iter().filter(|handle| !handle.is_null()) {
            // SAFETY: made by `open_handle`, released once; the instance is still alive.
            unsafe { sys::rd_kafka_topic_destroy(handle) };
        }
    }
}

impl Producer for KafkaProducer<'_> {
    fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        let partition = topic % self.partitions;
        let topic = topic / self.partitions;
        let (key, value) = record.split_at(self.key_bytes);
        if self.handles[topic].is_null() {
            self.open_handle(topic)?;
        }
        let opaque = to_opaque(self.id, sequence_number);
        loop {
            // SAFETY: the handle lives as long as this producer; librdkafka copies the record
            // (`MSG_F_COPY`) before it returns and only reads from it.
            let status = unsafe {
                sys::rd_kafka_produce(
                    self.handles[topic],
                    partition as i32,
                    sys::RD_KAFKA_MSG_F_COPY as c_int,
                    value.as_ptr().cast_mut().cast(),
                    value.len(),
                    if key.is_empty() { ptr::null() } else { key.as_ptr().cast() },
                    key.len(),
                    opaque,
                )
            };
            if status == 0 {
                return Ok(());
            }
            // SAFETY: reads the calling thread's last error, set by the call above.
            let error = RDKafkaErrorCode::from(unsafe { sys::rd_kafka_last_error() });
            if error != RDKafkaErrorCode::QueueFull {
                return Err(kafka_error("producing", &rdkafka::error::KafkaError::MessageProduction(error)));
            }
            self.wait_for_queue_space();
        }
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        self.instance.collect(self.id as usize, wait, acks)
    }

    /// Sends everything queued without lingering. The caller polls for the reports.
    fn flush(&mut self) -> Result<(), DriverError> {
        // SAFETY: the client is alive. The linger is off while the call lasts; it returns early
        // if nothing is left, and otherwise gives the senders' threads the time to wake up.
        unsafe { sys::rd_kafka_flush(self.instance.client.native_ptr(), Self::FLUSH_MS) };
        Ok(())
    }
}

fn to_opaque(producer: u32, sequence_number: u64) -> *mut c_void {
    debug_assert!(u64::from(producer) < 1 << (64 - SEQUENCE_BITS) && sequence_number < 1 << SEQUENCE_BITS);
    ptr::without_provenance_mut((u64::from(producer) << SEQUENCE_BITS | sequence_number) as usize)
}

fn from_opaque(opaque: *mut c_void) -> (usize, u64) {
    let bits = opaque.addr() as u64;
    ((bits >> SEQUENCE_BITS) as usize, bits & ((1 << SEQUENCE_BITS) - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opaque_keeps_producer_and_sequence_number() {
        for (producer, sequence_number) in [(0, 0), (63, 1), (65_535, (1 << SEQUENCE_BITS) - 1)] {
            assert_eq!(from_opaque(to_opaque(producer, sequence_number)), (producer as usize, sequence_number));
        }
    }
}
