//! Deliberate bugs that prove that the simulation can find them. Each breaks one rule at one place in the code. Without
//! the `sim` feature they cannot be enabled and are optimized away.

#[cfg(feature = "sim")]
use std::cell::Cell;

/// A bug that can be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A leader acknowledges records that only it has stored.
    AckedByOne,
    /// A reader continues at the first local segment when the bucket fails.
    BucketErrorSkips,
    /// A segment is evicted although its object has not been read back.
    EvictedUnverified,
    /// Repair does not look in the bucket, and records a loss although an intact object exists.
    LossIgnoresBucket,
    /// A node goes on using the bucket although it has found the token of a copy of its cluster.
    ForeignTokenIgnored,
    /// A node goes on using the bucket although a later state of its cluster has made passes there.
    ForeignPassIgnored,
    /// A manifest omits when a segment was opened, so nothing shows that a clock was behind at its seal.
    SealTimeTrusted,
    /// A new leader does not look for producers in evicted segments.
    ReplaySkipsEvicted,
    /// A sweep deletes the objects of an attempt that may still succeed.
    SweepIgnoresAttempts,
    /// A recovery picks new nodes to copy to before all existing replicas have replied.
    CopiedBeforeAllReplied,
    /// A replica that may have lost its tail in a power failure does not become suspect.
    CrashForgotten,
    /// A transaction coordinator accepts `EndTxn` on a connection that is older than the transaction.
    DelayedEndAccepted,
    /// In transaction version 2, an abort that overtakes the transaction's first write does not raise the epoch.
    EmptyAbortKeepsEpoch,
    /// A recovery accepts one fewer exact fence response than it needs.
    FewerWitnesses,
    /// A replica keeps its fence epoch only in memory and loses it on restart.
    FenceNotPersisted,
    /// A follower tells a consumer that an offset past its own end is out of range.
    FollowerRejectsOffset,
    /// A lease is timed from the arrival of the response instead of the sending of the request.
    LeaseFromReply,
    /// A leaving node is removed from replica sets without checking that the other replicas are complete.
    DecommissionUnchecked,
    /// A new Raft leader reassigns segments without waiting for its predecessor's leases to expire.
    LeasesForgotten,
    /// A replica accepts records from an epoch below its fence epoch.
    StaleEpochAccepted,
    /// A node that returns with an empty disk votes under its old id, although it has lost its earlier vote.
    OldVoterReturns,
    /// A replica with a transient read error is treated as lost.
    TransientErrorIsLoss,
    /// A new leader does not rebuild the state of idempotent producers from the log.
    ProducersForgotten,
    /// A segment is recovered again in the same epoch whenever its partition changes during the recovery.
    RecoveredTwice,
    /// After a restart, a node deletes replicas that its stale metadata does not list yet.
    RemovedByStaleMetadata,
    /// The rewrite of a consumer group's log omits the offsets of open transactions.
    RewriteOmitsPending,
    /// A recovery seals a segment at the high watermark that one replica knows.
    SealAtOneHighWatermark,
    /// A node serves the high watermark because its lease is valid, although the metadata names another leader. Its
    /// lease also becomes valid again before it has applied that change.
    HighWatermarkByLeaseOnly,
    /// A read continues although compaction has replaced a segment, and so pairs old records with a new index.
    ReadMixesChains,
    /// A compaction maps the keys of segments that are not fsynced.
    CompactsUnsynced,
    /// A compaction replaces a file while repair copies it, and gives the new file only the old replicas.
    CompactionStarvesRepair,
    /// A compaction replaces the newest segment first.
    SwappedNewestFirst,
    /// A compaction removes a producer's last batch together with its header.
    ProducerHeaderRemoved,
    /// A compaction that ends early is recorded as complete, so its tombstones expire.
    IncompletePassRecorded,
    /// A node is added to a replica set before it has fetched the segment.
    UnfetchedReplicaListed,
    /// A leader appends a verified batch although the marker of its transaction has overtaken it.
    BatchAfterMarker,
    /// The lookup of a transaction's outcome continues after a gap.
    LookupCrossesGap,
    /// The lookup of a transaction's outcome stops at the end of the segment, and assumes a commit.
    LookupStopsAtSegment,
    /// A leader writes a marker although its request names another segment.
    MarkerInAnySegment,
    /// A recovery records that no transaction is open before the end of the segment.
    RecoveryAdvancesStable,
    /// A leader uses the verification of a transactional batch after a rollover.
    VerificationOutlivesSegment,
    /// A coordinator replies before its change is committed, so a share group's record is sent under an unsafe lock.
    RepliedBeforeCommit,
    /// A dead record is finished first, and its dead letter is written afterwards.
    FinishedBeforeDeadLetter,
    /// A share group with `read_committed` receives the records of aborted transactions.
    AbortedRecordAcquired,
    /// The end of a share session also releases the locks of other share sessions.
    CloseIgnoresToken,
    /// A share session that returns unsent records also returns those that its other requests have sent.
    ReturnIgnoresToken,
    /// The checkpoint of a share partition omits its unfinished records.
    CheckpointOmitsUnfinished,
    /// A share session keeps the locks of the records that it has failed to read.
    UnsentRecordsStayLocked,
    /// A node's report omits the requests that keep failing.
    FailureNotReported,
    /// The problem of a failing request stays after the request works again.
    FailureNeverEnds,
    /// A node with a slow disk gives up, although the other disks are just as slow.
    SlowMajorityGivesUp,
    /// A leader ends a segment whose records have waited for a second, although its streams are moving.
    FullLinkTakenForFailure,
    /// A half-broken node keeps its lease.
    ExcludedNodeLeased,
    /// The voters go on following a half-broken Raft leader.
    ExcludedLeaderFollowed,
    /// A leader decides a batch at once, although its producer's previous batch is still being forwarded.
    ForwardedBatchOvertaken,
    /// A former leader forwards a batch again after an unknown outcome.
    UnknownOutcomeResent,
    /// The start after a crash does not replay the shared journal.
    JournalNotReplayed,
    /// Writeback gives all batches of a copy the position of the first, so replay overwrites that one.
    CopiesSharePosition,
    /// A synced write to a reused file is acknowledged although the journal lacks its range.
    RangeNotRecorded,
}

