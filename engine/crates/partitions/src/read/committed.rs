//! Reads committed transactions: as batches with a list of the aborted ones, or as the values that remain.
//!
//! *Invariant:* a read of batches ends at the last stable offset, and lists exactly the aborted transactions that have
//! records in it. Clients drop a producer's committed records if the list names one that has already ended.
//!
//! *Invariant:* a read of values returns no marker, no aborted record and no record of an open transaction. The
//! conversion to values stops at every transactional batch, and only a read that *starts* at one comes here.

use std::sync::Arc;

use bytes::Bytes;
use walrus_common::platform::exec;
use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::{self, Decoder, Header};
use walrus_common::types::Offset;
use walrus_context::error::BrokerError;
use walrus_context::memory::decompression::DecoderPermit;

use super::last_stable::{last_stable_offset, outcomes};
use super::local::SourceError;
use super::{ReadRequest, ReadResult, Records, read_sources};
use crate::Log;
use crate::partition::{Partition, Route};
use crate::rpc::transactions::Outcomes;

/// Reads records and their outcomes.
///
/// A read of values is empty if it has only skipped markers and aborted records, and the caller continues at
/// `next_offset`. If that has not advanced either, it has reached the last stable offset, which only the leader
/// reports.
pub(super) async fn read(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    request: ReadRequest,
) -> Result<ReadResult, SourceError> {
    let mut permit = DecoderPermit::default();
    loop {
        let swaps = partition.swaps();
        let found = read_batches(log, partition, request).await;
        // Start over if compaction has replaced a segment meanwhile. The records may come from the old file and the
        // indexes from the new one, which lacks their markers. The records would then appear to be in an open
        // transaction, or take the outcome of the producer's next one.
        if partition.has_swapped_since(swaps) {
            continue;
        }

        let Batches { mut records, outcomes, last_stable_offset } = found?;
        let mut aborted = Vec::new();
        match (outcomes, request.format) {
            (None, _) => {}
            (Some(outcomes), RecordFormat::Kafka) => {
                // The read was limited to the stable records by their count. If a gap was recorded meanwhile, the read
                // has skipped it, and may extend past the last stable offset. Make the consumer retry.
                if last_stable_offset.is_none_or(|stable| records.next_offset > stable.min(outcomes.stable_end)) {
                    return Err(SourceError::Rejected(BrokerError::no_leader()));
                }
                aborted = outcomes.aborted;
            }
            (Some(outcomes), RecordFormat::Plain) => {
                let request = ReadRequest { offset: records.first_offset().max(request.offset), ..request };
                if outcomes.stable_end <= request.offset && partition.route() != Route::Here {
                    return Err(SourceError::not_leader());
                }
                let values = exec::block_in_place(|| convert(&records, &outcomes, request, permit.decoder()));
                if values.is_err() && permit.needs_upgrade() {
                    // Free the records before waiting for a larger decoder, so that waiting reads use no memory. The
                    // next iteration reads them again.
                    drop(records);
                    log.decoders().upgrade(&mut permit).await;
                    continue;
                }
                records = values?;
            }
        }

        return Ok(ReadResult { records, offsets: partition.offsets(), last_stable_offset, aborted });
    }
}

/// Batches as they are stored.
struct Batches {
    records: Records,
    /// `None` if there are no records.
    outcomes: Option<Outcomes>,
    /// Set only for a read in Kafka's format, whose batches are returned to the reader as they are.
    last_stable_offset: Option<Offset>,
}

async fn read_batches(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    request: ReadRequest,
) -> Result<Batches, SourceError> {
    let mut stable = None;
    let stored = match request.format {
        // Read whole batches without the request's record count and hard size limit. Those apply to the values that
        // `convert` extracts, and the batch that holds them may be larger.
        RecordFormat::Plain => {
            ReadRequest { reader: request.reader, ..ReadRequest::batches(request.offset, u64::MAX, request.max_bytes) }
        }
        // The read itself must stop at the last stable offset. A zero-copy read leaves its batches in their files, so
        // the result cannot be shortened afterwards.
        RecordFormat::Kafka => {
            let stable = *stable.insert(last_stable_offset(log, partition).await.map_err(SourceError::Rejected)?);
            // If the offset is in a gap, start after the gap. Otherwise its offsets would count as stable records
            // below, and the read could pass the last stable offset.
            let start = partition.skip_gap(request.offset);
            if let Some(start) = start.filter(|start| (stable..=partition.offsets().high_watermark).contains(start)) {
                return Ok(Batches { records: Records::none(start), outcomes: None, last_stable_offset: Some(stable) });
            }
            // Ask for at least one record. If the offset is out of range, the count of stable records can be 0, and a
            // read of 0 records would return an empty result instead of the error.
            let stable_records = stable.since(start.unwrap_or(request.offset)).max(1);
            ReadRequest { max_records: request.max_records.min(stable_records), ..request }
        }
    };

    let records = read_sources(log, partition, stored).await?;
    if records.count == 0 {
        return Ok(Batches { records, outcomes: None, last_stable_offset: stable });
    }

    // The records are transactional, but this node's chain does not show that yet: another node served the read and
    // skipped a gap, into a segment that this node has not learned of. Their outcomes cannot be looked up here, so make
    // the reader retry.
    if !partition.is_transactional() {
        return Err(SourceError::Rejected(BrokerError::no_leader()));
    }

    let offsets = records.first_offset().max(request.offset)..records.next_offset;
    let outcomes = outcomes(log, partition, offsets).await.map_err(SourceError::Rejected)?;
    Ok(Batches { records, outcomes: Some(outcomes), last_stable_offset: stable })
}

/// Returns the values of the first committed records in `stored`. They end before the next batch that must be skipped,
/// because the records of a read have consecutive offsets.
fn convert(
    stored: &Records,
    outcomes: &Outcomes,
    request: ReadRequest,
    decoder: &mut Decoder,
) -> Result<Records, SourceError> {
    let is_hidden = |header: &Header, base: Offset| {
        let is_aborted = || outcomes.is_aborted(header.producer().id, base.max(request.offset));
        header.is_control() || header.is_transactional() && is_aborted()
    };

    let mut read = Records::none(request.offset);
    for (header, batch) in stored.buffers().map(Bytes::as_ref).flat_map(kafka::batches) {
        let base = Offset(header.base_offset as u64);
        if base.max(request.offset) >= outcomes.stable_end || read.count >= request.max_records {
            break;
        }

        if is_hidden(&header, base) {
            if read.count > 0 {
                break;
            }
            read.next_offset = base + header.span();
            continue;
        }

        match read.add_payloads(batch, base..base + header.span(), request, decoder) {
            Ok(true) => {}
            Err(error) if read.count == 0 => return Err(error),
            _ => break,
        }
    }
    Ok(read)
}
