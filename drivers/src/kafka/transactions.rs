//! A transactional producer that uses one or more transactional ids in turn.
//!
//! Kafka responds to `EndTxn` before it has written the markers, and rejects the id's next transaction with
//! `CONCURRENT_TRANSACTIONS` until it has. librdkafka then waits for 20 ms, which no setting changes. With two ids, the
//! broker has the time of a whole transaction for the markers of the previous one.

use std::ffi::{CStr, c_int};
use std::time::Duration;

use rdkafka::bindings as sys;

use super::ADMIN_TIMEOUT;
use super::producer::KafkaProducer;
use crate::{Ack, DriverError, Producer};

const TIMEOUT_MS: c_int = ADMIN_TIMEOUT.as_millis() as c_int;

/// One producer of the harness. It has at most one open transaction.
pub(super) struct TransactionalProducer<'a> {
    /// One librdkafka producer per transactional id. The first has the current transaction.
    clients: Vec<KafkaProducer<'a>>,
}

impl<'a> TransactionalProducer<'a> {
    /// Gets a producer id for each client. On a new cluster, this waits until the transaction log exists.
    pub(super) fn new(clients: Vec<KafkaProducer<'a>>) -> Result<Self, DriverError> {
        assert!(!clients.is_empty(), "a transactional producer needs a transactional id");
        for client in &clients {
            // SAFETY: the client is alive, and the returned error is ours.
            unsafe { check("initializing", sys::rd_kafka_init_transactions(client.native_ptr(), TIMEOUT_MS)) }?;
        }
        Ok(TransactionalProducer { clients })
    }
}

impl Producer for TransactionalProducer<'_> {
    fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        self.clients[0].send(topic, sequence_number, record)
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        self.clients[0].poll(wait, acks)
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        self.clients[0].flush()
    }

    fn begin_transaction(&mut self) -> Result<(), DriverError> {
        self.clients.rotate_left(1);
        // SAFETY: the client is alive, and the returned error is ours.
        unsafe { check("beginning", sys::rd_kafka_begin_transaction(self.clients[0].native_ptr())) }
    }

    fn end_transaction(&mut self, commit: bool) -> Result<(), DriverError> {
        let client = self.clients[0].native_ptr();
        // SAFETY: the client is alive, and the returned error is ours.
        unsafe {
            if commit {
                check("committing", sys::rd_kafka_commit_transaction(client, TIMEOUT_MS))
            } else {
                check("aborting", sys::rd_kafka_abort_transaction(client, TIMEOUT_MS))
            }
        }
    }
}

/// Converts the result of a transactional call, and frees it.
///
/// # Safety
/// `error` must be null, or an error that the caller owns and does not use again.
unsafe fn check(what: &str, error: *mut sys::rd_kafka_error_t) -> Result<(), DriverError> {
    if error.is_null() {
        return Ok(());
    }
    // SAFETY: the string belongs to the error and ends in zero. It is copied before the error is freed.
    unsafe {
        let text = CStr::from_ptr(sys::rd_kafka_error_string(error)).to_string_lossy().into_owned();
        sys::rd_kafka_error_destroy(error);
        Err(DriverError::System(format!("{what} a transaction: {text}")))
    }
}
