//! Writes queued replication messages to a socket with vectored I/O and `sendfile`, and tracks partial writes.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::Bytes;
use walrus_common::platform::net::{try_send_file, try_write_prefix};
use walrus_metadata::state::SegmentAt;
use walrus_security::Stream;
use walrus_store::format::BATCH_HEADER_BYTES;
use walrus_store::{Batch, Fsync, LentBatch, Submitted};

use super::messages::{APPEND_HEAD_BYTES, append_head};
use super::queue::{Item, Waiting};

/// Approximate number of bytes taken from the queue at a time. Nothing can pass what has left the queue.
const ROUND_BYTES: usize = 256 << 10;
/// Target number of slices per system call.
const SLICES_MAX: usize = 64;
/// Size of the part of a lent batch's frame that is sent from memory.
const LENT_HEAD_BYTES: usize = APPEND_HEAD_BYTES + BATCH_HEADER_BYTES;

/// A connection and the data that has left the queue but is not sent yet.
#[derive(Debug)]
pub(super) struct Outgoing {
    stream: Arc<Stream>,
    pieces: VecDeque<Piece>,
    /// Number of bytes of the first piece that have been sent.
    sent: usize,
    /// Total number of unsent bytes.
    bytes: usize,
    /// Keeps the file of a partly sent lent batch open. Otherwise the store could close the file, and the rest of the
    /// frame could not be sent.
    file: Option<Arc<File>>,
}

#[derive(Debug)]
enum Piece {
    Head([u8; APPEND_HEAD_BYTES]),
    Bytes(Bytes),
    Batch(Arc<Batch>),
    /// A lent batch with its frame header. They form one piece, so that the whole frame can be skipped if the loan
    /// lapses before its first byte is sent.
    Lent(Arc<LentFrame>),
}

#[derive(Debug)]
struct LentFrame {
    at: SegmentAt,
    head: [u8; LENT_HEAD_BYTES],
    batch: Arc<LentBatch>,
}

impl LentFrame {
    fn new(at: SegmentAt, committed: u64, batch: Arc<LentBatch>) -> Self {
        let mut head = [0; LENT_HEAD_BYTES];
        head[..APPEND_HEAD_BYTES].copy_from_slice(&append_head(at, committed, batch.total_bytes(), Fsync::Required));
        head[APPEND_HEAD_BYTES..].copy_from_slice(batch.header());
        LentFrame { at, head, batch }
    }

    fn len(&self) -> usize {
        APPEND_HEAD_BYTES + self.batch.total_bytes()
    }

    /// Returns the file position at which to continue after `sent` bytes of the frame.
    fn position(&self, sent: usize) -> u64 {
        self.batch.records().start + sent.saturating_sub(LENT_HEAD_BYTES) as u64
    }
}

impl Piece {
    fn len(&self) -> usize {
        match self {
            Piece::Head(head) => head.len(),
            Piece::Bytes(bytes) => bytes.len(),
            Piece::Batch(batch) => batch.total_bytes(),
            Piece::Lent(frame) => frame.len(),
        }
    }
}

impl Outgoing {
    pub(super) fn new(stream: Arc<Stream>) -> Self {
        Outgoing { stream, pieces: VecDeque::new(), sent: 0, bytes: 0, file: None }
    }

    pub(super) fn stream(&self) -> &Arc<Stream> {
        &self.stream
    }

    /// Returns true if no data is left to send, here or in the TLS session.
    pub(super) fn is_empty(&self) -> bool {
        self.pieces.is_empty() && !self.stream.has_unsent()
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.bytes
    }

    /// Moves items from the queue into this buffer, up to about [`ROUND_BYTES`].
    pub(super) fn collect(&mut self, waiting: &mut Waiting) {
        while self.bytes < ROUND_BYTES {
            match waiting.pop() {
                Some(Item::Message(_, bytes)) => self.push(Piece::Bytes(bytes.into())),
                Some(Item::Batch { segment, at, batch: Submitted::Lent(batch) }) => {
                    assert!(!self.stream.is_tls(), "a lent batch would bypass the encryption");
                    self.push(Piece::Lent(Arc::new(LentFrame::new(at, segment.committed(), batch))));
                }
                Some(Item::Batch { segment, at, batch: Submitted::Buffered(batch) }) => {
                    self.push(Piece::Head(append_head(at, segment.committed(), batch.total_bytes(), batch.fsync())));
                    self.push(Piece::Batch(batch));
                }
                Some(Item::Stored { segment, at, batches }) => {
                    self.push(Piece::Head(append_head(at, segment.committed(), batches.len(), Fsync::Required)));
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

    /// Sends as much as the socket accepts. Returns true if nothing is left. After an error the connection must be
    /// closed.
    ///
    /// A lent batch whose loan has lapsed is left out, and `on_lapse` gets its segment and its first index.
    pub(super) fn send(&mut self, on_lapse: impl Fn(SegmentAt, u64)) -> io::Result<bool> {
        match self.send_all(on_lapse) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            sent => sent.map(|()| true),
        }
    }

    fn send_all(&mut self, on_lapse: impl Fn(SegmentAt, u64)) -> io::Result<()> {
        while let Some(first) = self.pieces.front() {
            let Piece::Lent(frame) = first else {
                let written = some_bytes(self.stream.try_write_vectored(&self.slices())?)?;
                self.advance(written);
                continue;
            };
            let frame = Arc::clone(frame);
            match frame.batch.file(frame.position(self.sent)) {
                Some(file) => self.send_lent(&frame, &file)?,
                None if self.sent == 0 => {
                    self.advance(frame.len());
                    on_lapse(frame.at, frame.batch.indices().start);
                }
                // Part of the frame is sent, and the rest is gone. The connection must be closed (invariant 5), or the
                // follower would read the following frames as the rest of this one.
                None => return Err(io::Error::other("a batch was truncated or evicted while it was being sent")),
            }
        }
        self.stream.try_flush()
    }

    /// Sends the rest of `frame`, which is the first piece.
    fn send_lent(&mut self, frame: &LentFrame, file: &Arc<File>) -> io::Result<()> {
        loop {
            let rest = frame.len() - self.sent;
            let socket = self.stream.socket();
            let written = some_bytes(if self.sent < LENT_HEAD_BYTES {
                try_write_prefix(socket, &frame.head[self.sent..])?
            } else {
                try_send_file(socket, || Some(&**file), frame.position(self.sent), rest)?
            })?;
            self.advance(written);
            self.file = (written < rest).then(|| Arc::clone(file));
            if self.file.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns the unsent bytes before the first lent batch, or some of them.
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
                Piece::Lent(_) => break,
                Piece::Batch(batch) => {
                    for bytes in batch.pieces() {
                        let skipped = add(bytes);
                        // Omit the slices that are already sent. A system call takes a limited number of slices, and
                        // the empty ones of a large batch could fill that limit, so that the call would send nothing.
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

fn some_bytes(written: usize) -> io::Result<usize> {
    if written == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(written) }
}
