//! The time limits for a frame that has begun to arrive.
//!
//! The frame timeout always applies. While the request memory is overdrawn, a large frame must also keep arriving.
//! Other large requests are waiting then, and each stalled client in turn would hold the memory for a whole timeout.

use std::time::Duration;

use tokio::time::Instant;

/// The frame timeout restarts after this many bytes, so that a large frame can arrive over a slow link.
const STRIDE_BYTES: usize = 4 << 20;
/// A client has stalled if it sends less than this within a tenth of the frame timeout. Every socket's receive buffer
/// holds this much, so a client can also send it while the broker does not read.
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
    /// Starts timing a frame of which `bytes` had arrived `at` that time.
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

    /// Returns how many more bytes the client should have sent by now, given that `bytes` have been read.
    pub(super) fn overdue_bytes(&self, frame_timeout: Duration, bytes: usize) -> Option<usize> {
        (self.step.at.elapsed() >= frame_timeout / 10).then(|| (self.step.bytes + STEP_BYTES).saturating_sub(bytes))
    }
}
