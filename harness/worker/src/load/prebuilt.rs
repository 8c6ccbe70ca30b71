//! Builds a producer's batches before the clock starts, and sends them at the start of a closed loop.
//!
//! Encoding and checksumming a record costs the client about as much CPU time as a broker needs to store it. Where the
//! two share their cores, that pulls every ratio between brokers towards 1.

use std::time::Instant;

use walrus_drivers::{DriverError, Producer};

use super::{Limit, POLL_MAX, ProducerLoop, Progress, SAMPLES};
use crate::record::Header;

impl ProducerLoop {
    /// Builds the batches for the next `bytes` of payload. Returns false without building any if the client cannot do
    /// that, or if the producer has several topics, because a batch then has no contiguous range of sequence numbers.
    pub fn prebuild(&mut self, producer: &mut dyn Producer, bytes: u64) -> bool {
        let Some(prebuilder) = producer.as_prebuilder() else { return false };
        let [(topic, checker)] = &mut self.targets[..] else { return false };
        let end_bytes = self.pool.bytes_before(self.next_sequence_number) + bytes;
        let mut sequence = self.next_sequence_number;
        while self.pool.bytes_before(sequence) < end_bytes {
            let record = self.pool.record(sequence, Header { producer: self.id, sequence }, checker);
            if !prebuilder.prebuild(*topic, sequence, record) {
                self.prebuilt_ends.pop_back();
            }
            sequence += 1;
            self.prebuilt_ends.push_back(sequence);
        }
        true
    }

    /// Sends the prebuilt batches with at most `window` unacknowledged bytes. Returns true if the load is finished,
    /// and false if the batches have run out first.
    pub(super) fn send_prebuilt(
        &mut self,
        producer: &mut dyn Producer,
        window: u64,
        limit: &Limit,
        progress: &Progress,
    ) -> Result<bool, DriverError> {
        while let Some(&end) = self.prebuilt_ends.front() {
            let now = Instant::now();
            if limit.is_over(now) {
                return Ok(true);
            }
            let first = self.next_sequence_number;
            let bytes = self.pool.bytes_before(end) - self.pool.bytes_before(first);
            if producer.has_acks() || self.in_flight_bytes > 0 && self.in_flight_bytes + bytes > window {
                self.collect(producer, POLL_MAX, None, progress)?;
                continue;
            }
            if limit.take(bytes) == 0 {
                return Ok(true);
            }
            for sample in first.div_ceil(self.sample_stride)..end.div_ceil(self.sample_stride) {
                self.sent_at[sample as usize % SAMPLES] = now;
            }
            self.prebuilt_ends.pop_front();
            self.next_sequence_number = end;
            self.permitted = end;
            self.in_flight_bytes += bytes;
            let prebuilder = producer.as_prebuilder().expect("this producer has built the batches");
            prebuilder.send_prebuilt(self.route.partition(0))?;
        }
        Ok(false)
    }
}
