//! Converts a producer's batch to the codec of its topic. The records and the rest of the header stay the same.

use std::io::{self, Read};

use super::{BLOCK_BYTES, Block, Decoder, Effort, Encoder, GZIP, LZ4, NONE, SNAPPY, ZSTD};
use crate::records::kafka::write::end_batch;
use crate::records::kafka::{BadBatch, CODEC_MASK, CRC_END, HEADER_BYTES, RecordBatch, i16_at};
use crate::types::Offset;

/// A topic's `compression.type`, with its level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compression {
    codec: i16,
    effort: Effort,
}

impl Compression {
    /// Takes a value of `compression.type`, and the level of that codec. Returns `None` for `producer`.
    pub fn new(name: &str, level: Option<i32>) -> Option<Self> {
        let (codec, default_level, higher) = match name {
            "uncompressed" => (NONE, 0, Effort::Default),
            "gzip" => (GZIP, 6, Effort::Highest),
            "snappy" => (SNAPPY, 0, Effort::Default),
            "lz4" => (LZ4, 9, Effort::Highest),
            // The highest effort takes seconds for one batch, during which other topics would wait for the encoder.
            "zstd" => (ZSTD, 3, Effort::High),
            _ => return None,
        };
        Some(Compression { codec, effort: if level > Some(default_level) { higher } else { Effort::Default } })
    }

    /// Returns true if the batch has another codec. As in Kafka, its level does not matter.
    pub fn changes(self, batch: &RecordBatch<'_>) -> bool {
        codec_of(batch) != self.codec
    }
}

fn codec_of(batch: &RecordBatch<'_>) -> i16 {
    i16_at(batch.bytes, CRC_END) & CODEC_MASK
}

/// Converts one batch at a time, and holds the last result. It allocates on first use.
#[derive(Default)]
pub struct Recompressor {
    encoder: Encoder,
    block: Vec<u8>,
    result: Vec<u8>,
}

impl Recompressor {
    /// Converts a batch whose records have been validated.
    ///
    /// # Errors
    ///
    /// [`BadBatch::TooLarge`] if the result exceeds `bytes_max`, or if the batch needs a larger decoder.
    pub fn convert(
        &mut self,
        batch: &RecordBatch<'_>,
        to: Compression,
        decoder: &mut Decoder,
        bytes_max: usize,
    ) -> Result<(), BadBatch> {
        let (header, records) = batch.bytes.split_at(HEADER_BYTES);
        header.clone_into(&mut self.result);
        self.result.shrink_to(BLOCK_BYTES);
        self.result[CRC_END + 1] = header[CRC_END + 1] & !(CODEC_MASK as u8) | to.codec as u8;
        let records = decoder.open(codec_of(batch), records, usize::MAX);
        self.put_records(records, to, bytes_max).map_err(|_| BadBatch::TooLarge)?;
        end_batch(&mut self.result, Offset(0));
        Ok(())
    }

    fn put_records(&mut self, mut records: impl Read, to: Compression, bytes_max: usize) -> io::Result<()> {
        let mut is_first = true;
        loop {
            self.block.clear();
            let is_last = records.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut self.block)? < BLOCK_BYTES;
            let block = Block { bytes: &self.block, is_first: std::mem::take(&mut is_first), is_last };
            match to.codec {
                NONE => self.result.extend_from_slice(block.bytes),
                codec => self.encoder.put(codec, to.effort, block, &mut self.result)?,
            }
            if self.result.len() > bytes_max {
                return Err(io::ErrorKind::OutOfMemory.into());
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// Returns what [`Recompressor::convert`] has just made of `original`.
    pub fn result<'a>(&'a self, original: RecordBatch<'a>) -> RecordBatch<'a> {
        RecordBatch { bytes: &self.result, ..original }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::kafka::{DecoderLimits, from_payloads};

    fn plain(value_bytes: usize) -> Vec<u8> {
        let list = [&(value_bytes as u32).to_le_bytes()[..], &vec![7; value_bytes]].concat();
        from_payloads(&list, 1, Offset(0), 1)
    }

    fn convert(batch: &[u8], name: &str, level: Option<i32>, bytes_max: usize) -> Result<Vec<u8>, BadBatch> {
        let (mut recompressor, mut decoder) = (Recompressor::default(), Decoder::new(DecoderLimits::MAX));
        let (batch, to) = (RecordBatch::parse(batch)?, Compression::new(name, level).expect("a codec"));
        assert!(to.changes(&batch));
        recompressor.convert(&batch, to, &mut decoder, bytes_max)?;
        assert!(!to.changes(&recompressor.result(batch)));
        Ok(recompressor.result)
    }

    #[test]
    fn a_batch_is_the_same_after_passing_through_every_codec() {
        for (value_bytes, level) in [(2000, None), (2000, Some(17)), (BLOCK_BYTES, None)] {
            let original = plain(value_bytes);
            let mut batch = original.clone();
            for name in ["gzip", "snappy", "lz4", "zstd"] {
                batch = convert(&batch, name, level, value_bytes / 4).expect(name);
            }
            assert!(convert(&batch, "uncompressed", None, original.len() - 1) == Err(BadBatch::TooLarge));
            assert!(convert(&batch, "uncompressed", None, original.len()) == Ok(original));
        }
    }

    #[test]
    fn only_a_level_above_the_default_raises_the_effort() {
        let effort = |level| Compression::new("zstd", level).map(|it| it.effort);
        assert_eq!([None, Some(3), Some(4)].map(effort), [Effort::Default, Effort::Default, Effort::High].map(Some));
        assert_eq!(Compression::new("producer", None), None);
    }
}
