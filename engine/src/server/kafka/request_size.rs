//! The limits of requests other than `Produce`, and the memory of the large ones.
//!
//! Such a request is copied out of the read buffer, because it may wait a long time. Large copies have a budget of
//! their own. If they used that of the read buffers, a few waiting fetches could keep every producer from being read.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use super::connection::Connection;
use super::wire::ELEMENTS_ALLOWED;
use crate::config::Config;
use crate::error::{BrokerError, ErrorKind};
use crate::server::connection::Close;

/// Requests up to this size are always allowed, and need no reservation.
const SMALL_BYTES: usize = 1 << 20;
/// Memory that a large request reserves for each of its bytes: for the copy, and for what is parsed from it.
const MEMORY_PER_BYTE: usize = 2;
/// Array elements that a request may have for each partition, such as a topic, a partition, replicas or config names.
const ELEMENTS_PER_PARTITION: usize = 16;

/// Returns the maximum size of a request. The default, 32 MiB, leaves 671 bytes for each of 50,000 partitions.
pub(super) fn bytes_max(config: &Config) -> usize {
    SMALL_BYTES.max(config.request_memory_bytes / 4)
}

/// Returns the maximum size of an `AppendToMirror` request, which must hold any batch that a topic can.
pub(super) fn copy_bytes_max(config: &Config) -> usize {
    config.batch_bytes_max() + SMALL_BYTES
}

/// Returns the maximum number of array elements in a request of `bytes`. Only a request that is large enough to list a
/// partition index for each gets more than usual, because an element takes far more memory than its encoding.
pub(super) fn elements_max(config: &Config, bytes: usize) -> usize {
    let for_partitions = config.max_partitions.saturating_mul(ELEMENTS_PER_PARTITION);
    ELEMENTS_ALLOWED.max(for_partitions.min(bytes / size_of::<i32>()))
}

impl Connection {
    /// Reserves the memory for a request of `bytes`, which the caller holds until it has responded. Waits for up to the
    /// request timeout.
    pub(super) async fn reserve_request(&mut self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, Close> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        let broker = &self.channel.broker;
        let timeout = Duration::from_millis(broker.context.config.request_timeout_ms);
        // `AppendToMirror` can be twice as large as other requests, but its records take no memory when parsed.
        let bytes = bytes.min(bytes_max(&broker.context.config));
        let permits = u32::try_from(MEMORY_PER_BYTE * bytes).unwrap_or(u32::MAX);
        let acquiring = Arc::clone(&broker.large_requests).acquire_many_owned(permits);
        let acquired = self.channel.send_while(Box::pin(tokio::time::timeout(timeout, acquiring))).await?;
        let Ok(Ok(permit)) = acquired else {
            let text = "too many large requests are in progress; raise --request-memory-bytes";
            return Err(Close::Rejected(BrokerError::new(ErrorKind::Overloaded, text)));
        };
        Ok(Some(permit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_follow_the_memory_and_the_number_of_partitions() {
        let config = Config::default();
        assert_eq!(bytes_max(&config), 32 << 20);
        assert_eq!(bytes_max(&Config { request_memory_bytes: 1 << 20, ..Config::default() }), 1 << 20);
        let elements = [1000, 2_000_000, 32 << 20].map(|bytes| elements_max(&config, bytes));
        assert_eq!(elements, [ELEMENTS_ALLOWED, 500_000, 800_000]);
    }
}
