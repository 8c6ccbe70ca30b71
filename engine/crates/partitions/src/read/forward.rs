//! Asks the leader on behalf of a Kafka client that has an old route to this node.
//!
//! *Invariant:* an answer is what the leader would have told the client itself, at some time after the request. This
//! node keeps nothing from one request to the next, so the rules of [`Log::read`] hold unchanged.
//!
//! A question takes one hop. A node that no longer leads says so, and the asking node tries the next leader. Any change
//! to the messages needs a new feature level.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, select_all};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};
use walrus_common::types::{NodeId, Offset, PartitionId};
use walrus_context::budget::turns::{self, Queue};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_peer::service::{self, Purpose, Service};
use walrus_security::Stream;

use super::time_search::{first_since, max_timestamp};
use super::{ConsumerOffsets, ConsumerRead, Isolation, PartitionVersion, ReadError, ReadRequest, Reader, Records};
use crate::Log;
use crate::fetched_bytes::Hop;
use crate::partition::Partition;
use crate::rpc::transactions::Aborted;

/// Timeout for an answer, which may involve a slow disk. The wait ends earlier if the leader becomes unreachable.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The longest that the leader holds a [`Question::Change`]. After 500 ms, the transport would suspect the link.
const CHANGE_WAIT: Duration = Duration::from_millis(400);

/// An offset that only the leader can find.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum OffsetQuery {
    /// The position of a consumer that has read all that it may.
    End(Isolation),
    /// The high watermark, even if a gap of lost records precedes it.
    HighWatermark,
    /// The first record at or after this time, in milliseconds since the Unix epoch.
    FirstSince(i64),
    /// The first record with the partition's largest timestamp.
    MaxTimestamp,
}

/// The answer to an [`OffsetQuery`]: a record's timestamp or −1, and the offset. `None` if there is no such record.
pub type FoundOffset = Option<(i64, Offset)>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Request {
    /// The sender's applied metadata index. The receiver catches up to it first.
    index: u64,
    question: Question,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
enum Question {
    Offsets(Vec<PartitionId>),
    /// Waits until one of these partitions has other offsets or another leader.
    Change(Vec<(PartitionId, ConsumerOffsets)>),
    Records {
        partition_id: PartitionId,
        offset: Offset,
        max_records: u64,
        max_bytes: usize,
        isolation: Isolation,
    },
    Find {
        partition_id: PartitionId,
        query: OffsetQuery,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum Answer {
    /// One element for each partition, which is `None` if the node does not lead it.
    Offsets(Vec<Option<ConsumerOffsets>>),
    /// The wait has ended, with or without a change.
    Waited,
    /// The batches are attached.
    Records {
        next_offset: Offset,
        count: u64,
        offsets: ConsumerOffsets,
        aborted: Vec<Aborted>,
    },
    Found(FoundOffset),
    NotLeader,
    Rejected {
        kind: ErrorKind,
        text: String,
    },
}

impl Service for Request {
    const PURPOSE: Purpose = Purpose::Reads;
    type Response = Answer;

    fn timeout(&self) -> Duration {
        TIMEOUT
    }
}

impl Log {
    /// Returns how many questions this node has sent to leaders. Tests count them, instead of timing the round trips.
    #[cfg(feature = "testing")]
    pub fn questions_asked(&self) -> u64 {
        self.reads.questions_asked.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns the offsets of those `partitions` that `leader` still leads, or `None` if it does not answer.
    pub fn offsets_at(
        &self,
        leader: NodeId,
        partitions: Vec<PartitionId>,
    ) -> BoxFuture<'_, Option<Vec<Option<ConsumerOffsets>>>> {
        Box::pin(async move {
            match ask(self, leader, Question::Offsets(partitions)).await {
                Ok((Answer::Offsets(offsets), _)) => Some(offsets),
                _ => None,
            }
        })
    }

    /// Waits until the offsets at `leader` may differ from the `known` ones. It can also end without a change.
    pub fn change_at(&self, leader: NodeId, known: Vec<(PartitionId, ConsumerOffsets)>) -> BoxFuture<'_, ()> {
        // The caller asks for the offsets next, and so learns of a failure.
        Box::pin(async move { drop(ask(self, leader, Question::Change(known)).await) })
    }

    /// Has `leader` read Kafka batches for a consumer.
    ///
    /// # Errors
    ///
    /// [`ReadError::NotHere`] if that node does not lead at the moment. [`ReadError::Rejected`] if it rejects the read,
    /// or does not answer.
    pub fn read_at(
        &self,
        leader: NodeId,
        partition_id: PartitionId,
        request: ReadRequest,
    ) -> BoxFuture<'_, Result<ConsumerRead, ReadError>> {
        Box::pin(async move {
            let _turn = turns::take(Queue::RemoteReads).await;
            let _slot = self.reads.remote.acquire().await;

            let ReadRequest { offset, max_records, max_bytes, isolation, .. } = request;
            let question = Question::Records { partition_id, offset, max_records, max_bytes, isolation };
            let (Answer::Records { next_offset, count, offsets, aborted }, batches) =
                ask(self, leader, question).await?
            else {
                return Err(ReadError::NotHere(BrokerError::no_leader()));
            };

            self.fetched_bytes.add(Hop::Replica, self.distance_to_node(leader), batches.len());
            let chunks = if batches.is_empty() { Vec::new() } else { vec![batches.into()] };
            Ok(ConsumerRead { records: Records { next_offset, count, chunks }, offsets, aborted })
        })
    }

    /// Like [`Log::find_offset`], on the node `leader`. The errors are those of [`Log::read_at`].
    pub fn find_offset_at(
        &self,
        leader: NodeId,
        partition_id: PartitionId,
        query: OffsetQuery,
    ) -> BoxFuture<'_, Result<FoundOffset, ReadError>> {
        Box::pin(async move {
            match ask(self, leader, Question::Find { partition_id, query }).await? {
                (Answer::Found(found), _) => Ok(found),
                _ => Err(ReadError::NotHere(BrokerError::no_leader())),
            }
        })
    }

    /// Answers a query as the leader.
    ///
    /// # Errors
    ///
    /// [`ReadError::NotHere`] if this node is not the leader. [`ReadError::Rejected`] if records or transaction indexes
    /// are unavailable.
    pub fn find_offset<'a>(
        self: &'a Arc<Self>,
        partition: &'a Arc<Partition>,
        query: OffsetQuery,
    ) -> BoxFuture<'a, Result<FoundOffset, ReadError>> {
        Box::pin(async move {
            // A search needs this check too. It must cover everything up to the high watermark, and only the leader
            // knows that.
            let isolation =
                if let OffsetQuery::End(isolation) = query { isolation } else { Isolation::ReadUncommitted };
            let end = self.end_offset(partition, isolation).await.map_err(ReadError::Rejected)?;
            let end = end.ok_or_else(|| ReadError::NotHere(BrokerError::no_leader()))?;

            match query {
                OffsetQuery::End(_) => Ok(Some((-1, end))),
                OffsetQuery::HighWatermark => Ok(Some((-1, partition.offsets().high_watermark))),
                OffsetQuery::FirstSince(time_ms) => first_since(self, partition, time_ms).await,
                OffsetQuery::MaxTimestamp => max_timestamp(self, partition).await,
            }
            .map_err(ReadError::Rejected)
        })
    }
}

