//! Unbuffered writes. A large append that is already encoded is written to the file straight from the caller's buffer
//! and is in the page cache when the append returns.
//!
//! This path is used only while the segment has no pending or in-flight batch, and its file is open and has space.
//! Otherwise the records are copied into the pending batch. Other threads see an unbuffered write as an ordinary
//! in-flight batch.

use std::fs::File;
use std::io::IoSlice;
use std::sync::Arc;

use walrus_common::platform::clock::now_ms;

use super::reuse;
use crate::Appended;
use crate::buffer::batch::Incoming;
use crate::buffer::pool::Pool;
use crate::format::{BATCH_HEADER_BYTES, BatchHeader, Crc};
use crate::segment::Inner;
use crate::segment::state::StateGuard;

/// Size at which a separate write is cheaper than copying the records into a later, larger write.
const BYTES_MIN: usize = 32 * 1024;
/// The lower threshold that applies while so much data is pending that the copy would miss the CPU cache.
const COLD_BYTES_MIN: usize = 16 * 1024;

/// Returns true if an append of `bytes` is large enough for a write of its own.
pub(crate) fn is_large_enough(bytes: usize, pool: &Pool) -> bool {
    bytes >= BYTES_MIN || bytes >= COLD_BYTES_MIN && pool.exceeds_cpu_cache()
}

/// Assigns the next indices to encoded records and writes them on the calling thread. The caller learns the outcome
/// from the segment's local end or failure.
pub(crate) fn write(segment: &Arc<Inner>, mut state: StateGuard<'_>, file: &File, incoming: Incoming<'_>) -> Appended {
    let bytes = (BATCH_HEADER_BYTES + incoming.bytes()) as u64;
    let count = incoming.count();
    let first_index = state.next_index();
    let position = state.write_position();
    let is_overwrite = state.is_reused();
    state.begin_unbuffered_write(bytes, count);
    let appended = state.finish_append(&segment.spec, count);
    drop(state);

    let io_guard = segment.begin_operation();
    let place;
    let pieces: [&[u8]; 2] = match incoming {
        Incoming::RecordBatch { batch, base_offset } => {
            place = batch.place(base_offset + first_index);
            [&place, batch.rest()]
        }
        Incoming::List { bytes, .. } => [bytes, &[]],
        Incoming::Records(_) => [&[], &[]],
    };
    let header = header(segment, first_index, &incoming, pieces);
    segment.summarizer.lock().add([&header[..], pieces[0], pieces[1]]);
    let disk = &*segment.shared.disk;
    let zeros = if is_overwrite { reuse::zeros_after(position + bytes) } else { &[] };
    let pieces = &mut [&header, pieces[0], pieces[1], zeros].map(IoSlice::new);
    let mut result = segment.shared.slow_writes.watch(|| disk.write(file, position, pieces, false));
    if is_overwrite {
        result = result.and_then(|()| reuse::advance_mark(disk, file, position + bytes));
    }
    drop(io_guard);
    if segment.end_write(bytes, first_index..first_index + count, result) {
        segment.hand_over();
    }
    appended
}

fn header(segment: &Inner, base_index: u64, incoming: &Incoming<'_>, pieces: [&[u8]; 2]) -> [u8; BATCH_HEADER_BYTES] {
    let mut crc = Crc::new();
    pieces.iter().for_each(|piece| crc.update(piece));
    let blank = BatchHeader::blank(segment.spec.uid, segment.spec.epoch, now_ms());
    let length = incoming.bytes() as u32;
    BatchHeader { form: incoming.form(), length, base_index, count: incoming.count() as u32, ..blank }.seal(crc)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smaller_lists_are_written_directly_only_while_the_pool_exceeds_the_cpu_cache() {
        let pool = Pool::new(16 << 20, 0);
        assert!(is_large_enough(BYTES_MIN, &pool) && !is_large_enough(BYTES_MIN - 1, &pool));
        let mut pending = Vec::new();
        assert!(pool.take(pool.max_request(), &mut pending), "half of the pool is free");
        assert!(is_large_enough(COLD_BYTES_MIN, &pool) && !is_large_enough(COLD_BYTES_MIN - 1, &pool));
        pool.give_back(&mut pending);
        assert!(!is_large_enough(COLD_BYTES_MIN, &pool), "nothing is pending");
    }
}
