//! Encodes a [`Summary`] for a segment file or for another node. [`crate::format`] shows the layout.

use bytes::{Buf, BufMut};
use walrus_common::counts::Holes;
use walrus_common::records::kafka::{Decision, Producer, ProducerSequence};

use super::{EndedTransaction, ProducerBatch, Summary, TimeBlock, TransactionIndex};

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
        for ProducerBatch { index, sequence } in &self.producers {
            out.put_u64_le(*index);
            out.put_i64_le(sequence.producer_id);
            out.put_i16_le(sequence.epoch);
            out.put_i32_le(sequence.first);
            out.put_i32_le(sequence.last);
        }
        // Empty sections at the end are left out. A release that does not know a section ignores it.
        if self.transactions.is_some() || !self.holes.is_empty() {
            put_transactions(&mut out, self.transactions());
        }
        if !self.holes.is_empty() {
            out.put_u32_le(self.holes.ranges().len() as u32);
            for (indices, records) in self.holes.ranges() {
                [indices.start, indices.end, records].into_iter().for_each(|number| out.put_u64_le(number));
            }
        }
        out
    }

    /// Decodes a summary, or returns `None` if it is truncated. Ignores the sections that a later version may append.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let end = bytes.try_get_u64_le().ok()?;
        let pruned_below = bytes.try_get_u64_le().ok()?;
        let blocks =
            list(&mut bytes, 16, |mut entry| TimeBlock { index: entry.get_u64_le(), max_ms: entry.get_i64_le() })?;
        let producers = list(&mut bytes, 26, |mut entry| ProducerBatch {
            index: entry.get_u64_le(),
            sequence: ProducerSequence {
                producer_id: entry.get_i64_le(),
                epoch: entry.get_i16_le(),
                first: entry.get_i32_le(),
                last: entry.get_i32_le(),
            },
        })?;

        let transactions = if bytes.is_empty() { None } else { Some(Box::new(get_transactions(&mut bytes)?)) };
        let transactions = transactions.filter(|index| !index.is_empty());

        let mut holes = Holes::default();
        if !bytes.is_empty() {
            let ranges =
                list(&mut bytes, 24, |mut entry| (entry.get_u64_le()..entry.get_u64_le(), entry.get_u64_le()))?;
            ranges.into_iter().for_each(|(indices, records)| holes.push(indices, records));
        }

        Some(Summary { end, blocks, producers, pruned_below, transactions, holes })
    }
}

fn put_transactions(out: &mut Vec<u8>, index: &TransactionIndex) {
    let put_start = |out: &mut Vec<u8>, producer: Producer, first: u64| {
        out.put_i64_le(producer.id);
        out.put_i16_le(producer.epoch);
        out.put_u64_le(first);
    };
    let ended = index.ended_from(0);
    out.put_u32_le(ended.len() as u32);
    for transaction in ended {
        put_start(out, transaction.producer, transaction.first);
        out.put_u64_le(transaction.end);
        out.put_u8(transaction.decision as u8);
    }
    out.put_u32_le((index.len() - ended.len()) as u32);
    index.open_at(u64::MAX).for_each(|(producer, first)| put_start(out, producer, first));
}

fn get_transactions(bytes: &mut &[u8]) -> Option<TransactionIndex> {
    let get_start =
        |entry: &mut &[u8]| (Producer { id: entry.get_i64_le(), epoch: entry.get_i16_le() }, entry.get_u64_le());
    let ended = list(bytes, 27, |mut entry| {
        let (producer, first) = get_start(&mut entry);
        let end = entry.get_u64_le();
        let decision = if entry.get_u8() == Decision::Commit as u8 { Decision::Commit } else { Decision::Abort };
        EndedTransaction { producer, first, end, decision }
    })?;
    let open = list(bytes, 18, |mut entry| get_start(&mut entry))?;
    let mut index = TransactionIndex::default();
    ended.into_iter().for_each(|transaction| index.add_ended(transaction));
    open.into_iter().for_each(|(producer, first)| index.add_batch(producer, first));
    Some(index)
}

/// Decodes a count and that many entries.
fn list<T>(bytes: &mut &[u8], entry_bytes: usize, decode: impl Fn(&[u8]) -> T) -> Option<Vec<T>> {
    let count = bytes.try_get_u32_le().ok()? as usize;
    Some(bytes.split_off(..count.checked_mul(entry_bytes)?)?.chunks_exact(entry_bytes).map(decode).collect())
}
