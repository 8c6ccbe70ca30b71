//! One pass over a partition: deletes expired segments, uploads new ones, and installs a manifest that evicts old ones.

use std::sync::Arc;

use walrus_bucket::{BucketError, Manifest, ObjectName, SegmentObject};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::clock::now_ms;
use walrus_common::platform::{exec, random};
use walrus_common::types::Offset;
use walrus_common::wall_clock::WallClock;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Attempt, Command, CompactionStep, Outcome, Phase, SegmentInfo, TopicConfig, seal_times};

use super::plan::{Facts, Plan};
use super::transfer::Transfers;
use crate::error::{BrokerError, ErrorKind};
use crate::log::Log;
use crate::log::compaction::Claim;
use crate::log::lifecycle::retention;
use crate::log::partition::Partition;
use crate::log::read::bucket;

/// Returns true if this node leads the partition, and a pass would change it.
pub(super) fn is_due(log: &Log, partition: &Partition, clock: &WallClock) -> bool {
    let is_due = |facts: &Facts<'_>| may_expire(facts) || needs_manifest(facts);
    with_facts(log, partition, clock, is_due).unwrap_or(false)
}

fn may_expire(facts: &Facts<'_>) -> bool {
    facts.expired_end(facts.info.offloaded.iter().filter_map(|offloaded| offloaded.oldest)).is_some()
}

fn needs_manifest(facts: &Facts<'_>) -> bool {
    facts.info.compaction.claim.is_none() && facts.plan().is_some()
}

/// Calls `decide` with the current facts, if this node leads the partition and it is or was tiered.
fn with_facts<R>(
    log: &Log,
    partition: &Partition,
    clock: &WallClock,
    decide: impl FnOnce(&Facts<'_>) -> R,
) -> Option<R> {
    let open = partition.led_segment()?;
    let open_bytes = open.size_bytes();
    log.context.metadata.view(|state| {
        // After a pause, this node may still hold a segment that is already sealed. Its size would count twice.
        let info = state.partition_by_id(partition.id).filter(|info| info.last().number == open.spec().uid.number)?;
        let topic = state.topic_of(info);
        let recapture_ms = log.context.config.remote_delete_delay_ms;
        let facts =
            Facts { info, config: &topic.config, configured: topic.configured, open_bytes, clock, recapture_ms };
        (info.offloaded.is_some() || topic.config.tiering().is_some()).then(|| decide(&facts))
    })
}

/// Runs a pass, and returns true if it has changed the partition. It goes on if the partition's leadership moves.
pub(super) async fn run(
    transfers: &Transfers<'_>,
    partition: &Arc<Partition>,
    clock: &WallClock,
) -> Result<bool, BrokerError> {
    let log = transfers.log;
    let has_expired = expire(transfers, partition, clock).await?;
    let open = with_facts(log, partition, clock, |facts| {
        needs_manifest(facts).then(|| (facts.info.last().number, facts.open_bytes))
    });
    let Some((open_number, open_bytes)) = open.flatten() else { return Ok(has_expired) };
    let claim = Claim::begin(log, partition).await?;
    let facts = Facts {
        info: &claim.info,
        config: &claim.config,
        configured: claim.configured,
        open_bytes: if claim.info.last().number == open_number { open_bytes } else { 0 },
        clock,
        recapture_ms: log.context.config.remote_delete_delay_ms,
    };
    let Some(plan) = facts.plan() else { return Ok(has_expired) };
    execute(transfers, claim, plan).await.map(|()| true)
}

/// Carries out a plan for the claimed partition.
pub(super) async fn execute(transfers: &Transfers<'_>, claim: Claim, plan: Plan) -> Result<(), BrokerError> {
    let nonce = random::random_u64().map_err(|error| BrokerError::new(ErrorKind::Internal, error.to_string()))?;
    let attempt = Attempt { version: claim.steps(), nonce };
    Pass { transfers, claim, attempt }.run(plan).await
}

/// Applies the topic's retention to the evicted segments. Returns true if that has moved the log start offset.
///
/// This is a command of its own, so that a manifest never omits a segment whose deletion is not committed.
async fn expire(transfers: &Transfers<'_>, partition: &Partition, clock: &WallClock) -> Result<bool, BrokerError> {
    let log = transfers.log;
    let due = with_facts(log, partition, clock, |facts| facts.info.evicted().copied().filter(|_| may_expire(facts)));
    let Some(offloaded) = due.flatten() else { return Ok(false) };
    let manifest = transfers.storage.manifest(partition.id, &offloaded).await?;
    let trim = with_facts(log, partition, clock, |facts| {
        // The size of the partition comes from the current manifest, so the segments must too.
        facts.info.evicted().filter(|current| **current == offloaded)?;
        let upto = facts.expired_end(manifest.segments.iter().map(SegmentObject::for_retention))?;
        Some(Command::Trim { partition_id: partition.id, upto, configured: Some(facts.configured) })
    });
    let Some(trim) = trim.flatten() else { return Ok(false) };
    Ok(log.context.metadata.propose(trim).await? != Outcome::Stale)
}

/// Returns the offset before which a mirror would lose its evicted records if it were promoted now. If the bucket does
/// not tell, all of them count.
pub async fn expired_after_promotion(log: &Log, partition: &Partition) -> Option<Offset> {
    let clock = WallClock::steady_at(now_ms());
    let promoted = |facts: &Facts<'_>| TopicConfig { mirror: None, ..facts.config.clone() };
    let due = with_facts(log, partition, &clock, |facts| {
        let is_due = may_expire(&Facts { config: &promoted(facts), ..*facts });
        facts.info.evicted().copied().filter(|_| is_due)
    });
    let offloaded = due.flatten()?;
    let manifest = bucket::manifest(log, partition, &offloaded).await;
    with_facts(log, partition, &clock, |facts| {
        let Ok(manifest) = &manifest else { return Some(facts.info.first_local_offset()) };
        let segments = manifest.segments.iter().map(SegmentObject::for_retention);
        Facts { config: &promoted(facts), ..*facts }.expired_end(segments)
    })?
}

struct Pass<'a> {
    transfers: &'a Transfers<'a>,
    claim: Claim,
    attempt: Attempt,
}

