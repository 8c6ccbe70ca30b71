//! Limits the speed of the links between nodes, which turmoil's network cannot do.
//!
//! Each direction of a link carries one packet at a time. A connection may send its next packet once the link has
//! carried its last one, so busy connections take turns, much as TCP's flows share a real link. Small writes that
//! have waited for the same turn share its packet, as they would in the kernel's send buffer.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

/// The size of the largest write on a limited link.
const PACKET_BYTES: usize = 4 << 10;
/// How far a connection may run ahead of its link. It exceeds a tick, or the link would idle between two of them.
const BUFFER_TIME: Duration = Duration::from_millis(10);

/// One direction of a link.
struct Link {
    bytes_per_second: u64,
    /// When it will have carried all that it was given.
    free_at: Duration,
}

thread_local! {
    static LINKS: RefCell<BTreeMap<[IpAddr; 2], Link>> = RefCell::default();
}

/// Limits the link from `from` to `to`, or lifts its limit.
pub fn set(from: IpAddr, to: IpAddr, bytes_per_second: Option<u64>) {
    LINKS.with_borrow_mut(|links| match bytes_per_second {
        Some(bytes_per_second) => links.insert([from, to], Link { bytes_per_second, free_at: Duration::ZERO }),
        None => links.remove(&[from, to]),
    });
}

/// The sending direction of one connection.
#[derive(Debug)]
pub(super) struct Flow {
    /// `None` unless it connects two nodes.
    ends: Option<[IpAddr; 2]>,
    /// When its last packet began, and how many more bytes that has room for.
    last_turn: Duration,
    room_bytes: usize,
    next_turn: Duration,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Flow {
    pub(super) fn new(ends: Option<[IpAddr; 2]>) -> Self {
        Flow { ends, last_turn: Duration::ZERO, room_bytes: 0, next_turn: Duration::ZERO, timer: None }
    }

    /// Returns how many bytes may be written now.
    pub(super) fn allowance(&self) -> usize {
        let is_limited = self.ends.is_some_and(|ends| LINKS.with_borrow(|links| links.contains_key(&ends)));
        let now = super::elapsed();
        if now < self.next_turn {
            if now == self.last_turn { self.room_bytes } else { 0 }
        } else if is_limited {
            PACKET_BYTES
        } else {
            usize::MAX
        }
    }

    /// Polls until the allowance is not 0, and returns it.
    pub(super) fn poll_allowance(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        while self.allowance() == 0 {
            let wait = self.next_turn.saturating_sub(super::elapsed());
            ready!(self.timer.insert(Box::pin(sleep(wait))).as_mut().poll(cx));
        }
        Poll::Ready(self.allowance())
    }

    /// Records a write.
    pub(super) fn charge(&mut self, bytes: usize) {
        LINKS.with_borrow_mut(|links| {
            let Some(link) = self.ends.and_then(|ends| links.get_mut(&ends)) else { return };
            if super::elapsed() >= self.next_turn {
                (self.last_turn, self.room_bytes) = (super::elapsed(), PACKET_BYTES);
            }
            self.room_bytes = self.room_bytes.saturating_sub(bytes);

            let time = Duration::from_micros(bytes as u64 * 1_000_000 / link.bytes_per_second);
            link.free_at = link.free_at.max(super::elapsed()) + time;
            self.next_turn = link.free_at.saturating_sub(BUFFER_TIME);
        });
    }
}
