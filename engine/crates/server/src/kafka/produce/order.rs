//! Keeps an idempotent producer's batches in order when one of them fails.
//!
//! **Invariant:** a batch that was pipelined behind a failed batch of the same producer and partition is not stored
//! before the retry of the failed one.
//!
//! Sequence numbers alone do not guarantee this, because a partition that does not know the producer yet accepts any
//! sequence number as its first. If the second batch overtook the first, every retry of the first would be rejected as
//! out of order, and librdkafka would assume that it had been stored.
//!
//! Each connection therefore has three guards, all of which reject later batches with a retriable error:
//!
//! | The earlier batch | Guard | Lasts |
//! |---|---|---|
//! | found no leader in time | [`LeaderDeadline`] | [`EXPIRY_WINDOW`] |
//! | was rejected with a retriable error | [`PendingRetries`] | until its retry, at most [`RETRY_TIMEOUT`] |
//! | was accepted but failed to commit | `PendingProduces::failed_at` | [`FAILURE_WINDOW`] |
//!
//! A producer can also change connections while a former leader is still forwarding one of its batches. The leader then
//! holds back a batch that leaves a gap, until the predecessor has arrived (`Attempt::hold_back`). Rejecting it at once
//! would not do: the client could see the predecessor's success first, and would take the sequence error for a loss.
//! The wait has a timeout, after which the sequence numbers decide as usual. `tla/Producers.tla` has these old routes.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::records::kafka::ProducerSequence;

use crate::kafka::errors::Code;

/// How long after an expired wait for a leader further requests fail without waiting. Requests that arrive this soon
/// were sent before the client could have seen the error, so they must not overtake its retry.
const EXPIRY_WINDOW: Duration = Duration::from_millis(500);
/// How long idempotent batches are rejected after an accepted batch has failed. It is short because some clients retry
/// only three times, 100 ms apart.
pub(super) const FAILURE_WINDOW: Duration = Duration::from_millis(250);
/// How long a rejected batch is expected to be retried. By default, clients back off for at most a second.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The deadline until which a request may wait for partition leaders. All its partitions share one deadline, because
/// the client has a timeout for the whole request.
///
/// Once a wait has expired, requests that arrive within [`EXPIRY_WINDOW`] do not wait at all. If they did and a leader
/// appeared, they would overtake the rejected request.
#[derive(Default)]
pub(in crate::kafka) struct LeaderDeadline {
    until: Option<Instant>,
    /// When a request was last rejected after waiting.
    expired_at: Option<Instant>,
}

impl LeaderDeadline {
    /// Resets the deadline for a new request, unless an earlier wait has only just expired.
    pub(super) fn begin_request(&mut self, now: Instant) {
        self.expired_at = self.expired_at.filter(|rejected| now < *rejected + EXPIRY_WINDOW);
        self.until = self.expired_at;
    }

    /// Returns true if the deadline has passed. The first call of a request sets the deadline to `limit` from now.
    pub(super) fn is_over(&mut self, now: Instant, limit: Duration) -> bool {
        let is_over = now >= *self.until.get_or_insert(now + limit);
        if is_over {
            self.expire(now);
        }
        is_over
    }

    /// Records that a request was rejected for lack of a leader.
    pub(super) fn expire(&mut self, now: Instant) {
        self.expired_at.get_or_insert(now);
    }
}

/// When a connection last gave up waiting for a predecessor. The requests that follow at once do not wait, because
/// their predecessors are at least as late. Otherwise the waits for a producer's partitions would add up.
#[derive(Default)]
pub(in crate::kafka) struct MissedPredecessor(Option<Instant>);

impl MissedPredecessor {
    pub(super) fn record(&mut self, now: Instant) {
        self.0 = Some(now);
    }

    pub(super) fn is_recent(&self, now: Instant) -> bool {
        self.0.is_some_and(|missed| now < missed + EXPIRY_WINDOW)
    }
}

/// The earliest idempotent batch of each partition that failed with a retriable error and has not been retried yet.
#[derive(Default)]
pub(in crate::kafka) struct PendingRetries {
    /// The batch's sequence numbers and the time of its rejection, by partition name.
    rejected: HashMap<Box<str>, (ProducerSequence, Instant)>,
}

impl PendingRetries {
    /// Drops the batches whose retry is no longer expected.
    pub(super) fn begin_request(&mut self, now: Instant) {
        self.rejected.retain(|_, (_, at)| now < *at + RETRY_TIMEOUT);
    }