impl Pass<'_> {
    async fn run(self, plan: Plan) -> Result<(), BrokerError> {
        let info = &self.claim.info;
        let mut segments = self.listed_segments(plan).await?;
        segments.retain(|segment| {
            let offsets = segment.offsets();
            info.stored_offsets(offsets.start.max(info.first_offset()), offsets.end) > 0
        });
        let Plan::Upload { required_end, end, evict_before } = plan else {
            let swaps = info.offloaded.as_deref().map_or(0, |offloaded| offloaded.swaps);
            return self.install(segments, swaps, Offset(0)).await;
        };
        let first_local = info.segments[0].base_offset;
        let listed = segments.split_off(segments.partition_point(|segment| segment.base_offset < first_local));
        let mut failure = None;
        let mut has_progressed = false;
        for (segment, times) in info.segments.iter().zip(self.times()).take(info.segments_below(end)) {
            let known = listed.binary_search_by_key(&segment.number, |object| object.number).ok().map(|at| listed[at]);
            let evicts = segment.sealed_end() <= Some(evict_before);
            match self.object_of(segment, times, known, evicts).await {
                Ok(object) => {
                    has_progressed |= evicts || known != Some(object);
                    segments.push(object);
                }
                // Keep the work so far. Otherwise one unreadable segment would also hold back those before it.
                Err(error) if has_progressed && segment.base_offset >= required_end => {
                    failure = Some(error);
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        let swaps = info.compaction.swaps;
        self.install(segments, swaps, evict_before).await?;
        failure.map_or(Ok(()), Err)
    }

    /// Returns the segments of the current manifest.
    async fn listed_segments(&self, plan: Plan) -> Result<Vec<SegmentObject>, BucketError> {
        let info = &self.claim.info;
        let Some(offloaded) = info.offloaded.as_deref() else { return Ok(Vec::new()) };
        match self.transfers.storage.manifest(info.id, offloaded).await {
            Ok(manifest) => Ok(manifest.segments.clone()),
            Err(error) if error.is_damage() && info.evicted().is_none() && plan != Plan::Restate => {
                tracing::warn!(
                    partition = %info.name(), %error,
                    "failed to read the manifest; uploading all segments again"
                );
                Ok(Vec::new())
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the times of each sealed segment in the chain.
    fn times(&self) -> Vec<Times> {
        let info = &self.claim.info;
        // A clock that is behind must not make the segments look older than they are.
        let now_ms = now_ms().max(info.last().opened_at_ms);
        let ages = retention::ages(info, u64::MAX, retention::max_ahead_ms(&self.claim.config), now_ms);
        let times = ages.zip(seal_times::max_times(info, now_ms));
        times
            .map(|(age, max_time_ms)| Times { sealed_ms: age.sealed_ms, age_from_ms: age.from_ms, max_time_ms })
            .collect()
    }

    /// Returns the object for a segment of the chain: the `known` one if it is a copy of this file, and otherwise a new
    /// one. If the pass `evicts` the segment, the object has been read back.
    async fn object_of(
        &self,
        segment: &SegmentInfo,
        Times { sealed_ms, age_from_ms, max_time_ms }: Times,
        known: Option<SegmentObject>,
        evicts: bool,
    ) -> Result<SegmentObject, BrokerError> {
        let id = self.claim.info.id;
        let Phase::Sealed { count, bytes, .. } = segment.phase else {
            unreachable!("a plan covers only sealed segments")
        };
        let must_verify = evicts && !injected_bugs::is_on(Bug::EvictedUnverified);
        if let Some(known) = known.filter(|known| (known.rewrite, known.count) == (segment.rewrite, count)) {
            let verified = if must_verify { self.transfers.verify(id, &known).await } else { Ok(()) };
            match verified {
                Ok(()) => return Ok(known),
                Err(error) if error.is_damage() => {
                    let partition = self.claim.info.name();
                    tracing::warn!(%partition, %error, "failed to read an offloaded segment back; uploading it again");
                }
                Err(error) => return Err(error.into()),
            }
        }
        let SegmentInfo { number, rewrite, base_offset, .. } = *segment;
        let key = self.transfers.storage.folder().key(id, ObjectName::Segment(self.attempt, number));
        let spec = segment_spec(id, &self.claim.config, segment);
        let (data_end, size) = self.transfers.upload(&key, spec, &segment.replicas, count, bytes).await?;
        let attempt = self.attempt;
        let object = SegmentObject {
            attempt,
            number,
            rewrite,
            base_offset,
            count,
            data_end,
            size,
            sealed_ms,
            age_from_ms,
            max_time_ms,
        };
        if must_verify {
            self.transfers.verify(id, &object).await?;
        }
        Ok(object)
    }

    /// Writes a manifest that lists `segments`, reads it back, and makes it the current one.
    async fn install(self, segments: Vec<SegmentObject>, swaps: u64, evict_before: Offset) -> Result<(), BrokerError> {
        let Claim { info, config, .. } = &self.claim;
        let storage = self.transfers.storage;
        let previous_end = info.offloaded.as_deref().map_or(Offset(0), |offloaded| offloaded.end);
        let listed_end = segments.last().map_or(Offset(0), |last| last.offsets().end);
        let manifest = Manifest {
            partition_id: info.id,
            attempt: self.attempt,
            at_ms: now_ms(),
            topic: info.topic.clone(),
            topic_id: self.claim.topic_id,
            index: info.index,
            config: config.clone(),
            configured: self.claim.configured,
            log_start_offset: info.first_offset(),
            end: previous_end.max(listed_end),
            gaps: info.lost.clone(),
            swaps,
            segments,
        };
        assert_complete(&manifest, &self.claim);
        let (bytes, checksum) = exec::block_in_place(|| manifest.encode());
        let offloaded = manifest.describe(checksum);
        let key = storage.folder().key(info.id, ObjectName::Manifest(self.attempt));
        storage.folder().objects().put(&key, vec![bytes.into()]).await?;
        storage.read_manifest(info.id, &offloaded).await?;
        let name = info.name();
        let evict_before = evict_before.min(listed_end);
        self.claim.end_with(CompactionStep::Offload { offloaded: Box::new(offloaded), evict_before }).await?;
        storage.keep_manifest(manifest);
        tracing::debug!(
            partition = %name, end = %offloaded.end, segments = offloaded.segments, %evict_before,
            "offloaded"
        );
        Ok(())
    }
}

/// See the fields of [`SegmentObject`].
#[derive(Clone, Copy)]
#[allow(clippy::struct_field_names, reason = "the suffix is the unit")]
struct Times {
    sealed_ms: u64,
    age_from_ms: u64,
    max_time_ms: i64,
}

/// Panics if the manifest lacks a record between the log start offset and its end. Installing it would lose that
/// record.
fn assert_complete(manifest: &Manifest, claim: &Claim) {
    let mut next = manifest.log_start_offset;
    for offsets in manifest.segments.iter().map(SegmentObject::offsets).chain([manifest.end..manifest.end]) {
        let missing = claim.info.stored_offsets(next, offsets.start);
        assert_eq!(missing, 0, "the manifest of partition {} lacks records from {next}", manifest.partition_id);
        next = next.max(offsets.end);
    }
}
