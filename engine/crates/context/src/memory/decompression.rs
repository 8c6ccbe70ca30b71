//! The memory budget for decompressing record batches: a fixed set of decoders.
//!
//! Invariant: a batch is decompressed only with the decoder of a [`DecoderPermit`], so decompression never takes more
//! than [`BUDGET_BYTES`] on a node.
//!
//! A job starts with an empty permit, which is enough for uncompressed batches, and [upgrades](Decoders::upgrade) it
//! each time the decoder fails: first to one of the small decoders, then to the large one. A small decoder fails as
//! soon as a batch exceeds its limits. Expensive batches therefore queue for the large decoder, and do not delay
//! ordinary ones. A job holds one permit at a time, and never waits for a client while it does.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, MutexGuard, OwnedSemaphorePermit, Semaphore};
use walrus_common::records::kafka::{Decoder, DecoderLimits, Recompressor};

use crate::budget::turns::{self, Queue};

/// Maximum memory of all decoders, as documented in `docs/operating.md`.
pub(crate) const BUDGET_BYTES: usize = 144 << 20;

/// Number of batches that can be converted to their topic's codec at once.
const RECOMPRESSORS: usize = 4;
const SMALL_DECODERS: usize = 8;
/// Enough for the batches that clients send with their default settings.
const SMALL: DecoderLimits = DecoderLimits { block_bytes: 8 << 20, window_bytes: 1 << 20, output_bytes: 16 << 20 };

const _: () = assert!(SMALL_DECODERS * SMALL.memory_bytes() + DecoderLimits::MAX.memory_bytes() <= BUDGET_BYTES);

/// The decoders of a node.
pub struct Decoders {
    small: Arc<Semaphore>,
    large: Arc<Semaphore>,
    /// Small decoders that are not in use, with their buffers. The large one is freed after each use.
    idle: Arc<Mutex<Vec<Decoder>>>,
    recompressors: Box<[AsyncMutex<Recompressor>; RECOMPRESSORS]>,
}

impl Default for Decoders {
    fn default() -> Self {
        let small = Arc::new(Semaphore::new(SMALL_DECODERS));
        let large = Arc::new(Semaphore::new(1));
        Decoders { small, large, idle: Arc::default(), recompressors: Box::default() }
    }
}

impl Decoders {
    /// Waits for any recompressor. Take the decoder first, and wait for nothing while holding the result: all topics
    /// with a codec of their own would wait too.
    pub async fn recompressor(&self) -> MutexGuard<'_, Recompressor> {
        futures_util::future::select_all(self.recompressors.iter().map(|it| Box::pin(it.lock()))).await.0
    }

    /// Releases the permit's decoder and waits for the next larger one.
    ///
    /// # Panics
    /// If the permit has the largest decoder already; see [`DecoderPermit::needs_upgrade`].
    pub async fn upgrade(&self, permit: &mut DecoderPermit) {
        let limits = std::mem::take(permit).decoder.limits();
        assert_ne!(limits, DecoderLimits::MAX, "there is no larger decoder");
        let semaphore = if limits == SMALL { &self.large } else { &self.small };
        permit.turn = turns::take(Queue::Decoders).await;
        // The semaphores are never closed.
        permit.slot = Arc::clone(semaphore).acquire_owned().await.ok();
        if limits == SMALL {
            permit.decoder = Decoder::new(DecoderLimits::MAX);
        } else {
            permit.decoder = self.idle.lock().pop().unwrap_or_else(|| Decoder::new(SMALL));
            permit.idle = Some(Arc::clone(&self.idle));
        }
    }
}

/// The right to use one decoder, until dropped. The default has no memory and reads only uncompressed batches.
#[derive(Default)]
pub struct DecoderPermit {
    decoder: Decoder,
    /// Where a small decoder is returned to.
    idle: Option<Arc<Mutex<Vec<Decoder>>>>,
    turn: Option<OwnedSemaphorePermit>,
    /// Declared last, so that it is dropped after `decoder`. Otherwise the next job could allocate its decoder before
    /// this one's memory is freed, and exceed the budget.
    slot: Option<OwnedSemaphorePermit>,
}

impl DecoderPermit {
    /// Returns the decoder.
    pub fn decoder(&mut self) -> &mut Decoder {
        &mut self.decoder
    }

    /// Returns true if the last batch failed to decompress and a larger decoder exists.
    pub fn needs_upgrade(&self) -> bool {
        self.decoder.has_failed() && self.decoder.limits() != DecoderLimits::MAX
    }
}

impl Drop for DecoderPermit {
    fn drop(&mut self) {
        if let Some(idle) = &self.idle {
            self.decoder.clear_failure();
            idle.lock().push(std::mem::take(&mut self.decoder));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    fn try_upgrade(decoders: &Decoders, permit: &mut DecoderPermit) -> bool {
        pin!(decoders.upgrade(permit)).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn decoders_are_limited_and_jobs_that_wait_for_the_large_one_hold_no_small_one() {
        let decoders = Decoders::default();
        let mut permits: Vec<DecoderPermit> = (0..SMALL_DECODERS).map(|_| DecoderPermit::default()).collect();
        assert!(permits.iter_mut().all(|permit| try_upgrade(&decoders, permit)));
        assert!(!try_upgrade(&decoders, &mut DecoderPermit::default()), "all small decoders are in use");
        assert!(try_upgrade(&decoders, &mut permits[0]));
        assert!(!try_upgrade(&decoders, &mut permits[1]), "the large decoder is in use");
        assert_eq!((decoders.small.available_permits(), decoders.idle.lock().len()), (2, 2));
    }
}
