//! Encodes a [`Summary`] for a segment file or for another node. [`crate::format`] shows the layout.

use bytes::{Buf, BufMut};
use walrus_common::records::kafka::ProducerSequence;

use super::{ProducerBatch, Summary, TimeBlock};

impl Summary {
    /// Returns the encoded summary.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64_le(self.end);
        out.put_u64_le(self.pruned_below);
        out.put_u32_le(self.blocks.len() as u32);
        for block in &self.blocks {
            out.put_u64_le(block.index);
            out.put_i64_le(block.max_ms);
        }
        out.put_u32_le(self.producers.len() as u32);
        for ProducerBatch { index, stamp } in &self.producers {
            out.put_u64_le(*index);
            out.put_i64_le(stamp.producer_id);
            out.put_i16_le(stamp.epoch);
            out.put_i32_le(stamp.first);
            out.put_i32_le(stamp.last);
        }
        out
    }

    /// Decodes a summary, or returns `None` if it is truncated. Ignores the sections that a later version may append.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let (end, pruned_below) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?);
        let blocks =
            list(&mut bytes, 16, |mut entry| TimeBlock { index: entry.get_u64_le(), max_ms: entry.get_i64_le() })?;
        let producers = list(&mut bytes, 26, |mut entry| ProducerBatch {
            index: entry.get_u64_le(),
            stamp: ProducerSequence {
                producer_id: entry.get_i64_le(),
                epoch: entry.get_i16_le(),
                first: entry.get_i32_le(),
                last: entry.get_i32_le(),
            },
        })?;
        Some(Summary { end, blocks, producers, pruned_below })
    }
}

/// Decodes a count and that many entries.
fn list<T>(bytes: &mut &[u8], entry_bytes: usize, decode: impl Fn(&[u8]) -> T) -> Option<Vec<T>> {
    let count = bytes.try_get_u32_le().ok()? as usize;
    Some(bytes.split_off(..count.checked_mul(entry_bytes)?)?.chunks_exact(entry_bytes).map(decode).collect())
}
