//! The limits of requests other than `Produce`, and the memory of the large ones.
//!
//! Such a request is copied out of the read buffer, because it may wait a long time. Large copies have a budget of
//! their own. If they used that of the read buffers, a few waiting fetches could keep every producer from being read.

use walrus_broker::ConnectionMemory;
use walrus_config::Config;
use walrus_context::budget::Reservation;
use walrus_context::budget::turns::Queue;
use walrus_context::error::{BrokerError, ErrorKind};

use super::apis::Api;
use super::connection::Connection;
use super::messages::records::FetchRequest;
use super::messages::share::{ShareAcknowledgeRequest, ShareFetchRequest};
use super::request::Request;
use super::wire::{ELEMENTS_ALLOWED, Malformed};
use crate::connection::Close;

/// Requests up to this size are always allowed. They need no memory reservation either if they come from the `admin`
/// user, or in open mode.
const SMALL_BYTES: usize = 1 << 20;
/// Memory that a large request reserves for each of its bytes: for the copy, and for what is parsed from it.
const MEMORY_PER_BYTE: usize = 2;
/// Memory that a user's request reserves for each array element: for its decoded form and its part of the response.
pub(super) const MEMORY_PER_ELEMENT: usize = 256;
/// Memory that a user's request may take without a reservation, so that heartbeats and commits never wait.
pub(super) const UNRESERVED_BYTES: usize = 64 << 10;
const MANY_ELEMENTS: usize = 2000;
/// Array elements that a request may have for each partition, such as a topic, a partition, replicas or config names.
const ELEMENTS_PER_PARTITION: usize = 16;

/// Returns the maximum size of a request, or of a `Produce` that is handled as a whole. The default, 32 MiB, leaves 671 bytes for each of 50,000 partitions.
pub(super) fn bytes_max(config: &Config) -> usize {
    SMALL_BYTES.max(config.budgets.request_memory_bytes / 4)
}

/// Returns the maximum size of an `AppendToMirror` request, which must hold any batch that a topic can.
pub(super) fn copy_bytes_max(config: &Config) -> usize {
    config.batch_bytes_max() + SMALL_BYTES
}

/// Returns the maximum number of array elements in a request of `bytes`. A decoded element takes far more memory than
/// its encoding, so the default limit is raised only for large requests: to one element per four bytes, the size of a
/// partition index, and to no more than the cluster's partitions can need.
pub(super) fn elements_max(config: &Config, bytes: usize) -> usize {
    let for_partitions = config.max_partitions.saturating_mul(ELEMENTS_PER_PARTITION);
    ELEMENTS_ALLOWED.max(for_partitions.min(bytes / size_of::<i32>()))
}

/// Returns true if a request of `bytes` has more than about `MANY_ELEMENTS` array elements, and so takes long to
/// handle. The number is inferred from the size of the request's reservation.
pub(super) fn has_many_elements(memory: &Reservation, bytes: usize) -> bool {
    memory.amount() > MEMORY_PER_BYTE * bytes + MEMORY_PER_ELEMENT * MANY_ELEMENTS
}

/// Returns the queue that limits how many requests of this API a user may have in progress, if there is one.
///
/// The responses of these APIs can be far larger than [`MEMORY_PER_ELEMENT`] allows for, and their handlers may wait
/// while they build them. Without the limit, each of a user's connections could hold such a response.
pub(super) fn queue_of(api: Api) -> Option<Queue> {
    match api {
        Api::OffsetFetch
        | Api::DescribeGroups
        | Api::ConsumerGroupDescribe
        | Api::ShareGroupDescribe
        | Api::DescribeShareGroupOffsets
        | Api::ListGroups
        | Api::DescribeProducers
        | Api::DescribeTransactions
        | Api::ListTransactions => Some(Queue::Descriptions),
        Api::CreateTopics => Some(Queue::Creations),
        _ => None,
    }
}

impl Connection {
    /// Returns the number of array elements in a request other than `Produce`.
    fn count_elements(&self, request: Request<'_>) -> Result<usize, Malformed> {
        match request.header.api {
            Api::Fetch => request.count_elements::<FetchRequest<'_>>(),
            Api::ShareFetch => request.count_elements::<ShareFetchRequest<'_>>(),
            Api::ShareAcknowledge => request.count_elements::<ShareAcknowledgeRequest<'_>>(),
            Api::Produce | Api::SaslHandshake | Api::SaslAuthenticate => Ok(0),
            _ => self.channel.port.handlers.count_elements(request),
        }
    }

    /// Reserves the memory for a request of `bytes`, which the caller holds until it has responded. Waits for up to the
    /// request timeout.
    pub(super) async fn reserve_request(
        &mut self,
        request: Request<'_>,
        bytes: usize,
    ) -> Result<Option<Reservation>, Close> {
        let requests = &self.channel.memory.requests;
        let needed = if requests.user().is_none() {
            if bytes > SMALL_BYTES { MEMORY_PER_BYTE * bytes } else { 0 }
        } else if bytes * (MEMORY_PER_BYTE + MEMORY_PER_ELEMENT) <= UNRESERVED_BYTES {
            // The request fits in the unreserved amount even if every byte is an element, so skip the counting.
            0
        } else {
            // Decode the request just to count its elements, and again when it is handled. Keeping the decoded arrays
            // would use memory during the wait, before it is reserved.
            let elements = self.count_elements(request)?;
            (MEMORY_PER_BYTE * bytes + MEMORY_PER_ELEMENT * elements).saturating_sub(UNRESERVED_BYTES)
        };
        if needed == 0 {
            return Ok(None);
        }
        // Cap the reservation at half of the budget, the most that one user may hold. A valid request could otherwise
        // need more than it can ever get.
        let needed = needed.min(requests.limit() / 2);
        let reserving = self.channel.retry_for_memory(|shares| shares.requests.try_reserve_message(needed).ok_or(()));
        Box::pin(reserving).await?.map(Some).map_err(|()| {
            let text = "too many large requests are in progress; send fewer at a time";
            Close::Rejected(BrokerError::new(ErrorKind::Overloaded, text))
        })
    }

    /// Waits for up to the request timeout while the user's clients leave many responses unread. If another large
    /// response were built now, it might not fit in the budget for unread responses, and its connection would be
    /// closed.
    pub(super) async fn wait_for_readers(&mut self) -> Result<(), Close> {
        if has_few_unread(&self.channel.memory).is_err() {
            // Afterwards the request is served anyway, because most responses are small.
            let _ = self.channel.retry_for_memory(has_few_unread).await?;
        }
        Ok(())
    }
}

fn has_few_unread(shares: &ConnectionMemory) -> Result<(), ()> {
    if shares.unread.held() <= shares.unread.limit() / 4 { Ok(()) } else { Err(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_follow_the_memory_and_the_number_of_partitions() {
        let config = Config::default();
        assert_eq!(bytes_max(&config), 32 << 20);
        let mut small = Config::default();
        small.budgets.request_memory_bytes = 1 << 20;
        assert_eq!(bytes_max(&small), 1 << 20);
        let elements = [1000, 2_000_000, 32 << 20].map(|bytes| elements_max(&config, bytes));
        assert_eq!(elements, [ELEMENTS_ALLOWED, 500_000, 800_000]);
    }
}
