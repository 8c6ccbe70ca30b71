//! A closed loop of transactions, each of which writes one record to every partition.
//!
//! Only the records of committed transactions count as acknowledged, so verification must find exactly those.

use std::sync::atomic::Ordering;
use std::time::Instant;

use walrus_drivers::{DriverError, Producer};

use super::{DRAIN_TIMEOUT, Limit, POLL_MAX, ProducerLoop, ProducerResult, Progress};
use crate::verify::AckedSet;

/// Each producer aborts one transaction in this many.
const ABORT_STRIDE: u64 = 10;

impl ProducerLoop {
    /// Runs one transaction after the other. The latencies are those of the commits, which start when all records of
    /// the transaction have been acknowledged.
    pub fn run_transactions(
        mut self,
        producer: &mut dyn Producer,
        limit: &Limit,
        progress: &Progress,
    ) -> Result<ProducerResult, DriverError> {
        let records = self.route.period();
        // The producers abort at different times.
        for number in u64::from(self.id).. {
            let first = self.next_sequence_number;
            let commit = !number.is_multiple_of(ABORT_STRIDE);
            let bytes = self.pool.bytes_before(first + records) - self.pool.bytes_before(first);
            producer.begin_transaction()?;
            self.send_and_wait(producer, records)?;
            let started = Instant::now();
            producer.end_transaction(commit)?;
            self.last_ack = Instant::now();
            self.acks.complete(first, records, commit);
            // The loop ends only after a commit. A verifier that has found it has also passed every aborted record.
            if commit {
                self.latencies.record(self.last_ack - started);
                progress.records.fetch_add(records, Ordering::Relaxed);
                progress.bytes.fetch_add(bytes, Ordering::Relaxed);
                if limit.is_over(self.last_ack) {
                    break;
                }
            }
        }
        Ok(ProducerResult {
            acked_set: AckedSet { producer: self.id, sent: self.next_sequence_number, acked: self.acks.acked() },
            rejected: 0,
            latencies: self.latencies,
            lateness: self.lateness,
            last_ack: self.last_ack,
            longest_pause: None,
        })
    }

    /// Sends records and waits until the broker has stored them, so that an abort has something to hide.
    fn send_and_wait(&mut self, producer: &mut dyn Producer, records: u64) -> Result<(), DriverError> {
        for _ in 0..records {
            self.send(producer, self.pool.record_bytes(self.next_sequence_number))?;
        }
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        self.ack_buffer.clear();
        while self.ack_buffer.iter().filter(|ack| ack.ok).map(|ack| ack.count).sum::<u64>() < records {
            if self.ack_buffer.iter().any(|ack| !ack.ok) || Instant::now() > deadline {
                return Err(DriverError::System(
                    "the broker rejected or did not acknowledge a transaction's record".into(),
                ));
            }
            producer.poll(POLL_MAX, &mut self.ack_buffer)?;
        }
        self.in_flight_bytes = 0;
        Ok(())
    }
}
