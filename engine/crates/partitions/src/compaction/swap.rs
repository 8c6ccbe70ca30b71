//! Replaces the files of sealed segments, for compaction. The caller decides what the new files contain.
//!
//! ```text
//! Claim::begin ─▶ confirmed_end ─▶ read ─▶ open_output ─▶ Output::append ─▶ swap ─▶ ... ─▶ finish
//!                 Sync                                    WriteOutput       Sync           requests to the replicas
//! ```
//! *Invariant:* an output enters the chain only after a quorum has fsynced it and read it back, and its inputs are
//! deleted only after that. A pass can therefore stop at any point. Its claim is then released, and the replicas delete
//! its output.
//!
//! Changes of replica sets have priority: a [pin](crate::claim::Pin) stops a pass, and a swap does
//! not undo such a change.

use std::ops::Range;
use std::sync::Arc;

use walrus_common::injected_bugs::{self, Bug};
use walrus_common::types::{Offset, PartitionId};
use walrus_context::error::BrokerError;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Cleaned, CompactionStep, PartitionInfo, Phase, Replica, State, TopicConfig};

use super::output::{Output, Replicas};
use crate::Log;
use crate::claim::{incarnation, interrupted, propose};
use crate::partition::{ClaimUse, Partition};
use crate::read::{ReadRequest, Records};

/// This incarnation's right to replace or to offload the sealed segments of a partition. Drop it after any error.
pub struct Claim {
    /// The partition when it was claimed. Swaps do not update it.
    pub info: PartitionInfo,
    /// The topic's settings when the partition was claimed.
    pub config: TopicConfig,
    /// The [version](walrus_metadata::state::TopicInfo::configured) of `config`.
    pub configured: u64,
    pub topic_id: PartitionId,
    log: Arc<Log>,
    partition: Arc<Partition>,
    _in_use: ClaimUse,
    /// See [`walrus_metadata::state::CompactionState::steps`].
    steps: u64,
    quorum: usize,
}

impl Claim {
    /// Claims a partition. Fails if it is claimed already.
    pub async fn begin(log: &Arc<Log>, partition: &Arc<Partition>) -> Result<Claim, BrokerError> {
        Claim::begin_with(log, partition, CompactionStep::Claim { holder: incarnation(log) }).await
    }

    /// Like [`Claim::begin`], for a pass that writes to the bucket. See [`CompactionStep::ClaimToOffload`].
    pub async fn begin_offload(log: &Arc<Log>, partition: &Arc<Partition>) -> Result<Claim, BrokerError> {
        Claim::begin_with(log, partition, CompactionStep::ClaimToOffload { holder: incarnation(log) }).await
    }

    async fn begin_with(
        log: &Arc<Log>,
        partition: &Arc<Partition>,
        step: CompactionStep,
    ) -> Result<Claim, BrokerError> {
        let unclaimed = |state: &State| {
            let compaction = &state.partition_by_id(partition.id)?.compaction;
            compaction.claim.is_none().then_some(compaction.steps)
        };
        let (in_use, is_alone) = ClaimUse::begin(partition);
        let steps = log.context.metadata.view(unclaimed).filter(|_| is_alone);
        let steps =
            steps.ok_or_else(|| BrokerError::not_ready("another pass or a repair has claimed the partition"))?;
        let id = partition.id;
        propose(log, id, steps, step).await?;
        let claimed = log.context.metadata.view(|state| {
            let info = state.partition_by_id(id).filter(|info| info.compaction.steps == steps + 1)?;
            let topic = state.topic_of(info);
            Some(Claim {
                info: info.clone(),
                config: topic.config.clone(),
                configured: topic.configured,
                topic_id: topic.id,
                log: Arc::clone(log),
                partition: Arc::clone(partition),
                _in_use: in_use,
                steps: steps + 1,
                quorum: state.sync_quorum(&topic.config),
            })
        });
        log.wait_reconciled().await;
        claimed.ok_or_else(interrupted)
    }