    /// Counts the rejections from `since` on as made `now`.
    pub(super) fn restart_since(&mut self, since: Instant, now: Instant) {
        self.rejected.values_mut().filter(|(_, at)| *at >= since).for_each(|(_, at)| *at = now);
    }

    /// Returns true if an earlier batch of the same producer has to be retried before this one.
    pub(super) fn has_earlier(&self, partition: &str, sequence: ProducerSequence) -> bool {
        let Some((first, _)) = self.rejected.get(partition) else { return false };
        // Sequence numbers wrap from `i32::MAX` to 0.
        let behind = sequence.first.wrapping_sub(first.first) & i32::MAX;
        (first.producer_id, first.epoch) == (sequence.producer_id, sequence.epoch) && (1..1 << 30).contains(&behind)
    }

    /// Tracks a batch that failed with a retriable error. Any other outcome clears the partition's entry, unless it is the
    /// failure of a batch behind the tracked one.
    pub(super) fn record_outcome(&mut self, partition: &str, sequence: ProducerSequence, code: Code) {
        if code != Code::None && self.has_earlier(partition, sequence) {
            return;
        }

        let lacks_replicas = matches!(code, Code::NotEnoughReplicas | Code::NotEnoughReplicasAfterAppend);
        // The Java client splits a batch that is too large, and retries the parts with the same sequence numbers.
        let is_split = code == Code::MessageTooLarge;
        if lacks_replicas
            || is_split
            || matches!(code, Code::NotLeaderOrFollower | Code::RequestTimedOut | Code::StorageError)
        {
            self.rejected.insert(partition.into(), (sequence, Instant::now()));
        } else if !self.rejected.is_empty() {
            self.rejected.remove(partition);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_pipelined_behind_one_that_timed_out_are_rejected_too() {
        let (limit, begin) = (Duration::from_secs(5), Instant::now());
        let mut deadline = LeaderDeadline::default();
        deadline.begin_request(begin);
        assert!(!deadline.is_over(begin, limit));
        assert!(deadline.is_over(begin + limit, limit));
        let soon = begin + limit + Duration::from_millis(1);
        deadline.begin_request(soon);
        assert!(deadline.is_over(soon, limit));
        let later = begin + limit + EXPIRY_WINDOW;
        deadline.begin_request(later);
        assert!(!deadline.is_over(later, limit), "the client has seen the error, so this is a retry");
        let after_success = later + limit + Duration::from_millis(1);
        deadline.begin_request(after_success);
        assert!(!deadline.is_over(after_success, limit), "the previous request did not time out");
    }

    #[test]
    fn a_connection_waits_for_predecessors_again_soon_after_it_has_missed_one() {
        let (mut missed, now) = (MissedPredecessor::default(), Instant::now());
        missed.record(now);
        assert_eq!([now, now + EXPIRY_WINDOW].map(|at| missed.is_recent(at)), [true, false]);
    }

    #[test]
    fn a_rejected_batch_blocks_later_ones_until_it_is_stored_or_expires() {
        let sequence = |epoch, first| ProducerSequence { producer_id: 1, epoch, first, last: first };
        let (mut retries, began) = (PendingRetries::default(), Instant::now());
        retries.record_outcome("t", sequence(0, 5), Code::StorageError);
        let has_earlier = |retries: &PendingRetries, epoch, first| retries.has_earlier("t", sequence(epoch, first));
        assert!(has_earlier(&retries, 0, 6) && !retries.has_earlier("u", sequence(0, 6)));
        assert!(!has_earlier(&retries, 0, 5) && !has_earlier(&retries, 0, 4), "the retry itself, and an earlier batch");
        assert!(!has_earlier(&retries, 1, 0), "a new producer epoch");
        retries.record_outcome("t", sequence(0, i32::MAX), Code::NotLeaderOrFollower);
        assert!(has_earlier(&retries, 0, 0), "sequence numbers wrap around");
        let response_at = Instant::now() + RETRY_TIMEOUT;
        retries.restart_since(began, response_at);
        retries.restart_since(response_at + RETRY_TIMEOUT, response_at + RETRY_TIMEOUT);
        retries.begin_request(response_at);
        assert!(has_earlier(&retries, 0, 0), "the client has only just got the response to its slow request");
        retries.begin_request(response_at + RETRY_TIMEOUT);
        assert!(!has_earlier(&retries, 0, 0), "the retry is no longer expected");
        retries.record_outcome("t", sequence(0, 5), Code::NotLeaderOrFollower);
        retries.record_outcome("t", sequence(0, 5), Code::None);
        assert!(!has_earlier(&retries, 0, 6), "the retry was stored");
    }
}
