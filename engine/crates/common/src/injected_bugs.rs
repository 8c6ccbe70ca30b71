//! Bugs that can be switched on, to prove that the simulation would find them: each breaks one rule, at one
//! place in the code. Without the feature `sim` none can be on, and nothing of them is compiled.

#[cfg(feature = "sim")]
use std::cell::Cell;

/// A rule that is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A leader acknowledges what it alone has stored.
    AckedByOne,
    /// A recovery looks for nodes to copy to before all that have a copy have been heard.
    CopiedUnheard,
    /// After a crash of the machine a copy that may have lost its tail passes for whole.
    CrashForgotten,
    /// A recovery is content with one certain copy less than it needs.
    FewerWitnesses,
    /// A replica promises an epoch in memory only, and forgets it when its process ends.
    FenceNotPersisted,
    /// A lease is counted from the moment when the reply came, not from when the request left.
    LeaseFromReply,
    /// A leaving node is named no more, though nobody has asked whether the others hold what it held.
    LetGoUnasked,
    /// A new Raft leader gives segments away without waiting for the leases that its predecessor granted.
    LeasesForgotten,
    /// A replica goes on taking records of an epoch that it has promised to refuse.
    OldEpochTaken,
    /// A node that came back with an empty disk votes under its old id, and has forgotten for whom it voted.
    OldVoterReturns,
    /// A copy that cannot be read for a moment counts as lost.
    PassingErrorIsLoss,
    /// A new leader does not read in the log which numbered batches there are.
    ProducersForgotten,
    /// A segment is recovered once more, in the same epoch, whenever its topic changes meanwhile.
    RecoveredTwice,
    /// After a restart copies are removed that the metadata do not name yet.
    RemovedByOldMetadata,
    /// A recovery takes what one replica knows to be committed for the end of the segment.
    SealAtOneCommittedTail,
    /// A node shows the tail of a segment because its lease runs, though the metadata name another leader; and the lease
    /// runs again before the node has heard of that.
    TailByLeaseAlone,
    /// A node is named as holder of a copy that it has not fetched yet.
    UnfetchedCopyNamed,
}

/// All of them, with the names by which they are chosen.
pub const ALL: [(&str, Bug); 17] = [
    ("acked-by-one", Bug::AckedByOne),
    ("copied-unheard", Bug::CopiedUnheard),
    ("crash-forgotten", Bug::CrashForgotten),
    ("fewer-witnesses", Bug::FewerWitnesses),
    ("fence-not-persisted", Bug::FenceNotPersisted),
    ("lease-from-reply", Bug::LeaseFromReply),
    ("let-go-unasked", Bug::LetGoUnasked),
    ("leases-forgotten", Bug::LeasesForgotten),
    ("old-epoch-taken", Bug::OldEpochTaken),
    ("old-voter-returns", Bug::OldVoterReturns),
    ("passing-error-is-loss", Bug::PassingErrorIsLoss),
    ("producers-forgotten", Bug::ProducersForgotten),
    ("recovered-twice", Bug::RecoveredTwice),
    ("removed-by-old-metadata", Bug::RemovedByOldMetadata),
    ("seal-at-one-committed-tail", Bug::SealAtOneCommittedTail),
    ("tail-by-lease-alone", Bug::TailByLeaseAlone),
    ("unfetched-copy-named", Bug::UnfetchedCopyNamed),
];

#[cfg(feature = "sim")]
thread_local! {
    static ON: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Switches one on, for everything that is simulated on this thread.
#[cfg(feature = "sim")]
pub fn switch_on(bug: Bug) {
    ON.set(Some(bug));
}

/// Is it on?
#[cfg(feature = "sim")]
pub(crate) fn is_on(bug: Bug) -> bool {
    ON.get() == Some(bug)
}

/// None is on outside of the simulation.
#[cfg(not(feature = "sim"))]
pub const fn is_on(_bug: Bug) -> bool {
    false
}