/// All bugs, with their command-line names.
pub const ALL: &[(&str, Bug)] = &[
    ("acked-by-one", Bug::AckedByOne),
    ("copied-before-all-replied", Bug::CopiedBeforeAllReplied),
    ("slow-majority-gives-up", Bug::SlowMajorityGivesUp),
    ("full-link-taken-for-failure", Bug::FullLinkTakenForFailure),
    ("excluded-node-leased", Bug::ExcludedNodeLeased),
    ("excluded-leader-followed", Bug::ExcludedLeaderFollowed),
    ("crash-forgotten", Bug::CrashForgotten),
    ("delayed-end-accepted", Bug::DelayedEndAccepted),
    ("empty-abort-keeps-epoch", Bug::EmptyAbortKeepsEpoch),
    ("fewer-witnesses", Bug::FewerWitnesses),
    ("fence-not-persisted", Bug::FenceNotPersisted),
    ("follower-rejects-offset", Bug::FollowerRejectsOffset),
    ("lease-from-reply", Bug::LeaseFromReply),
    ("decommission-unchecked", Bug::DecommissionUnchecked),
    ("leases-forgotten", Bug::LeasesForgotten),
    ("stale-epoch-accepted", Bug::StaleEpochAccepted),
    ("old-voter-returns", Bug::OldVoterReturns),
    ("transient-error-is-loss", Bug::TransientErrorIsLoss),
    ("producers-forgotten", Bug::ProducersForgotten),
    ("recovered-twice", Bug::RecoveredTwice),
    ("removed-by-stale-metadata", Bug::RemovedByStaleMetadata),
    ("rewrite-omits-pending", Bug::RewriteOmitsPending),
    ("seal-at-one-high-watermark", Bug::SealAtOneHighWatermark),
    ("high-watermark-by-lease-only", Bug::HighWatermarkByLeaseOnly),
    ("read-mixes-chains", Bug::ReadMixesChains),
    ("compacts-unsynced", Bug::CompactsUnsynced),
    ("compaction-starves-repair", Bug::CompactionStarvesRepair),
    ("swapped-newest-first", Bug::SwappedNewestFirst),
    ("producer-header-removed", Bug::ProducerHeaderRemoved),
    ("incomplete-pass-recorded", Bug::IncompletePassRecorded),
    ("unfetched-replica-listed", Bug::UnfetchedReplicaListed),
    ("batch-after-marker", Bug::BatchAfterMarker),
    ("lookup-crosses-gap", Bug::LookupCrossesGap),
    ("lookup-stops-at-segment", Bug::LookupStopsAtSegment),
    ("marker-in-any-segment", Bug::MarkerInAnySegment),
    ("recovery-advances-stable", Bug::RecoveryAdvancesStable),
    ("verification-outlives-segment", Bug::VerificationOutlivesSegment),
    ("bucket-error-skips", Bug::BucketErrorSkips),
    ("evicted-unverified", Bug::EvictedUnverified),
    ("loss-ignores-bucket", Bug::LossIgnoresBucket),
    ("foreign-token-ignored", Bug::ForeignTokenIgnored),
    ("foreign-pass-ignored", Bug::ForeignPassIgnored),
    ("seal-time-trusted", Bug::SealTimeTrusted),
    ("replay-skips-evicted", Bug::ReplaySkipsEvicted),
    ("sweep-ignores-attempts", Bug::SweepIgnoresAttempts),
    ("replied-before-commit", Bug::RepliedBeforeCommit),
    ("finished-before-dead-letter", Bug::FinishedBeforeDeadLetter),
    ("aborted-record-acquired", Bug::AbortedRecordAcquired),
    ("close-ignores-token", Bug::CloseIgnoresToken),
    ("return-ignores-token", Bug::ReturnIgnoresToken),
    ("unsent-records-stay-locked", Bug::UnsentRecordsStayLocked),
    ("checkpoint-omits-unfinished", Bug::CheckpointOmitsUnfinished),
    ("failure-not-reported", Bug::FailureNotReported),
    ("failure-never-ends", Bug::FailureNeverEnds),
    ("forwarded-batch-overtaken", Bug::ForwardedBatchOvertaken),
    ("unknown-outcome-resent", Bug::UnknownOutcomeResent),
    ("journal-not-replayed", Bug::JournalNotReplayed),
    ("copies-share-position", Bug::CopiesSharePosition),
    ("range-not-recorded", Bug::RangeNotRecorded),
];

#[cfg(feature = "sim")]
thread_local! {
    static ON: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Enables one bug for all simulated nodes on this thread.
#[cfg(feature = "sim")]
pub fn switch_on(bug: Bug) {
    ON.set(Some(bug));
}

/// Returns true if `bug` is enabled.
#[cfg(feature = "sim")]
pub fn is_on(bug: Bug) -> bool {
    ON.get() == Some(bug)
}

/// Returns false, because bugs can be enabled only in the simulation.
#[cfg(not(feature = "sim"))]
pub const fn is_on(_bug: Bug) -> bool {
    false
}
