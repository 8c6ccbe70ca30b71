//! Writes queued replication messages to a socket with vectored I/O, and tracks partial writes.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::Bytes;
use walrus_security::Stream;
use walrus_store::Batch;

use super::messages::{APPEND_HEAD_BYTES, append_head};
use super::queue::{Item, Waiting};

/// Approximate number of bytes taken from the queue at a time.
pub(super) const ROUND_BYTES: usize = 1 << 20;
/// Target number of slices per system call.
const SLICES_MAX: usize = 64;

/// A connection and the data that has left the queue but is not sent yet.
#[derive(Debug)]
pub(super) struct Outgoing {
    stream: Arc<Stream>,
    pieces: VecDeque<Piece>,
    /// Number of bytes of the first piece that have been sent.
    sent: usize,
    /// Total number of unsent bytes.
    bytes: usize,
}

#[derive(Debug)]
enum Piece {
    Head([u8; APPEND_HEAD_BYTES]),
    Bytes(Bytes),
    Batch(Arc<Batch>),
}

impl Piece {
    fn len(&self) -> usize {
        match self {
            Piece::Head(head) => head.len(),
            Piece::Bytes(bytes) => bytes.len(),
            Piece::Batch(batch) => batch.total_bytes(),
        }
    }
}

impl Outgoing {
    pub(super) fn new(stream: Arc<Stream>) -> Self {
        Outgoing { stream, pieces: VecDeque::new(), sent: 0, bytes: 0 }
    }

    /// Returns true if no data is left to send, here or in the TLS session.
    pub(super) fn is_empty(&self) -> bool {
        self.pieces.is_empty() && !self.stream.has_unsent()
    }

    /// Moves items from the queue into this buffer, up to about [`ROUND_BYTES`].
    pub(super) fn collect(&mut self, waiting: &mut Waiting) {
        while self.bytes < ROUND_BYTES {
            match waiting.pop() {
                Some(Item::Message(bytes)) => self.push(Piece::Bytes(bytes.into())),
                Some(Item::Batch { segment, at, batch }) => {
                    self.push(Piece::Head(append_head(at, segment.committed(), batch.total_bytes())));
                    self.push(Piece::Batch(batch));
                }
                Some(Item::Stored { segment, at, batches }) => {
                    self.push(Piece::Head(append_head(at, segment.committed(), batches.len())));
                    self.push(Piece::Bytes(batches));
                }
                None => break,
            }
        }
    }

    fn push(&mut self, piece: Piece) {
        if piece.len() > 0 {
            self.bytes += piece.len();
            self.pieces.push_back(piece);
        }
    }

    /// Sends as much as the socket accepts. Returns true if nothing is left.
    pub(super) fn send(&mut self) -> io::Result<bool> {
        while !self.pieces.is_empty() {
            let written = match self.stream.try_write_vectored(&self.slices()) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => written,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            };
            self.advance(written);
        }
        match self.stream.try_flush() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            flushed => flushed.map(|()| true),
        }
    }

    fn slices(&self) -> Vec<IoSlice<'_>> {
        let mut slices = Vec::with_capacity(SLICES_MAX);
        let mut skip = self.sent;
        for piece in &self.pieces {
            let mut add = |bytes: &'_ [u8]| {
                let skipped = skip.min(bytes.len());
                skip -= skipped;
                skipped
            };
            match piece {
                Piece::Head(head) => {
                    let skipped = add(head);
                    slices.push(IoSlice::new(&head[skipped..]));
                }
                Piece::Bytes(bytes) => {
                    let skipped = add(bytes);
                    slices.push(IoSlice::new(&bytes[skipped..]));
                }
                Piece::Batch(batch) => {
                    for bytes in batch.pieces() {
                        let skipped = add(bytes);
                        // Omit slices that are already sent, or those of a large batch could use up the system call's
                        // limit.
                        if skipped < bytes.len() {
                            slices.push(IoSlice::new(&bytes[skipped..]));
                        }
                    }
                }
            }
            if slices.len() >= SLICES_MAX {
                break;
            }
        }
        slices
    }

    fn advance(&mut self, mut written: usize) {
        self.bytes -= written;
        while let Some(first) = self.pieces.front() {
            let left = first.len() - self.sent;
            if written < left {
                self.sent += written;
                return;
            }
            written -= left;
            self.sent = 0;
            self.pieces.pop_front();
        }
    }
}
