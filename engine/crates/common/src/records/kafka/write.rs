//! Converts plain records into Kafka record batches, and writes the batches that stand for removed records.

use bytes::BufMut;

use super::{APPEND_TIME, CRC_END, HEADER_BYTES, Header, place};
use crate::records::{PREFIX_BYTES, RecordIter};
use crate::types::Offset;

/// Maximum overhead of a record in bytes: lengths, deltas and attributes.
const RECORD_BYTES_MAX: usize = 16;
pub(super) const NO_PRODUCER: [u8; 14] = [0xff; 14];

/// Encodes a list of payloads ([`crate::records::Records`]) as one uncompressed batch. The records have no keys and
/// have `time_ms` as their log append time.
pub fn from_payloads(list: &[u8], count: u64, offset: Offset, time_ms: u64) -> Vec<u8> {
    let mut batch = Vec::with_capacity(HEADER_BYTES + list.len() + count as usize * (RECORD_BYTES_MAX - PREFIX_BYTES));
    begin_batch(&mut batch, APPEND_TIME, count, time_ms);
    for (delta, payload) in RecordIter::of(list).enumerate() {
        put_record(&mut batch, delta as i64, payload);
    }
    end_batch(&mut batch, offset);
    batch
}

/// Encodes a batch without records, timestamps or a producer that spans `span` offsets, from 1 to 2³¹ − 1.
pub fn empty_batch(offset: Offset, span: u64) -> Vec<u8> {
    assert!((1..=i32::MAX as u64).contains(&span), "a batch cannot span {span} offsets");
    let mut batch = Vec::with_capacity(HEADER_BYTES);
    begin_batch(&mut batch, 0, span, -1_i64 as u64);
    // The record count is the last field.
    batch[HEADER_BYTES - 4..].fill(0);
    end_batch(&mut batch, offset);
    batch
}

/// Returns a copy of `batch` that spans one offset less. It must have a record, but none at its last offset.
pub fn without_last_offset(header: &Header, batch: &[u8]) -> Vec<u8> {
    assert!(header.last_delta > 0, "the batch has no offset to spare");
    let mut copy = batch.to_vec();
    copy[23..27].copy_from_slice(&(header.last_delta - 1).to_be_bytes());
    end_batch(&mut copy, Offset(header.base_offset as u64));
    copy
}

/// Writes the header of a batch without a producer into the empty `batch`.
pub(super) fn begin_batch(batch: &mut Vec<u8>, attributes: i16, count: u64, time_ms: u64) {
    batch.resize(CRC_END, 0);
    batch.put_i16(attributes);
    batch.put_i32(count as i32 - 1);
    batch.put_u64(time_ms);
    batch.put_u64(time_ms);
    batch.put_slice(&NO_PRODUCER);
    batch.put_i32(count as i32);
}

/// Fills in the fields that depend on the records.
pub(super) fn end_batch(batch: &mut [u8], offset: Offset) {
    let place = place(offset, batch.len());
    batch[..place.len()].copy_from_slice(&place);
    batch[place.len()] = 2;
    let crc = crc_fast::crc32_iscsi(&batch[CRC_END..]);
    batch[CRC_END - 4..CRC_END].copy_from_slice(&crc.to_be_bytes());
}

/// Appends a record without a key or headers. See [`crate::records::kafka::read`] for the layout.
fn put_record(out: &mut Vec<u8>, delta: i64, payload: &[u8]) {
    let value_bytes = payload.len() as i64;
    // Attributes, time delta, length of the key, number of headers.
    let fixed_bytes = 4;
    let body_bytes = fixed_bytes + varint_bytes(delta) + varint_bytes(value_bytes) + value_bytes;
    put_varint(out, body_bytes);
    out.put_slice(&[0, 0]);
    put_varint(out, delta);
    put_varint(out, -1);
    put_varint(out, value_bytes);
    out.put_slice(payload);
    out.put_u8(0);
}

/// Maps a signed number to an unsigned one so that small magnitudes stay small.
fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)) as u64
}

pub(super) fn varint_bytes(number: i64) -> i64 {
    i64::from((64 - (zigzag(number) | 1).leading_zeros()).div_ceil(7))
}

pub(super) fn put_varint(out: &mut Vec<u8>, number: i64) {
    let mut rest = zigzag(number);
    while rest >= 0x80 {
        out.put_u8(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.put_u8(rest as u8);
}
