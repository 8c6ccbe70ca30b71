//! A producer for a single node, which pipelines requests on one connection.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use walrus_client::{ClientConfig, ClientError, Outcome, Pipeline, PipelineConfig, RecordBatch};

use super::client::failed;
use crate::sequence_ranges::SequenceRanges;
use crate::{Ack, DriverError, Producer};

/// How records become requests.
#[derive(Debug, Clone, Copy)]
pub(super) enum RequestStyle {
    /// One `PUT` per record, sent immediately.
    OneInFlight,
    /// One `PUT` per record, buffered.
    Put,
    /// One `APPEND` per batch of a topic's records.
    Append {
        /// A batch is sent once it reaches this size.
        batch_bytes: usize,
        /// Maximum payload in flight.
        window_bytes: u64,
    },
}

/// Extra capacity in a batch for the record that takes it past `batch_bytes`.
const BATCH_SLACK_BYTES: usize = 4 << 10;

/// The records of one topic's next `APPEND`, with their sequence numbers.
#[derive(Debug, Default)]
struct PendingBatch {
    records: RecordBatch,
    sequences: SequenceRanges,
}

/// Reusable buffers. The most recently freed one is used first, because it may still be in the CPU cache.
#[derive(Debug, Default)]
struct Spare {
    lists: Vec<RecordBatch>,
    sequences: Vec<SequenceRanges>,
}

pub(super) struct PipelineProducer<'s> {
    pipeline: Pipeline,
    topics: &'s [String],
    style: RequestStyle,
    linger: Duration,
    /// Arrival time of the oldest record that has not been written to the socket.
    collecting_since: Option<Instant>,
    in_flight: InFlight,
    /// The pending batch of each topic. An empty batch holds no memory; its buffers are in `spare`.
    batches: Vec<PendingBatch>,
    spare: Spare,
    /// Topics whose batch holds something.
    waiting: Vec<usize>,
}

impl<'s> PipelineProducer<'s> {
    pub(super) fn connect(
        client: &ClientConfig,
        config: PipelineConfig,
        topics: &'s [String],
        style: RequestStyle,
        linger: Duration,
    ) -> Result<Self, ClientError> {
        let in_flight = match style {
            RequestStyle::OneInFlight | RequestStyle::Put => InFlight::Puts { next_sequence: 0 },
            RequestStyle::Append { .. } => InFlight::Appends(VecDeque::new()),
        };
        Ok(PipelineProducer {
            pipeline: Pipeline::connect(client, config)?,
            topics,
            style,
            linger,
            collecting_since: None,
            in_flight,
            batches: topics.iter().map(|_| PendingBatch::default()).collect(),
            spare: Spare { lists: lists(style), sequences: Vec::new() },
            waiting: Vec::new(),
        })
    }

    fn collect(
        &mut self,
        topic: usize,
        sequence_number: u64,
        record: &[u8],
        batch_bytes: usize,
    ) -> Result<(), ClientError> {
        let batch = &mut self.batches[topic];
        if batch.records.is_empty() {
            self.waiting.push(topic);
            batch.records =
                self.spare.lists.pop().unwrap_or_else(|| RecordBatch::with_capacity(batch_bytes + BATCH_SLACK_BYTES));
            batch.sequences = self.spare.sequences.pop().unwrap_or_default();
        }
        batch.records.push(record);
        batch.sequences.push(sequence_number);
        if batch.records.bytes() >= batch_bytes {
            self.waiting.retain(|&waiting| waiting != topic);
            self.push_batch(topic)?;
        }
        Ok(())
    }

    fn push_batch(&mut self, topic: usize) -> Result<(), ClientError> {
        let PendingBatch { mut records, sequences } = std::mem::take(&mut self.batches[topic]);
        self.pipeline.push_append(&self.topics[topic], &records)?;
        records.clear();
        self.spare.lists.push(records);
        if let InFlight::Appends(requests) = &mut self.in_flight {
            requests.push_back(sequences);
        }
        Ok(())
    }

    fn write_out(&mut self) -> Result<(), ClientError> {
        for topic in std::mem::take(&mut self.waiting) {
            self.push_batch(topic)?;
        }
        self.collecting_since = None;
        self.pipeline.flush()
    }

    /// Returns the remaining linger time, or `None` if nothing is buffered.
    fn linger_left(&self) -> Option<Duration> {
        let collecting = self.pipeline.unsent_bytes() > 0 || !self.waiting.is_empty();
        let since = self.collecting_since.filter(|_| collecting)?;
        Some(self.linger.saturating_sub(since.elapsed()))
    }

    fn receive(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<u64, ClientError> {
        let in_flight = &mut self.in_flight;
        let spare = &mut self.spare.sequences;
        self.pipeline.recv_replies(wait, |outcome| match outcome {
            Outcome::Ok(requests) => in_flight.complete(requests, true, acks, spare),
            Outcome::Err { .. } => in_flight.complete(1, false, acks, spare),
        })
    }
}

/// Allocates enough batches for a full window, before the measurement starts.
fn lists(style: RequestStyle) -> Vec<RecordBatch> {
    let RequestStyle::Append { batch_bytes, window_bytes } = style else { return Vec::new() };
    let count = window_bytes.div_ceil(batch_bytes as u64);
    (0..count).map(|_| RecordBatch::with_capacity(batch_bytes + BATCH_SLACK_BYTES)).collect()
}

impl Producer for PipelineProducer<'_> {
    fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        let unsent_bytes = self.pipeline.unsent_bytes();
        match self.style {
            RequestStyle::OneInFlight => {
                self.pipeline.push_put(&self.topics[topic], record).map_err(failed)?;
                return self.pipeline.flush().map_err(failed);
            }
            RequestStyle::Put => self.pipeline.push_put(&self.topics[topic], record).map_err(failed)?,
            RequestStyle::Append { batch_bytes, .. } => {
                self.collect(topic, sequence_number, record, batch_bytes).map_err(failed)?;
            }
        }
        // Fewer bytes than before: a full write went out, and this record starts the next one.
        if self.collecting_since.is_none() || self.pipeline.unsent_bytes() < unsent_bytes {
            self.collecting_since = Some(Instant::now());
        }
        Ok(())
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        let deadline = Instant::now() + wait;
        loop {
            let linger_left = self.linger_left();
            if linger_left == Some(Duration::ZERO) {
                self.write_out().map_err(failed)?;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let wait = linger_left.filter(|linger| !linger.is_zero()).map_or(left, |linger| linger.min(left));
            let replies = self.receive(wait, acks).map_err(failed)?;
            if replies > 0 || wait == left {
                return Ok(());
            }
        }
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        self.write_out().map_err(failed)
    }
}

/// Sequence numbers of the unanswered requests, in request order.
enum InFlight {
    /// Each request has one record, so a counter is enough.
    Puts {
        next_sequence: u64,
    },
    Appends(VecDeque<SequenceRanges>),
}

impl InFlight {
    /// Completes the oldest `requests` requests and returns their buffers to `spare`.
    fn complete(&mut self, requests: u64, ok: bool, acks: &mut Vec<Ack>, spare: &mut Vec<SequenceRanges>) {
        match self {
            InFlight::Puts { next_sequence } => {
                acks.push(Ack { first_sequence: *next_sequence, count: requests, ok });
                *next_sequence += requests;
            }
            InFlight::Appends(queue) => {
                for _ in 0..requests {
                    if let Some(mut sequences) = queue.pop_front() {
                        sequences.complete(ok, acks);
                        spare.push(sequences);
                    }
                }
            }
        }
    }
}
