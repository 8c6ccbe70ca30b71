//! Handles requests that address all partitions of a topic.
//!
//! A topic name without a partition index means partition 0 in requests from other nodes and in `STATE`. A client's
//! request that uses offsets must name one of several partitions. In all other requests it means every partition.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use walrus_common::types::{Offset, PartitionId, SeekTo};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_partitions::cursors::get;
use walrus_partitions::partition::Partition;

use super::forward::messages::BrokerRequest;
use super::{Broker, BrokerResponse, RETRY_INTERVAL, RequestOptions};

/// Maximum backoff before the partitions of a topic are polled again.
const PAUSE_MAX: Duration = Duration::from_millis(500);

impl Broker {
    /// Returns the next value of a round-robin counter, which selects the partition that a new connection writes to.
    pub fn next_turn(&self) -> usize {
        self.write_turn.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the partition count if `name` is a whole topic with several partitions.
    pub(crate) async fn all_partitions(&self, name: &str) -> Result<Option<u32>, BrokerError> {
        let count = self.log.partition(name).await?.partitions();
        Ok(Some(count).filter(|count| *count > 1 && !name.contains('/')))
    }

    /// Fails if `name` is a whole topic with several partitions, of which a reader by offset would see only the first.
    pub async fn require_one_partition(&self, name: &str) -> Result<(), BrokerError> {
        self.all_partitions(name).await?.map_or(Ok(()), |partitions| Err(several_partitions(name, partitions)))
    }

    /// Returns a group's next record and its place if it was read ahead. Never waits and does no I/O.
    pub fn try_next(&self, topic: &str, group: &str, bytes_max: usize) -> Option<(PartitionId, Offset, Bytes)> {
        let next_of = |partition: &Arc<Partition>| {
            let (offset, record) = get::try_next(&self.cursors, partition, group, bytes_max)?;
            Some((partition.id, offset, record))
        };
        let first = self.log.partitions().get(topic)?;
        if first.partitions() == 1 || topic.contains('/') {
            return next_of(&first);
        }
        // Do not advance the turn here: stay with a partition until its read-ahead records are used up.
        in_turn(self.read_turn.load(Ordering::Relaxed), first.partitions()).find_map(|number| {
            let partition = self.log.partitions().get(&format!("{topic}/{number}"))?;
            next_of(&partition)
        })
    }

    /// Handles a request on each partition of a topic.
    pub(crate) async fn handle_on_all_partitions(
        self: &Arc<Self>,
        request: BrokerRequest<'_>,
        partitions: u32,
        options: RequestOptions,
    ) -> Result<BrokerResponse, BrokerError> {
        // All partitions share one deadline.
        let options = RequestOptions { leader_deadline: Some(self.default_deadline()), ..options };
        match request {
            BrokerRequest::Next { topic, group } => self.next_of_any(topic, group, partitions, options).await,
            BrokerRequest::Seek { topic, to: SeekTo::Offset(_), .. } => Err(several_partitions(topic, partitions)),
            _ => {
                let mut is_done = false;
                let mut missing = None;
                for number in 0..partitions {
                    let name = format!("{}/{number}", request.topic());
                    match Box::pin(self.handle(request.with_topic(&name), options)).await {
                        Ok(_) => is_done = true,
                        // A group has a cursor only in the partitions that it has read. Fail only if it has none at
                        // all.
                        Err(rejection)
                            if matches!(request, BrokerRequest::DeleteGroup { .. })
                                && rejection.kind == ErrorKind::BadRequest =>
                        {
                            missing = Some(rejection);
                        }
                        Err(rejection) => return Err(rejection),
                    }
                }
                missing.filter(|_| !is_done).map_or(Ok(BrokerResponse::Done), Err)
            }
        }
    }

    /// Returns a group's next record from any partition, or `NoRecord` if every leader reports none.
    ///
    /// A leaderless partition must not delay the others, so each round tries all partitions without waiting. Rounds
    /// repeat until the deadline.
    async fn next_of_any(
        self: &Arc<Self>,
        topic: &str,
        group: &str,
        partitions: u32,
        options: RequestOptions,
    ) -> Result<BrokerResponse, BrokerError> {
        let deadline = options.leader_deadline.unwrap_or_else(|| self.default_deadline());
        let turn = self.read_turn.fetch_add(1, Ordering::Relaxed);
        let mut pause = RETRY_INTERVAL;
        loop {
            let options = RequestOptions { leader_deadline: Some(Instant::now()), ..options };
            match self.next_of_any_now(topic, group, in_turn(turn, partitions), options).await {
                Err(rejection) if rejection.kind == ErrorKind::NotReady && Instant::now() < deadline => {
                    tokio::time::sleep(pause.min(deadline - Instant::now())).await;
                    // Back off: there may be many partitions, and one may be leaderless for hours.
                    pause = (2 * pause).min(PAUSE_MAX);
                }
                response => return response,
            }
        }
    }

    async fn next_of_any_now(
        self: &Arc<Self>,
        topic: &str,
        group: &str,
        partitions: impl Iterator<Item = u32>,
        options: RequestOptions,
    ) -> Result<BrokerResponse, BrokerError> {
        let mut rejected = None;
        for number in partitions {
            let name = format!("{topic}/{number}");
            match Box::pin(self.handle(BrokerRequest::Next { topic: &name, group }, options)).await {
                Ok(BrokerResponse::NoRecord) => {}
                Ok(BrokerResponse::TooLarge { bytes }) => {
                    // The connection reserves memory and retries. Undo the turn, so that the retry gets this same
                    // record.
                    self.read_turn.fetch_sub(1, Ordering::Relaxed);
                    return Ok(BrokerResponse::TooLarge { bytes });
                }
                // A record may be on its way back to the cursor, so the topic does not count as drained.
                Err(rejection) if rejection.kind == ErrorKind::Timeout => return Err(rejection),
                Err(rejection) => rejected = Some(rejection),
                response => return response,
            }
        }
        rejected.map_or(Ok(BrokerResponse::NoRecord), Err)
    }
}

fn several_partitions(topic: &str, partitions: u32) -> BrokerError {
    let last = partitions - 1;
    let text =
        format!("offsets are per partition, and {topic} has {partitions}; name one of {topic}/0 to {topic}/{last}");
    BrokerError::new(ErrorKind::BadRequest, text)
}

/// Returns all partition indices, starting at one that `turn` selects. Multiples of the golden ratio spread the start
/// evenly, even though all topics share the counter. With `turn % partitions`, two topics that are read alternately
/// would always start at the same partitions.
fn in_turn(turn: usize, partitions: u32) -> impl Iterator<Item = u32> {
    /// The fractional part of the golden ratio, in units of 2⁻⁶⁴.
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    let fraction = (turn as u64).wrapping_mul(GOLDEN_RATIO) >> 32;
    let first = ((fraction * u64::from(partitions)) >> 32) as u32;
    (first..partitions).chain(0..first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_start_at_each_partition_equally_often_with_any_number_of_topics() {
        for (partitions, topics) in [(2, 1), (2, 2), (3, 3), (4, 2), (16, 8)] {
            let mut begins = vec![0; partitions as usize];
            for turn in (0..).step_by(topics).take(100 * partitions as usize) {
                let order: Vec<u32> = in_turn(turn, partitions).collect();
                assert_eq!(order.len(), partitions as usize);
                begins[order[0] as usize] += 1;
            }
            assert!(begins.iter().all(|times| (80..120).contains(times)), "{topics} topics: {begins:?}");
        }
    }
}
