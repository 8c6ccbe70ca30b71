//! The time limits for a frame that has begun to arrive.
//!
//! There are two limits. The frame timeout always applies. The second applies only while the request memory is
//! overdrawn, that is, while a frame is being read into an overdraft buffer: a large frame must then also keep arriving
//! at a minimum rate. Other large requests are waiting for memory at that point, and without this limit, one stalled
//! client after another could block them for a whole frame timeout each.

use std::time::Duration;

use tokio::time::Instant;

/// The frame timeout restarts after this many bytes, so that a large frame can arrive over a slow link.
const STRIDE_BYTES: usize = 4 << 20;
/// A client counts as stalled if it sends less than this within a tenth of the frame timeout. The amount fits in every
/// socket's receive buffer, so a healthy client can send it even while the broker is not reading.
const STEP_BYTES: usize = 32 << 10;

/// A moment, and the size of the partial frame at that moment.
#[derive(Clone, Copy)]
struct Mark {
    at: Instant,
    bytes: usize,
}

/// The progress of the partial frame at the front of a connection's input.
#[derive(Clone, Copy)]
pub(super) struct FrameTimer {
    stride: Mark,
    step: Mark,
}

impl FrameTimer {
    /// Starts timing a frame. `bytes` is the part of the frame that had arrived by the time `at`.
    pub(super) fn start(at: Instant, bytes: usize) -> Self {
        FrameTimer { stride: Mark { at, bytes }, step: Mark { at, bytes } }
    }

    /// Records that the frame has grown to `bytes`.
    pub(super) fn advance(&mut self, bytes: usize) {
        for (mark, distance) in [(&mut self.stride, STRIDE_BYTES), (&mut self.step, STEP_BYTES)] {
            if bytes >= mark.bytes + distance {
                *mark = Mark { at: Instant::now(), bytes };
            }
        }
    }

    /// Restarts the frame timeout.
    pub(super) fn restart(&mut self) {
        self.stride.at = Instant::now();
    }

    pub(super) fn deadline(&self, frame_timeout: Duration) -> Instant {
        self.stride.at + frame_timeout
    }

    /// Returns how many bytes the client still has to send to meet the minimum rate, or `None` if they are not due yet.
    /// `bytes` is the part of the frame that has been read so far.
    pub(super) fn overdue_bytes(&self, frame_timeout: Duration, bytes: usize) -> Option<usize> {
        (self.step.at.elapsed() >= frame_timeout / 10).then(|| (self.step.bytes + STEP_BYTES).saturating_sub(bytes))
    }
}
