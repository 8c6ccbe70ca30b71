//! Reads one topic with long-polling `Fetch` requests, and checks the CRC of every batch.

use std::time::{Duration, Instant};

use bytes::BufMut;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::ApiKey;
use walrus_common::records::kafka::{HEADER_BYTES, batches};

use super::Config;
use super::link::{Link, take_response};
use super::offsets::{EARLIEST, LATEST, list_offset};
use super::wire::batch::{ATTRIBUTES_AT, CODEC_BITS, CONTROL_BIT, CRC_AT};
use super::wire::{self, Api, Failure, NOT_A_REPLICA, Reader};
use crate::{Consumer, DriverError};

const FETCH: Api = Api { key: ApiKey::Fetch, version: 4 };

/// How long the broker holds a fetch at the end of the log. A fetch stays in flight across calls.
pub(super) const FETCH_WAIT_MS: i32 = 500;
/// The broker responds as soon as it has any record.
pub(super) const FETCH_BYTES_MIN: i32 = 1;
const READ_UNCOMMITTED: u8 = 0;
/// Size of a producer id and a first offset.
const ABORTED_TRANSACTION_BYTES: i64 = 16;

pub(crate) struct LightConsumer<'a> {
    link: Link<'a>,
    fetch_bytes: i32,
    /// The offset of the next record.
    offset: i64,
    is_fetching: bool,
    request: Vec<u8>,
}

impl<'a> LightConsumer<'a> {
    /// Connects to the topic's leader, and starts at the log start offset or, with `at_end`, at the high watermark.
    pub(in crate::kafka) fn new(
        bootstrap: &'a str,
        topic: &'a str,
        config: Config,
        at_end: bool,
    ) -> Result<LightConsumer<'a>, DriverError> {
        let mut link = Link::new(bootstrap, topic);
        let offset = list_offset(&mut link, if at_end { LATEST } else { EARLIEST })?;
        Ok(LightConsumer { link, fetch_bytes: config.fetch_bytes, offset, is_fetching: false, request: Vec::new() })
    }

    /// Sends a fetch unless one is in flight, and delivers its records if they arrive within `wait`.
    fn try_fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(&[u8])) -> Result<usize, Failure> {
        if !self.is_fetching {
            let out = &mut self.request;
            wire::begin_request(out, FETCH);
            out.put_i32(NOT_A_REPLICA);
            out.put_i32(FETCH_WAIT_MS);
            out.put_i32(FETCH_BYTES_MIN);
            out.put_i32(self.fetch_bytes);
            out.put_u8(READ_UNCOMMITTED);
            wire::put_partition(out, self.link.topic);
            out.put_i64(self.offset);
            out.put_i32(self.fetch_bytes);
            wire::end_request(out);
            self.link.connect()?.write_all(out)?;
            self.is_fetching = true;
        }

        let socket = self.link.connect()?;
        socket.receive(wait)?;
        let Some(delivered) = take_response(socket, |response| deliver(response, &mut self.offset, sink)) else {
            return Ok(0);
        };
        self.is_fetching = false;
        delivered.inspect(|_| self.link.succeed())
    }
}

/// Passes the records of a `Fetch` response from `offset` on to `sink`, advances `offset`, and returns their number.
fn deliver(mut response: Reader<'_>, offset: &mut i64, sink: &mut dyn FnMut(&[u8])) -> Result<usize, Failure> {
    let _throttle_ms = response.int::<4>()?;
    response.partition()?;
    let _high_watermark = response.int::<8>()?;
    let _last_stable_offset = response.int::<8>()?;
    let aborted_transactions = response.int::<4>()?;
    response.bytes(ABORTED_TRANSACTION_BYTES * aborted_transactions)?;
    let length = response.int::<4>()?;

    let mut count = 0;
    // Kafka cuts the last batch off at the size limit. The next fetch returns it again.
    for (header, batch) in batches(response.bytes(length)?) {
        read_batch(batch, |offset_delta, value| {
            if header.base_offset + offset_delta >= *offset {
                sink(value);
                count += 1;
            }
        })?;
        *offset = (*offset).max(header.base_offset + header.span() as i64);
    }
    Ok(count)
}

/// Checks a batch's CRC, and passes the offset delta and the value of each record to `sink`.
pub(super) fn read_batch(batch: &[u8], mut sink: impl FnMut(i64, &[u8])) -> Result<(), Failure> {
    let mut fields = Reader(&batch[CRC_AT..]);
    if fields.int::<4>()? as u32 != crc_fast::crc32_iscsi(&batch[ATTRIBUTES_AT..]) {
        return Err(Failure::Invalid("a record batch has a checksum mismatch"));
    }
    if fields.int::<2>()? & (CODEC_BITS | CONTROL_BIT) != 0 {
        return Err(Failure::Invalid("a record batch is compressed or transactional; use a variant without `light`"));
    }

    let mut records = Reader(&batch[HEADER_BYTES..]);
    while !records.0.is_empty() {
        let length = records.varint()?;
        let mut record = Reader(records.bytes(length)?);
        let _attributes = record.bytes(1)?;
        let _time_delta = record.varint()?;
        let offset_delta = record.varint()?;
        let key_bytes = record.varint()?;
        record.bytes(key_bytes)?;
        let value_bytes = record.varint()?;
        sink(offset_delta, record.bytes(value_bytes)?);
    }
    Ok(())
}

impl Consumer for LightConsumer<'_> {
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
        let deadline = Instant::now() + wait;
        loop {
            std::thread::sleep(self.link.retry_at.min(deadline).saturating_duration_since(Instant::now()));
            match self.try_fetch(deadline.saturating_duration_since(Instant::now()), sink) {
                Ok(0) => {}
                Ok(count) => return Ok(count),
                Err(failure @ Failure::Code(ResponseError::OffsetOutOfRange)) => {
                    // Retention has overtaken this consumer, unless the offset is beyond the end of the log.
                    let start = list_offset(&mut self.link, EARLIEST)?;
                    if start <= self.offset {
                        self.link.fail(&failure)?;
                    }
                    self.offset = start;
                }
                Err(failure) => {
                    self.is_fetching = false;
                    self.link.fail(&failure)?;
                }
            }
            if Instant::now() >= deadline {
                return Ok(0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::records::{kafka::from_payloads, put_record};
    use walrus_common::types::Offset;

    use super::*;

    #[test]
    fn a_response_is_read_from_the_offset_up_to_a_truncated_batch_and_a_flipped_bit_is_an_error() {
        let mut list = Vec::new();
        [b"a", b"b", b"c"].iter().for_each(|value| put_record(&mut list, *value));
        let batch = from_payloads(&list, 3, Offset(10), 0);
        let read = |records: &[u8]| {
            let mut response = vec![0; 4];
            wire::put_partition(&mut response, "t");
            response.put_bytes(0, 2 + 16 + 4);
            response.put_i32(records.len() as i32);
            response.put_slice(records);
            let mut offset = 11;
            let mut values = Vec::new();
            deliver(Reader(&response), &mut offset, &mut |value| values.extend_from_slice(value))
                .map(|_| (offset, values))
        };
        assert_eq!(read(&[&batch[..], &batch[..70]].concat()).ok(), Some((13, b"bc".to_vec())));
        let mut flipped = batch.clone();
        flipped[batch.len() - 2] ^= 1;
        assert!(read(&flipped).is_err_and(|failure| !failure.is_retriable()));
    }
}
