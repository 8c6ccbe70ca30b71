//! Requests for a topic as a whole, which concern all its partitions.
//!
//! A name without a number means the first partition to other nodes, and to those who ask for offsets. For everybody else
//! it means all of them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use walrus_common::types::SeekTo;

use super::forward::messages::BrokerRequest;
use super::{Broker, BrokerResponse, RequestContext, TRY_AGAIN};
use crate::error::{BrokerError, ErrorKind};
use crate::groups::cursors;

/// Longest pause before all partitions of a topic are asked again.
const PAUSE_MAX: Duration = Duration::from_millis(500);

impl Broker {
    /// A number that goes on from one call to the next: to which partition a connection writes.
    pub fn next_turn(&self) -> usize {
        self.write_turn.fetch_add(1, Ordering::Relaxed)
    }

    /// How many partitions a request with this name concerns, if they are several.
    pub(super) async fn all_partitions(&self, name: &str) -> Result<Option<u32>, BrokerError> {
        let count = self.log.partition(name).await?.partitions();
        Ok(Some(count).filter(|count| *count > 1 && !name.contains('/')))
    }

    /// The next record of a group, if it was read ahead: no wait, no I/O.
    pub fn try_next(&self, topic: &str, group: &str, bytes_max: usize) -> Option<Bytes> {
        let first = self.log.partitions.get(topic)?;
        if first.partitions() == 1 || topic.contains('/') {
            return cursors::try_next(&self.groups, &first, group, bytes_max);
        }
        // The next partition has its turn once nothing is left that was read ahead.
        in_turn(self.read_turn.load(Ordering::Relaxed), first.partitions()).find_map(|number| {
            let partition = self.log.partitions.get(&format!("{topic}/{number}"))?;
            cursors::try_next(&self.groups, &partition, group, bytes_max)
        })
    }

    /// Carries out a request on each partition of a topic.
    pub(super) async fn ask_all(
        self: &Arc<Self>,
        ask: BrokerRequest<'_>,
        partitions: u32,
        context: RequestContext,
    ) -> Result<BrokerResponse, BrokerError> {
        // All of them together wait no longer than one would.
        let context = RequestContext { patience: Some(self.patience()), ..context };
        match ask {
            BrokerRequest::Next { topic, group } => self.next_of_any(topic, group, partitions, context).await,
            BrokerRequest::Seek { topic, to: SeekTo::Offset(_), .. } => {
                let text =
                    format!("each partition has offsets of its own: name one, {topic}/0 to {topic}/{}", partitions - 1);
                Err(BrokerError::new(ErrorKind::BadRequest, text))
            }
            _ => {
                let (mut is_done, mut missing) = (false, None);
                for number in 0..partitions {
                    let name = format!("{}/{number}", ask.topic());
                    match Box::pin(self.ask(ask.of(&name), context)).await {
                        Ok(_) => is_done = true,
                        // A group may have read only some of them.
                        Err(rejection)
                            if matches!(ask, BrokerRequest::DeleteGroup { .. })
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

    /// There is no record only if the leader of each partition says so. One without a leader holds up no record of the
    /// others: each is asked without waiting, and all of them again for as long as one would wait.
    async fn next_of_any(
        self: &Arc<Self>,
        topic: &str,
        group: &str,
        partitions: u32,
        context: RequestContext,
    ) -> Result<BrokerResponse, BrokerError> {
        let deadline = context.patience.unwrap_or_else(|| self.patience());
        let turn = self.read_turn.fetch_add(1, Ordering::Relaxed);
        let mut pause = TRY_AGAIN;
        loop {
            let context = RequestContext { patience: Some(Instant::now()), ..context };
            match self.next_of_any_now(topic, group, in_turn(turn, partitions), context).await {
                Err(rejection) if rejection.kind == ErrorKind::NotReady && Instant::now() < deadline => {
                    tokio::time::sleep(pause.min(deadline - Instant::now())).await;
                    // There may be many partitions, and the one that lacks a leader may lack it for hours.
                    pause = (2 * pause).min(PAUSE_MAX);
                }
                answer => return answer,
            }
        }
    }

    async fn next_of_any_now(
        self: &Arc<Self>,
        topic: &str,
        group: &str,
        partitions: impl Iterator<Item = u32>,
        context: RequestContext,
    ) -> Result<BrokerResponse, BrokerError> {
        let mut refused = None;
        for number in partitions {
            let name = format!("{topic}/{number}");
            match Box::pin(self.ask(BrokerRequest::Next { topic: &name, group }, context)).await {
                Ok(BrokerResponse::NoRecord) => {}
                Ok(BrokerResponse::TooLarge { bytes }) => {
                    // The client's connection finds memory and asks again: for this record, and not for another partition's.
                    self.read_turn.fetch_sub(1, Ordering::Relaxed);
                    return Ok(BrokerResponse::TooLarge { bytes });
                }
                // The cursor may have moved past a record: that must not go unsaid.
                Err(rejection) if rejection.kind == ErrorKind::Timeout => return Err(rejection),
                Err(rejection) => refused = Some(rejection),
                answer => return answer,
            }
        }
        refused.map_or(Ok(BrokerResponse::NoRecord), Err)
    }
}

/// All partitions, from the one on whose turn it is to be read. Multiples of the golden ratio reach them all evenly whatever
/// share of the turns a topic gets: if two were read alternately, plain turns would always begin with the same ones.
fn in_turn(turn: usize, partitions: u32) -> impl Iterator<Item = u32> {
    /// Its fractional part, in parts of 2⁶⁴.
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    let fraction = (turn as u64).wrapping_mul(GOLDEN_RATIO) >> 32;
    let first = ((fraction * u64::from(partitions)) >> 32) as u32;
    (first..partitions).chain(0..first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_partition_begins_as_often_as_the_others_however_many_topics_take_turns() {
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
