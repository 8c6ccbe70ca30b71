//! A cursor's read-ahead buffer, charged to a budget that all cursors share.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use walrus_context::budget::{Budget, Reservation};

/// Buffered records, starting at a cursor's offset.
#[derive(Default)]
pub struct ReadAhead {
    /// Each record is `[u32 LE length][bytes]`; no piece is empty.
    pieces: VecDeque<Bytes>,
    /// The buffer's share of the budget.
    memory: Option<Reservation>,
}

impl ReadAhead {
    /// Creates a buffer that is not charged to the budget until [`ReadAhead::keep`].
    pub(crate) fn new(chunks: Vec<Bytes>) -> Self {
        ReadAhead { pieces: chunks.into(), memory: None }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Returns the size of the next record in bytes, or 0 if the buffer is empty.
    pub(crate) fn next_bytes(&self) -> usize {
        self.pieces.front().map_or(0, |piece| piece.as_ref().get_u32_le() as usize)
    }

    /// Takes the next record.
    pub(crate) fn take(&mut self) -> Option<Bytes> {
        let piece = self.pieces.front_mut()?;
        let length = piece.get_u32_le() as usize;
        let record = piece.split_to(length);
        if piece.is_empty() {
            self.pieces.pop_front();
        }
        if self.pieces.is_empty() {
            self.memory = None;
        }
        Some(record)
    }

    /// Charges the remaining records to the budget, or drops them if they do not fit.
    pub(crate) fn keep(&mut self, memory: &Arc<Budget>) {
        if !self.is_empty() {
            let bytes = self.pieces.iter().map(Bytes::len).sum();
            self.memory = memory.try_reserve(bytes);
            if self.memory.is_none() {
                *self = ReadAhead::default();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_that_exceed_the_budget_are_dropped() {
        let memory = Arc::new(Budget::new(15));
        let two = || ReadAhead::new(vec![Bytes::from_static(b"\x01\0\0\0a\x01\0\0\0b")]);
        let (mut first, mut second) = (two(), two());
        first.keep(&memory);
        second.keep(&memory);
        assert!(second.is_empty());
        assert_eq!((first.next_bytes(), first.take().as_deref()), (1, Some(&b"a"[..])));
        assert_eq!((memory.used(), first.take().as_deref()), (10, Some(&b"b"[..])));
        assert_eq!(memory.used(), 0, "an empty buffer releases its memory");
    }
}
