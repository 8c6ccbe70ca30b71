//! Splits a snapshot into chunks and joins them again, so that heartbeats pass between them on the same connection.

use parking_lot::Mutex;

use super::log::file::crc;
use super::messages::{ChunkId, SnapshotChunk, SnapshotFailure, SnapshotHeader};
use super::types::{Snapshot, Vote};

const CHUNK_BYTES: usize = 256 << 10;

/// Returns the chunks of a snapshot that the leader with this `vote` sends.
pub(super) fn chunks(vote: Vote, snapshot: &Snapshot) -> impl Iterator<Item = SnapshotChunk> {
    let body = &snapshot.snapshot;
    let meta = SnapshotHeader::new(snapshot.meta.clone(), crc(body).into());
    (0..).step_by(CHUNK_BYTES).zip(body.chunks(CHUNK_BYTES)).map(move |(offset, data)| SnapshotChunk {
        vote,
        meta: meta.clone(),
        offset: offset as u64,
        data: data.to_vec(),
        done: offset + data.len() == body.len(),
    })
}

/// The id of the snapshot that is being received, and its bytes so far.
#[derive(Default)]
pub(crate) struct IncomingSnapshot(Mutex<(String, Vec<u8>)>);

impl IncomingSnapshot {
    /// Adds a chunk, and returns the snapshot after its last one. A first chunk replaces any other transfer.
    pub(super) fn add(&self, chunk: SnapshotChunk) -> Result<Option<Snapshot>, SnapshotFailure> {
        let (id, body) = &mut *self.0.lock();
        let got = ChunkId { id: chunk.meta.snapshot_id.clone(), offset: chunk.offset };
        if got.offset > 0 && (got.id != *id || got.offset > body.len() as u64) {
            return Err(SnapshotFailure::SnapshotMismatch { expect: ChunkId { id: got.id.clone(), offset: 0 }, got });
        }
        *id = got.id;
        // A sender may repeat a chunk whose reply was late.
        body.truncate(chunk.offset as usize);
        body.extend_from_slice(&chunk.data);
        Ok(chunk.done.then(|| Snapshot { meta: chunk.meta.into(), snapshot: std::mem::take(body) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::SnapshotMeta;

    #[test]
    fn chunks_may_be_repeated_but_not_skipped_or_mixed() {
        let snapshot = |byte| Snapshot { meta: SnapshotMeta::default(), snapshot: vec![byte; 2 * CHUNK_BYTES + 1] };
        let incoming = IncomingSnapshot::default();
        let add = |byte, index| {
            let chunk = chunks(Vote::new(1, 1), &snapshot(byte)).nth(index).expect("exists");
            incoming.add(chunk).ok().map(|whole| whole.map(|whole| whole.snapshot))
        };
        assert_eq!([add(1, 0), add(1, 2)], [Some(None), None], "a chunk is missing");
        assert_eq!([add(2, 0), add(1, 1)], [Some(None), None], "another transfer has begun");
        assert_eq!([add(2, 1), add(2, 1)], [Some(None), Some(None)]);
        assert!(add(2, 2) == Some(Some(snapshot(2).snapshot)));
        assert_eq!(add(2, 2), None, "the transfer has ended");
    }
}
