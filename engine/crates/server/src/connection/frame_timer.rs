//! The time for which a frame has been arriving.

use std::time::Duration;

use tokio::time::Instant;

/// The timer restarts after this many bytes, so that a large frame can arrive over a slow link.
const STRIDE_BYTES: usize = 4 << 20;

/// The progress of the partial frame at the front of a connection's input.
#[derive(Clone, Copy)]
pub(super) struct FrameTimer {
    started: Instant,
    /// The size of the partial frame at the start of the stride.
    bytes: usize,
}

impl FrameTimer {
    /// Starts timing a frame. `bytes` is the part of the frame that had arrived by the time `at`.
    pub(super) fn start(at: Instant, bytes: usize) -> Self {
        FrameTimer { started: at, bytes }
    }

    /// Records that the frame has grown to `bytes`.
    pub(super) fn advance(&mut self, bytes: usize) {
        if bytes >= self.bytes + STRIDE_BYTES {
            *self = FrameTimer::start(Instant::now(), bytes);
        }
    }

    pub(super) fn restart(&mut self) {
        self.started = Instant::now();
    }

    pub(super) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn deadline(&self, frame_timeout: Duration) -> Instant {
        self.started + frame_timeout
    }
}
