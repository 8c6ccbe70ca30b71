//! Catch-up for lagging followers. The sender reads the batches that a follower lacks from the segment file and queues
//! them, until the follower can receive live batches again. Lagging segments take turns, so a large backlog in one
//! does not starve the others.

use walrus_common::platform::exec;

use super::leader::Next;
use super::queue::Item;
use super::sender::Sender;

/// Number of bytes read from the segment file per catch-up step.
const CATCH_UP_BYTES: usize = 512 << 10;
/// A catch-up waits while this much is queued for its own segment, or has been read for all segments together.
const QUEUED_BYTES_MAX: usize = 2 * CATCH_UP_BYTES;

impl Sender {
    /// Runs one catch-up step for each lagging segment, until the queue is full.
    pub(super) async fn catch_up_lagging(&self) {
        self.queue.rewind_lapsed(&self.led);
        let turns = self.queue.waiting.lock().lagging.len();
        for _ in 0..turns {
            if self.queue.waiting.lock().stored_bytes >= QUEUED_BYTES_MAX {
                // The sender calls this again after it has sent the queued batches.
                return;
            }
            self.catch_up_step().await;
        }
    }

    /// Reads the next batches of the first lagging segment from its file, and queues them.
    async fn catch_up_step(&self) {
        let Some(uid) = self.queue.waiting.lock().lagging.pop_front() else { return };
        let Some((segment, leading)) = self.led.get(uid) else { return };
        let Next::From(from) = leading.next_for(self.queue.node_id()) else { return };
        if self.queue.bytes_of(uid) >= Some(QUEUED_BYTES_MAX) {
            // These batches would wait behind the segment's earlier ones, and meanwhile keep others from catching up.
            self.queue.waiting.lock().lagging.push_back(uid);
            return;
        }

        let reader = segment.clone();
        let read = exec::spawn_blocking(move || reader.read_submitted(from, CATCH_UP_BYTES)).await;
        let raw = match read {
            Ok(Ok(raw)) => raw,
            // The topic was deleted during the read, and the file with it.
            Ok(Err(_)) if segment.sealed_count() == Some(0) => return,
            Ok(Err(error)) => {
                tracing::error!(
                    segment = %uid, node = %self.queue.node_id(), %error,
                    "failed to read batches for a lagging follower"
                );
                leading.pause_follower(self.queue.node_id());
                self.queue.waiting.lock().to_ask.insert(uid);
                return;
            }
            Err(_) => return,
        };
        let mut again = true;
        if raw.bytes.is_empty() {
            // The file has no batch at `from` yet, because the store is still writing it. When that write completes,
            // `LedSegment::progressed` wakes this task, which then reads again.
            self.queue.waiting.lock().lagging.push_back(uid);
            return;
        } else if raw.base_index <= from {
            self.queue.push(Item::Stored { segment, at: leading.at, batches: raw.bytes });
            again = leading.record_catch_up(self.queue.node_id(), from, raw.end_index);
        }
        if again {
            self.queue.push_lagging(uid);
        }
    }
}
