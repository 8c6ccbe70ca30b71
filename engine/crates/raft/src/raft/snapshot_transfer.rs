//! Splits a snapshot into chunks and joins them again, so that heartbeats pass between them on the same connection.

use parking_lot::Mutex;

use super::log::file::crc;
use super::messages::{RaftFailure, SnapshotChunk, SnapshotHeader};
use super::types::{LogId, Snapshot, Vote};

const CHUNK_BYTES: usize = 256 << 10;

/// Returns the chunks of a snapshot that the leader with this `vote` sends.
pub(super) fn chunks(vote: Vote, snapshot: &Snapshot) -> impl Iterator<Item = SnapshotChunk> {
    let body = &snapshot.snapshot;
    let meta = SnapshotHeader::from(snapshot.meta.clone());
    let checksum = crc(body);
    (0..).step_by(CHUNK_BYTES).zip(body.chunks(CHUNK_BYTES)).map(move |(offset, data)| SnapshotChunk {
        vote,
        meta: meta.clone(),
        checksum,
        offset: offset as u64,
        data: data.to_vec(),
        done: offset + data.len() == body.len(),
    })
}

/// The snapshot that is being received.
#[derive(Default)]
pub(crate) struct IncomingSnapshot(Mutex<Transfer>);

#[derive(Default)]
struct Transfer {
    /// The snapshot's last entry and its checksum.
    id: (Option<LogId>, u32),
    /// The bytes so far.
    body: Vec<u8>,
}

impl IncomingSnapshot {
    /// Adds a chunk, and returns the snapshot after its last one. A first chunk replaces any other transfer.
    pub(super) fn add(&self, chunk: SnapshotChunk) -> Result<Option<Snapshot>, RaftFailure> {
        let Transfer { id, body } = &mut *self.0.lock();
        let chunk_id = (chunk.meta.last_log_id, chunk.checksum);
        if chunk.offset > 0 && (chunk_id != *id || chunk.offset > body.len() as u64) {
            return Err(RaftFailure::UnexpectedChunk);
        }
        *id = chunk_id;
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
