//! What is on its way to a node: whoever has something urgent for it sends all that waits, through one connection.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::Bytes;
use walrus_common::platform::net::TcpStream;
use walrus_store::Batch;

use super::messages::{APPEND_HEAD_BYTES, append_head};
use super::queue::{Item, Waiting};

/// Bytes that are handed to the socket's buffers at once, about.
pub(super) const ROUND_BYTES: usize = 1 << 20;
/// Pieces of one system call.
const SLICES_MAX: usize = 64;

/// A connection, and what was taken from the queue for it and is not sent.
#[derive(Debug)]
pub(super) struct Outgoing {
    stream: Arc<TcpStream>,
    pieces: VecDeque<Piece>,
    /// Bytes of the first piece that are sent.
    sent: usize,
    /// Bytes that are not sent.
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
    pub(super) fn new(stream: Arc<TcpStream>) -> Self {
        Outgoing { stream, pieces: VecDeque::new(), sent: 0, bytes: 0 }
    }

    /// Nothing is half sent.
    pub(super) fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Takes what is to be sent next.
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

    /// Sends as much as the socket takes; true if nothing is left.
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
        Ok(true)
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
                        // One call takes so many slices, and a large batch has more: those that were sent must not fill it.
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
