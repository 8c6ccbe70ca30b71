//! What was read from a connection and not handled yet.
//!
//! ```text
//! buffer   │ handled │ frame │ frame │ part of a fr│ free ........... │
//!                    ^start                        ^end
//! ```
//! A connection holds a buffer only while there is data: between requests it costs nothing, and
//! in the midst of a frame only as much as has come of it.
//!
//! Invariant: buffers of frames that are still arriving grow only within half of the budget. Beyond that a frame stays
//! in the kernel's receive buffer until it is complete, so slow senders cannot take the memory that other requests
//! need.

use std::io;
use std::sync::Arc;

use walrus_common::platform::net;
use walrus_common::platform::net::TcpStream;

use crate::memory::{Buffer, MemoryBudget};

/// Up to so many bytes of an unfinished frame are set aside, and the read buffer given back.
const ASIDE_BYTES_MAX: usize = 16 << 10;
/// Free space in which a read is worth its system call.
const ROOM_BYTES_MIN: usize = 16 << 10;

/// How a read went.
#[derive(Debug, PartialEq, Eq)]
pub enum Filled {
    /// There is something new.
    Data {
        /// How many bytes.
        bytes: usize,
    },
    /// Nothing there at the moment.
    WouldBlock,
    /// The budget for buffers is used up.
    NoMemory,
    /// The client has finished sending.
    End,
}

/// The input side of a connection.
#[derive(Default)]
pub struct Input {
    buffer: Option<Buffer>,
    start: usize,
    end: usize,
    /// The last read has taken all that there was: the next one says so without asking the kernel.
    took_all: bool,
    /// The buffer was taken for one frame, and is released after it.
    is_for_one_frame: bool,
    /// An unfinished frame, or a few that come after a request that waits, while there is no buffer.
    aside: Vec<u8>,
}

impl Input {
    /// What was read elsewhere.
    pub fn of(bytes: Vec<u8>) -> Self {
        Input { aside: bytes, ..Input::default() }
    }

    /// What is not handled yet.
    pub fn bytes(&self) -> &[u8] {
        self.buffer.as_ref().map_or(&self.aside, |buffer| &buffer[self.start..self.end])
    }

    /// Marks bytes at the front as handled.
    pub fn consume(&mut self, bytes: usize) {
        if self.buffer.is_none() {
            self.aside.drain(..bytes);
            return;
        }
        self.start += bytes;
        assert!(self.start <= self.end, "only what was read can be handled");
    }

    /// Has the last read taken all that there was, so that the next one will find nothing?
    pub fn took_all(&self) -> bool {
        self.took_all
    }

    /// Reads once. `missing` is how many bytes the unfinished frame still lacks.
    pub fn fill(&mut self, stream: &TcpStream, buffers: &Arc<MemoryBudget>, missing: usize) -> io::Result<Filled> {
        if std::mem::take(&mut self.took_all) {
            return Ok(Filled::WouldBlock);
        }
        if !self.make_room(stream, buffers, missing) {
            self.park();
            return Ok(Filled::NoMemory);
        }
        let Some(buffer) = &mut self.buffer else { return Ok(Filled::NoMemory) };
        match net::read_into(stream, &mut &mut buffer[self.end..]) {
            Ok((0, _)) => Ok(Filled::End),
            Ok((bytes, all)) => {
                self.end += bytes;
                self.took_all = all;
                Ok(Filled::Data { bytes })
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(Filled::WouldBlock),
            Err(error) => Err(error),
        }
    }

    /// Gives the buffer back if there is nothing in it, or little enough to set aside.
    pub fn park(&mut self) {
        let rest = self.end - self.start;
        if let Some(buffer) = &self.buffer
            && rest <= ASIDE_BYTES_MAX
        {
            self.aside = buffer[self.start..self.end].to_vec();
            self.buffer = None;
            self.start = 0;
            self.end = 0;
        }
    }

    /// Makes a buffer with room behind what it holds. A large frame's buffer grows as the frame
    /// comes, so that an announced length alone reserves nothing, but for one frame beyond the budget.
    fn make_room(&mut self, stream: &TcpStream, buffers: &Arc<MemoryBudget>, missing: usize) -> bool {
        if self.start == self.end && self.is_for_one_frame {
            // Its frame is done, and others wait for their turn.
            self.park();
        }
        let (length, rest) = (self.buffer.as_ref().map_or(0, |buffer| buffer.len()), self.bytes().len());
        let wanted = missing.clamp(1, ROOM_BYTES_MIN);
        if self.buffer.is_none() || rest + wanted > length {
            let bytes = (2 * length.max(rest)).min(rest + missing).max(rest + wanted);
            let is_small = rest == 0 || rest + missing <= ASIDE_BYTES_MAX;
            if (is_small || buffers.has_spare(bytes)) && self.move_to(buffers.try_take(bytes), false) {
                return true;
            }
            // These buffers end with the frame, so that the next one does not begin there. If all connections wait in
            // the middle of a frame that the kernel cannot hold, one of them continues beyond the budget.
            let bytes = rest + missing.max(wanted);
            let complete = net::has_received(stream, missing).then(|| buffers.try_take_exact(bytes)).flatten();
            let buffer = complete.or_else(|| if is_small { None } else { buffers.try_take_beyond(bytes) });
            return self.move_to(buffer, true);
        }
        // To the front: a frame at most, and only when the buffer's end is near.
        if self.start > 0 && (rest == 0 || length - self.end < wanted.max(length / 2)) {
            if let Some(buffer) = &mut self.buffer {
                buffer.copy_within(self.start..self.end, 0);
            }
            self.start = 0;
            self.end = rest;
        }
        true
    }

    fn move_to(&mut self, buffer: Option<Buffer>, is_for_one_frame: bool) -> bool {
        let Some(mut buffer) = buffer else { return false };
        let rest = self.bytes();
        let length = rest.len();
        buffer[..length].copy_from_slice(rest);
        self.buffer = Some(buffer);
        self.is_for_one_frame = is_for_one_frame;
        self.aside = Vec::new();
        self.start = 0;
        self.end = length;
        true
    }
}
