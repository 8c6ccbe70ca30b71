//! Converts stored batches to the format that a reader has asked for.

use std::ops::Range;

use bytes::Bytes;
use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::{self, Decoder, PayloadError, PayloadLimits};
use walrus_common::types::Offset;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_store::{ReadBatch, RecordBytes};

use super::SourceError;
use crate::read::request::{ReadRequest, Records};

impl Records {
    /// Adds a batch, converted to the requested format. Returns false if only part of it was added. `base_offset` is
    /// the segment's.
    pub(in crate::read) fn add(
        &mut self,
        batch: ReadBatch<RecordBytes>,
        base_offset: Offset,
        request: ReadRequest,
        decoder: &mut Decoder,
    ) -> Result<bool, SourceError> {
        let start = base_offset + batch.base_index;
        let records = match (batch.form, request.format) {
            (RecordFormat::Plain, RecordFormat::Kafka) => {
                Bytes::from(kafka::from_payloads(to_convert(&batch), batch.count, start, batch.time_ms)).into()
            }
            (RecordFormat::Kafka, RecordFormat::Plain) => {
                let bytes = to_convert(&batch);
                let ordinary = kafka::batches(bytes).take_while(|(header, _)| !header.is_transactional());
                let bytes = &bytes[..ordinary.map(|(header, _)| header.total_bytes).sum()];
                if bytes.is_empty() {
                    return if self.count == 0 { Err(SourceError::Transactional) } else { Ok(false) };
                }
                return self.add_payloads(bytes, start..start + batch.count, request, decoder);
            }
            _ => batch.records,
        };
        self.count += batch.count;
        self.next_offset = start + batch.count;
        self.chunks.push(records);
        Ok(true)
    }

    /// Adds the record values of Kafka batches that begin at `offsets.start`. Returns false unless the read has
    /// reached `offsets.end`. A read stops before an offset that has no record.
    pub(in crate::read) fn add_payloads(
        &mut self,
        batches: &[u8],
        offsets: Range<Offset>,
        request: ReadRequest,
        decoder: &mut Decoder,
    ) -> Result<bool, SourceError> {
        let skip = self.next_offset - offsets.start;
        let max_bytes = request.max_bytes.saturating_sub(self.bytes());
        if self.count > 0 && max_bytes == 0 {
            return Ok(false);
        }
        let reserved_bytes = if self.count == 0 { request.reply_bytes_max } else { 0 };
        let limits = PayloadLimits { max_records: request.max_records - self.count, max_bytes, reserved_bytes };
        let found = kafka::payloads(batches, skip, limits, decoder).map_err(|error| match error {
            PayloadError::TooLarge(bytes) => SourceError::TooLarge { bytes },
            PayloadError::Unreadable(error) => {
                let text = format!("failed to decompress record {}: {error}", self.next_offset);
                let is_too_large = error.kind() == std::io::ErrorKind::FileTooLarge;
                let kind = if is_too_large { ErrorKind::MessageTooLarge } else { ErrorKind::Corrupt };
                SourceError::Rejected(BrokerError::new(kind, text))
            }
        })?;
        if self.count > 0 && found.next - found.count > skip {
            return Ok(false);
        }
        self.count += found.count;
        self.next_offset = offsets.start + found.next;
        if found.count > 0 {
            self.chunks.push(Bytes::from(found.list).into());
        }
        Ok(self.next_offset == offsets.end)
    }
}

fn to_convert(batch: &ReadBatch<RecordBytes>) -> &[u8] {
    batch.records.in_memory().expect("the store copies batches of another format")
}