/// Returns any answer but a rejection.
async fn ask(log: &Log, leader: NodeId, question: Question) -> Result<(Answer, Bytes), ReadError> {
    #[cfg(feature = "testing")]
    log.reads.questions_asked.fetch_add(1, std::sync::atomic::Ordering::Relaxed);

    let request = Request { index: *log.context.metadata.applied().borrow(), question };
    let asked = log.context.services.call_idempotent(leader, &request, &[], || {});
    match log.unless_unreachable(leader, asked).await {
        Some(Ok((Answer::Rejected { kind, text }, _))) => Err(ReadError::Rejected(BrokerError::new(kind, text))),
        Some(Ok(answer)) => Ok(answer),
        Some(Err(_)) | None => Err(ReadError::Rejected(BrokerError::no_leader())),
    }
}

/// Serves the questions of one connection.
pub fn serve(log: &Arc<Log>, stream: Stream) -> BoxFuture<'_, io::Result<()>> {
    Box::pin(service::serve(stream, move |Request { index, question }, _| async move {
        // Without the sender's metadata, this node may not know yet that it leads.
        let deadline = Instant::now() + CHANGE_WAIT;
        let _ = timeout_at(deadline, log.wait_applied(index)).await;
        Some(answer(log, question, deadline).await.unwrap_or_else(|error| (rejection(error), Bytes::new())))
    }))
}

async fn answer(log: &Arc<Log>, question: Question, deadline: Instant) -> Result<(Answer, Bytes), ReadError> {
    let find = |id| log.partitions.by_id(id).ok_or_else(|| ReadError::NotHere(BrokerError::no_leader()));
    let answer = match question {
        Question::Offsets(partitions) => {
            let offsets = partitions.into_iter().map(|id| log.consumer_offsets(&*log.partitions.by_id(id)?));
            Answer::Offsets(offsets.collect())
        }
        Question::Change(known) => {
            let _ = timeout_at(deadline, wait_for_change(log, &known)).await;
            Answer::Waited
        }
        Question::Find { partition_id, query } => Answer::Found(log.find_offset(&find(partition_id)?, query).await?),
        Question::Records { partition_id, offset, max_records, max_bytes, isolation } => {
            let batches = ReadRequest::batches(offset, max_records, max_bytes);
            let request = ReadRequest { isolation, reader: Reader::KafkaConsumer, ..batches };
            let ConsumerRead { records, offsets, aborted } = log.read(&find(partition_id)?, request).await?.into();

            let batches = records.buffers().map(Bytes::as_ref).collect::<Vec<&[u8]>>().concat();
            let Records { next_offset, count, .. } = records;
            return Ok((Answer::Records { next_offset, count, offsets, aborted }, batches.into()));
        }
    };
    Ok((answer, Bytes::new()))
}

fn rejection(error: ReadError) -> Answer {
    let is_elsewhere = matches!(error, ReadError::NotHere(_));
    match BrokerError::from(error) {
        BrokerError { kind: ErrorKind::NotReady, .. } if is_elsewhere => Answer::NotLeader,
        BrokerError { kind, text } => Answer::Rejected { kind, text: text.to_string() },
    }
}

/// Waits until one of the partitions has other offsets than the `known` ones, or another leader.
#[cfg_attr(feature = "testing", visibility::make(pub))]
async fn wait_for_change(log: &Log, known: &[(PartitionId, ConsumerOffsets)]) {
    let mut changes = Vec::with_capacity(known.len());
    for (id, offsets) in known {
        let Some(partition) = log.partitions.by_id(*id) else { return };
        // Take the version before the comparison, or a change between the two would go unnoticed.
        let version = PartitionVersion::of(&partition);
        if log.consumer_offsets(&partition) != Some(*offsets) {
            return;
        }
        changes.push(Box::pin(version.outdated()));
    }

    if !changes.is_empty() {
        select_all(changes).await;
    }
}
