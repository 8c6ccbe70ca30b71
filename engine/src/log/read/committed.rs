//! Reads the values of committed records, for the text protocol.
//!
//! *Invariant:* a read in [`RecordFormat::Plain`] returns no marker, no aborted record and no record of an open
//! transaction. The conversion to that format stops at every transactional batch, and only a read that *starts* at one
//! comes here. Other reads therefore never look up a transaction.

use std::sync::Arc;

use bytes::Bytes;
use walrus_common::platform::exec;
use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::{self, Decoder, Header};
use walrus_common::types::Offset;

use super::local::{Limits, Read, ReadError};
use super::remote::read_anywhere;
use crate::error::BrokerError;
use crate::log::Log;
use crate::log::partition::{Partition, Route};
use crate::log::transactions::{Outcomes, outcomes};
use crate::memory::decompression::DecoderPermit;

/// Repeats a read that failed with [`ReadError::Transactional`].
///
/// The result is empty if it has only skipped markers and aborted records, and the caller continues at `next_offset`.
/// If that has not advanced either, the read has reached the last stable offset, which only the leader reports.
pub async fn read_committed(log: &Arc<Log>, partition: &Arc<Partition>, limits: Limits) -> Result<Read, ReadError> {
    // The reply limit applies to the values, and a batch may exceed it.
    let batches = Limits { format: RecordFormat::Kafka, max_records: u64::MAX, reply_bytes_max: usize::MAX, ..limits };
    let mut permit = DecoderPermit::default();
    loop {
        let swaps = partition.swaps();
        let stored = read_anywhere(log, partition, batches).await?;
        if stored.count == 0 {
            return Ok(stored);
        }
        // Another node has skipped a gap, into a segment that this node does not know and so could not look up.
        if !partition.is_transactional() {
            return Err(ReadError::Rejected(BrokerError::no_leader()));
        }
        let start = stored.first_offset().max(limits.offset);
        let outcomes = outcomes(log, partition, start..stored.next_offset).await;
        // Compaction may have removed the markers of the records that were read.
        if partition.has_swapped_since(swaps) {
            continue;
        }
        let outcomes = outcomes.map_err(ReadError::Rejected)?;
        if outcomes.stable_end <= start {
            let chain = partition.chain();
            if chain.route() == Route::Here {
                return Ok(Read { next_offset: start, ..Read::default() });
            }
            let (number, rejection) = (chain.last().number, BrokerError::no_leader());
            return Err(ReadError::Elsewhere { number, sealed: false, rejection });
        }
        let limits = Limits { offset: start, ..limits };
        let read = exec::block_in_place(|| convert(&stored, &outcomes, limits, permit.decoder()));
        if read.is_ok() || !permit.needs_upgrade() {
            return read;
        }
        // A read that waits for a decoder holds no records; it reads them again.
        drop(stored);
        log.read_budget.decoders.upgrade(&mut permit).await;
    }
}

/// Returns the values of the first committed records in `stored`. They end before the next batch that must be skipped,
/// because the records of a read have consecutive offsets.
fn convert(stored: &Read, outcomes: &Outcomes, limits: Limits, decoder: &mut Decoder) -> Result<Read, ReadError> {
    let is_hidden = |header: &Header, base: Offset| {
        let is_aborted = || outcomes.is_aborted(header.producer().id, base.max(limits.offset));
        header.is_control() || header.is_transactional() && is_aborted()
    };
    let mut read = Read { next_offset: limits.offset, ..Read::default() };
    for (header, batch) in stored.buffers().map(Bytes::as_ref).flat_map(kafka::batches) {
        let base = Offset(header.base_offset as u64);
        if base >= outcomes.stable_end || read.count >= limits.max_records {
            break;
        }
        if is_hidden(&header, base) {
            if read.count > 0 {
                break;
            }
            read.next_offset = base + header.span();
            continue;
        }
        match read.add_payloads(batch, base..base + header.span(), limits, decoder) {
            Ok(true) => {}
            Err(error) if read.count == 0 => return Err(error),
            _ => break,
        }
    }
    Ok(read)
}