    /// Returns the partition's number of compaction steps as of this claim. No other claim of the partition has the
    /// same number, so offloading uses it as the version of its objects.
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// Returns the end of the leading sealed segments that a quorum has fsynced. Asks only about those that start below
    /// `upto`.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) async fn confirmed_end(&self, upto: Offset) -> Offset {
        let mut end = self.info.segments[0].base_offset;
        for segment in self.info.segments.iter().take_while(|segment| segment.base_offset < upto) {
            let Phase::Sealed { count, .. } = segment.phase else { break };
            // Skip the segments that an earlier pass has written or covered, because that pass has confirmed that they
            // are fsynced.
            if segment.rewrite == 0 && segment.base_offset >= self.info.compaction.cleaned_end {
                let spec = segment_spec(self.info.id, &self.config, segment);
                if let Err(error) = Replicas::new(&self.log, spec, &segment.replicas, self.quorum).sync(count).await {
                    tracing::debug!(segment = %spec.uid, %error, "failed to confirm that a segment is durable");
                    break;
                }
            }
            end = segment.base_offset + count;
        }
        end
    }

    /// Reads about `max_bytes` of whole Kafka batches, starting with the one that holds `offsets.start`. The offsets
    /// must lie in one sealed segment. Fails if that record is deleted, lost or unavailable.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) async fn read(&self, offsets: Range<Offset>, max_bytes: usize) -> Result<Records, BrokerError> {
        let request = ReadRequest::batches(offsets.start, offsets.end - offsets.start, max_bytes);
        let read = self.log.read(&self.partition, request).await?.records;
        if read.count > 0 && read.first_offset() <= offsets.start { Ok(read) } else { Err(interrupted()) }
    }

    /// Starts an output whose first input is the sealed segment `number`. An earlier output that was not swapped in is
    /// deleted.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) async fn open_output(&mut self, number: u64) -> Result<Output, BrokerError> {
        self.step(CompactionStep::OpenOutput { number }).await?;
        let output = self.log.context.metadata.view(|state| {
            let compaction = &state.partition_by_id(self.info.id)?.compaction;
            compaction.output().filter(|_| compaction.steps == self.steps).cloned()
        });
        let output = output.ok_or_else(interrupted)?;
        let spec = segment_spec(self.info.id, &self.config, &output);
        Ok(Output::new(Replicas::new(&self.log, spec, &output.replicas, self.quorum), output.base_offset))
    }

    /// Makes the output durable, and puts it in the place of the segments whose offsets it spans. It must end where a
    /// segment ends. Returns the size of its file in bytes, once this node reads from it.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) async fn swap(&mut self, output: Output) -> Result<u64, BrokerError> {
        let (swap, bytes) = output.complete().await?;
        // The output has the replicas that its first input had when it was opened. Swapping it in after they have
        // changed would drop a node that has just copied the input, or bring back one that is being decommissioned.
        if self.log.context.metadata.view(|state| undoes_change(state, self.info.id))
            && !injected_bugs::is_on(Bug::CompactionStarvesRepair)
        {
            self.step(CompactionStep::Release).await?;
            return Err(interrupted());
        }
        self.step(swap).await?;
        self.log.wait_reconciled().await;
        Ok(bytes)
    }

    /// Records a complete pass, and ends the claim. See [`walrus_metadata::state::CompactionState`].
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) async fn finish(self, cleaned_end: Offset, cleaned: Vec<Cleaned>) -> Result<(), BrokerError> {
        self.end_with(CompactionStep::Finish { cleaned_end, cleaned }).await
    }

    /// Advances the partition's count of steps to `version + 1`, so that new objects get a higher version than those
    /// that are already in the bucket. `version` must not be below [`Claim::steps`].
    pub async fn overtake(&mut self, version: u64) -> Result<(), BrokerError> {
        self.step(CompactionStep::Overtake { version }).await?;
        self.steps = version + 1;
        Ok(())
    }

    /// Takes a step that ends the claim.
    pub async fn end_with(mut self, step: CompactionStep) -> Result<(), BrokerError> {
        self.step(step).await
    }

    /// Returns true if the claim has been released, which happens when a change of a replica set takes priority.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn is_released(&self) -> bool {
        let is_current = |info: &PartitionInfo| info.compaction.steps == self.steps && info.compaction.claim.is_some();
        !self.log.context.metadata.view(|state| state.partition_by_id(self.info.id).is_some_and(is_current))
    }

    async fn step(&mut self, step: CompactionStep) -> Result<(), BrokerError> {
        propose(&self.log, self.info.id, self.steps, step).await?;
        self.steps += 1;
        Ok(())
    }
}

/// Returns true if the partition's output has other replicas than its first input has now.
fn undoes_change(state: &State, id: PartitionId) -> bool {
    let Some(info) = state.partition_by_id(id) else { return false };
    let Some(output) = info.compaction.output() else { return false };
    let exists = |replica: &&Replica| state.exists(replica);
    let first = info.segments.by_number(output.number);
    first.is_some_and(|first| first.replicas.iter().filter(exists).ne(output.replicas.iter().filter(exists)))
}
