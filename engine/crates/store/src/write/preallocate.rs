//! The place where a segment's next batch goes: its file, and space reserved in it.

use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::time::{Duration, Instant};

use walrus_common::platform::lock::lock;
use walrus_common::types::Durability;

use crate::SegmentSpec;
use crate::disk::segment_files;
use crate::format::{DATA_START, FileHeader};
use crate::segment::Inner;

/// First step of the space reserved for a segment; doubles up to [`RESERVE_MAX_BYTES`].
const RESERVE_MIN_BYTES: u64 = 1024 * 1024;
const RESERVE_MAX_BYTES: u64 = 64 * 1024 * 1024;
/// A segment that has filled such a step within this time gets all the space that it may take. The file system may have to read
/// for it where there is space, and once the device is busy with all that data, everybody who writes there waits for that.
const FILLED_FAST: Duration = Duration::from_secs(2);
/// But no more than this part of the free space: many segments may fill fast for a moment, and then never again.
const FAST_SHARE: u64 = 16;
/// The segment's file, made if this is its first write, with space reserved up to `end`.
pub(crate) fn make_place(segment: &Arc<Inner>, end: u64, reserved_end: u64) -> io::Result<Arc<File>> {
    let shared = &segment.shared;
    let uid = segment.spec.uid;
    if end <= reserved_end {
        return shared.files.get(uid);
    }
    let file = if reserved_end == 0 { create_file(segment)? } else { shared.files.get(uid)? };
    let filled_in = lock(&segment.state).reserved_at.replace(Instant::now()).map(|before| before.elapsed());
    let free_bytes = || segment_files::free_bytes(shared.files.dir());
    let next = next_reservation(reserved_end, segment.spec.segment_bytes, filled_in, free_bytes);
    let mut outcome = Ok(());
    // A nearly full disk may still have room for exactly this batch.
    for target in [next.max(end), end] {
        outcome = shared.disk.reserve(&file, reserved_end, target - reserved_end);
        if outcome.is_ok() {
            lock(&segment.state).reserved_end = target;
            break;
        }
    }
    outcome.map(|()| file)
}

/// Up to where a segment that may take `limit` bytes gets space next. `filled_in`: how soon it has filled the last step.
fn next_reservation(
    reserved_end: u64,
    limit: u64,
    filled_in: Option<Duration>,
    free_bytes: impl FnOnce() -> u64,
) -> u64 {
    // Never more than the segment may take, so that small segments stay small.
    let rest = limit.saturating_sub(reserved_end);
    let step = reserved_end.next_power_of_two().clamp(RESERVE_MIN_BYTES, RESERVE_MAX_BYTES);
    let fills_fast = step == RESERVE_MAX_BYTES && filled_in.is_some_and(|time| time < FILLED_FAST);
    let takes_all = fills_fast && rest <= free_bytes() / FAST_SHARE;
    reserved_end + if takes_all { rest } else { step.min(rest) }
}

/// Makes the file of a segment that has none yet, so that its first write need not. A write that
/// comes meanwhile waits for it. If it cannot be made, the first write tries again: until then nothing
/// is lost, and a full disk may have space by then.
pub(crate) fn make_file_ahead(segment: &Arc<Inner>) {
    {
        let mut state = lock(&segment.state);
        if state.in_flight || state.closed || state.failure.is_some() || state.reserved_end > 0 {
            return;
        }
        state.in_flight = true;
    }
    let _beat = segment.begin_operation();
    if let Err(error) = create_file(segment) {
        tracing::debug!(segment = %segment.spec.uid, %error, "the file cannot be made ahead");
    }
    if segment.let_others_write() {
        segment.hand_over();
    }
    segment.waiters.wake_all();
}

fn create_file(segment: &Arc<Inner>) -> io::Result<Arc<File>> {
    let SegmentSpec { uid, epoch, durability, .. } = segment.spec;
    let shared = &segment.shared;
    let file = shared.files.create(uid)?;
    let header = FileHeader { uid, epoch, durability }.encode();
    // The header page is written whole, so that the first batch starts in a page of its own.
    let rest = [0; DATA_START as usize - FileHeader::BYTES];
    let synced = durability == Durability::Synced;
    shared.disk.write(&file, 0, &mut [IoSlice::new(&header), IoSlice::new(&rest)], synced)?;
    if synced {
        shared.files.sync_dir()?;
    }
    let mut state = lock(&segment.state);
    state.durable_position = DATA_START;
    state.reserved_end = DATA_START;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_segment_that_fills_fast_gets_all_its_space_if_there_is_plenty() {
        let next = |reserved_end, filled_in, free_bytes| {
            next_reservation(reserved_end, 1024 * MIB, Some(Duration::from_secs(filled_in)), || free_bytes)
        };
        assert_eq!(next(64 * MIB, 1, 15_360 * MIB), 1024 * MIB);
        assert_eq!(next(64 * MIB, 1, 15_359 * MIB), 128 * MIB, "little is free");
        assert_eq!(next(64 * MIB, 2, u64::MAX), 128 * MIB, "it fills slowly");
        assert_eq!(next(16 * MIB, 0, u64::MAX), 32 * MIB, "it has not shown yet that it fills fast");
        assert_eq!(next(1000 * MIB, 2, u64::MAX), 1024 * MIB, "never more than it may take");
        assert_eq!(next(1025 * MIB, 0, u64::MAX), 1025 * MIB, "a batch has exceeded the limit");
    }
}
