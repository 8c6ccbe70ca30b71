------------------------------- MODULE Offload ------------------------------
(********************************************************************************************************)
(* Tiered storage loses no record, and its bucket describes only states that the partition once had.    *)
(*                                                                                                      *)
(* A pass claims the partition, uploads segments, reads back those that it will evict, and writes a     *)
(* manifest. It reads that back too, and proposes one command that installs it and evicts. A pass can   *)
(* stop after any step, or go on after its claim was released, which also covers a late write.          *)
(*                                                                                                      *)
(*   segment    1        2        3        4                                                            *)
(*   manifest   [v1, 1]  [v1, 2]  [v3, 3]             an object is named by its attempt and segment     *)
(*   chain                        local    local      1 and 2 are evicted                               *)
(*                                                                                                      *)
(* Every segment holds one record. Which segments a pass uploads and evicts is arbitrary, which covers  *)
(* size limits, open transactions, and the pass that only replaces a manifest or an object.             *)
(* A damaged object stands for a missing one too, and a torn manifest for a lost one.                   *)
(* OffloadOwner.tla adds a copy of the cluster.                                                         *)
(********************************************************************************************************)
EXTENDS Integers

CONSTANTS
    Segments,       \* number of segments
    MaxAttempts,    \* bound on passes
    Events,         \* some of "release", "damage", "decay", "loss", "trim", "disable" and "policy"
    MaxEvents,      \* bound on those
    Compacted,      \* the topic starts with the policy `compact`
    MaxSweeps       \* bound on observations by the sweeper

VARIABLES
    \* The metadata.
    sealed,         \* the segments up to this one are sealed
    local,          \* the first segment of the chain
    kept,           \* `PartitionInfo::log_start_offset`
    gaps,           \* the segments that are recorded as lost
    rewritten,      \* the segments whose files compaction has replaced
    compact,        \* the cleanup policy
    steps,          \* `CompactionState::steps`
    claim,          \* "none", "valid" or "void"
    current,        \* the installed manifest, or None
    beforeLoss,     \* `PartitionInfo::before_loss`, or None
    \* The bucket.
    objects,        \* [version, segment, isRewritten]
    manifests,      \* [version, start, end, gaps, rewritten, named]
    damaged,        \* the objects that cannot be read
    torn,           \* the versions of the manifests that cannot be read
    \* The nodes.
    gone,           \* the segments of which no replica is left
    passes,         \* the attempts in progress
    observed,       \* what the sweeper has seen: [endedBelow, manifest, beforeLoss]
    \* Only for the properties and the bounds.
    start,          \* the first segment that no committed command has deleted
    mapped,         \* compaction has removed values that the segments up to this one supersede
    decayed,        \* the segments whose object was damaged after it had been read back
    used            \* [attempts, events, sweeps]

chain == <<sealed, local, kept, gaps, rewritten, compact, start, mapped, beforeLoss>>
bucket == <<objects, manifests, damaged, torn, decayed>>
vars == <<chain, steps, claim, current, bucket, gone, passes, observed, used>>

Max(a, b) == IF a > b THEN a ELSE b
Min(a, b) == IF a < b THEN a ELSE b
None == [version |-> 0, start |-> 0, end |-> 0, gaps |-> {}, rewritten |-> {}, named |-> {}]
SegmentsOf(some) == {o.segment : o \in some}
IsIntact(o) == o \in objects \ damaged
IsReadable(m) == m \in manifests /\ m.version \notin torn

\* `PartitionInfo::first_offset`.
First == Max(kept, IF current = None THEN local ELSE Min(current.start, local))
Evicted == (First..(local - 1)) \ gaps
Local == (local..sealed) \ gaps

Init ==
    /\ sealed = 1 /\ local = 1 /\ kept = 1 /\ gaps = {} /\ rewritten = {} /\ compact = Compacted
    /\ steps = 0 /\ claim = "none" /\ current = None /\ beforeLoss = None
    /\ objects = {} /\ manifests = {} /\ damaged = {} /\ torn = {} /\ decayed = {}
    /\ gone = {} /\ passes = {} /\ observed = [endedBelow |-> 0, manifest |-> None, beforeLoss |-> None, start |-> 0]
    /\ start = 1 /\ mapped = 0 /\ used = [attempts |-> 0, events |-> 0, sweeps |-> 0]

----------------------------------------------------------------------------
\* A pass: `log/tiering/offload/pass.rs`.

\* `Listing::rebuild`: of the objects whose labels can be read, the best one of each segment.
Rebuilt(labelled) ==
    LET found == {o \in labelled : o.segment \in current.start..current.end}
        IsBetter(a, b) == IF IsIntact(a) # IsIntact(b) THEN IsIntact(a) ELSE a.version > b.version
    IN  {o \in found : ~\E other \in found : other.segment = o.segment /\ IsBetter(other, o)}

\* A node may have the list in its cache although the manifest is lost.
Listings ==
    {current.named} \cup (IF current = None \/ IsReadable(current) THEN {} ELSE {Rebuilt(objects), Rebuilt(objects \ damaged)})
IsCopyOfFile(o) == o.isRewritten = (o.segment \in rewritten)
RequiredEnd == IF current.rewritten = rewritten THEN current.end ELSE sealed

Claims(listed, end, evictTo) ==
    /\ claim = "none" /\ used.attempts < MaxAttempts /\ Evicted \subseteq SegmentsOf(listed)
    /\ claim' = "valid" /\ steps' = steps + 1 /\ used' = [used EXCEPT !.attempts = @ + 1]
    /\ LET from == First
           \* With a rebuilt list, the segments on disk are uploaded again.
           IsKept(o) == IsCopyOfFile(o) /\ listed = current.named
           named == {o \in listed : o.segment \in (from..sealed) \ gaps /\ (o.segment < local \/ IsKept(o))}
           draft == [version |-> steps', start |-> from, end |-> end, gaps |-> gaps, rewritten |-> rewritten, named |-> named]
       IN  passes' = passes \cup {[draft |-> draft, phase |-> "uploading", evictTo |-> evictTo,
                                  missing |-> {s \in Local : s <= end} \ SegmentsOf(named),
                                  unread |-> {s \in Local : s <= evictTo}]}
    /\ UNCHANGED <<chain, current, bucket, gone, observed>>

Becomes(p, next) == passes' = (passes \ {p}) \cup {next}
IsNext(p, s) == p.phase = "uploading" /\ s \in p.missing \cup p.unread /\ \A t \in p.missing \cup p.unread : s <= t

\* Also replaces an earlier attempt's object that the pass has failed to read back.
Uploads(p, s) ==
    /\ IsNext(p, s) /\ s \notin gone
    /\ \A o \in p.draft.named : o.segment = s => o.version < p.draft.version /\ ~IsIntact(o)
    /\ LET new == [version |-> p.draft.version, segment |-> s, isRewritten |-> s \in p.draft.rewritten]
       IN  /\ objects' = objects \cup {new}
           /\ Becomes(p, [p EXCEPT !.missing = @ \ {s}, !.draft.named = {o \in @ : o.segment # s} \cup {new}])
    /\ UNCHANGED <<manifests, damaged, torn, decayed>>

ReadsBack(p, s) ==
    /\ IsNext(p, s)
    /\ \E o \in p.draft.named : o.segment = s /\ IsIntact(o)
    /\ Becomes(p, [p EXCEPT !.unread = @ \ {s}])
    /\ UNCHANGED bucket

WritesManifest(p) ==
    /\ p.phase = "uploading" /\ p.missing = {} /\ p.unread = {}
    /\ manifests' = manifests \cup {p.draft}
    /\ Becomes(p, [p EXCEPT !.phase = "written"])
    /\ UNCHANGED <<objects, damaged, torn, decayed>>

Proposes(p) ==
    /\ p.phase = "written" /\ IsReadable(p.draft)
    /\ Becomes(p, [p EXCEPT !.phase = "proposed"])
    /\ UNCHANGED bucket

Works(p) ==
    /\ WritesManifest(p) \/ Proposes(p) \/ \E s \in 1..Segments : Uploads(p, s) \/ ReadsBack(p, s)
    /\ UNCHANGED <<chain, steps, claim, current, gone, observed, used>>

\* `CompactionStep::Offload`.
Installs(p) ==
    /\ p.phase = "proposed" /\ claim = "valid" /\ p.draft.version = steps
    /\ current' = p.draft /\ kept' = First
    /\ local' = IF compact THEN local ELSE Max(local, p.evictTo + 1)
    /\ claim' = "none" /\ steps' = steps + 1 /\ passes' = passes \ {p}
    /\ UNCHANGED <<sealed, gaps, rewritten, compact, start, mapped, beforeLoss, bucket, gone, observed, used>>

----------------------------------------------------------------------------
\* The sweeper: `log/tiering/offload/sweep.rs`. It may act on an observation of any age.

Observes ==
    /\ used.sweeps < MaxSweeps /\ used' = [used EXCEPT !.sweeps = @ + 1]
    /\ observed' = [endedBelow |-> steps, manifest |-> current, beforeLoss |-> beforeLoss, start |-> First]
    /\ UNCHANGED <<chain, steps, claim, current, bucket, gone, passes>>

HasEnded(version) == version < observed.endedBelow

\* A rebuilt list could name it.
IsSpare(o) == \E listed \in observed.manifest.named : listed.segment = o.segment /\ listed.version < o.version

Deletes ==
    /\ observed.manifest = None \/ IsReadable(observed.manifest)
    /\ \/ \E m \in manifests \ {observed.manifest, observed.beforeLoss} :
            HasEnded(m.version) /\ manifests' = manifests \ {m} /\ UNCHANGED objects
       \/ \E o \in objects \ (observed.manifest.named \cup observed.beforeLoss.named) :
            HasEnded(o.version) /\ ~IsSpare(o) /\ objects' = objects \ {o} /\ UNCHANGED manifests
       \* A bucket may be too full for the next manifest at any time. Expired objects are then deleted first.
       \/ \E o \in (objects \cap observed.manifest.named) \ observed.beforeLoss.named :
            o.segment < observed.start /\ objects' = objects \ {o} /\ UNCHANGED manifests
    /\ UNCHANGED <<chain, steps, claim, current, damaged, torn, decayed, gone, passes, observed, used>>

----------------------------------------------------------------------------
\* Everything else that happens to the partition.

Happens(event) == event \in Events /\ used.events < MaxEvents /\ used' = [used EXCEPT !.events = @ + 1]
Voided == IF claim = "valid" THEN "void" ELSE claim

Seals ==
    /\ sealed < Segments /\ sealed' = sealed + 1
    /\ UNCHANGED <<local, kept, gaps, rewritten, compact, start, mapped, beforeLoss, steps, claim, current, bucket, gone, passes, observed, used>>

\* The pass does not learn of it.
Releases ==
    /\ (claim = "valid" /\ Happens("release")) \/ (claim = "void" /\ UNCHANGED used)
    /\ claim' = "none" /\ steps' = steps + 1
    /\ UNCHANGED <<chain, current, bucket, gone, passes, observed>>

\* Retention and `DeleteRecords`. Neither waits for the claim.
Trims(upto) ==
    /\ Happens("trim")
    /\ start' = upto /\ local' = Max(local, upto)
    /\ kept' = IF current = None THEN kept ELSE upto
    /\ UNCHANGED <<sealed, gaps, rewritten, compact, mapped, beforeLoss, steps, claim, current, bucket, gone, passes, observed>>

\* `remote.log.delete.on.disable`. The next pass stands for enabling tiering again.
Disables ==
    /\ Happens("disable") /\ current # None
    /\ current' = None /\ claim' = Voided /\ beforeLoss' = None
    /\ kept' = local /\ start' = local
    /\ UNCHANGED <<sealed, local, gaps, rewritten, compact, mapped, steps, bucket, gone, passes, observed>>

ChangesPolicy ==
    /\ Happens("policy") /\ compact' = ~compact /\ claim' = Voided
    /\ UNCHANGED <<sealed, local, kept, gaps, rewritten, start, mapped, beforeLoss, steps, current, bucket, gone, passes, observed>>

\* One swap of Compaction.tla, with its claim.
Swaps(s) ==
    /\ compact /\ claim = "none" /\ Evicted = {}
    /\ s \in Local \ rewritten /\ \A t \in Local \ rewritten : s <= t
    /\ rewritten' = rewritten \cup {s} /\ mapped' = sealed
    /\ UNCHANGED <<sealed, local, kept, gaps, compact, start, beforeLoss, steps, claim, current, bucket, gone, passes, observed, used>>

LosesReplicas(s) ==
    /\ Happens("loss") /\ s \in Local \ gone /\ gone' = gone \cup {s}
    /\ UNCHANGED <<chain, steps, claim, current, bucket, passes, observed>>

HasCopy(listed, s) == \E o \in listed : o.segment = s /\ IsIntact(o) /\ IsCopyOfFile(o)

\* Repair, with the object as its source.
Refetches(s) ==
    /\ s \in Local \cap gone /\ \E listed \in Listings : HasCopy(listed, s)
    /\ gone' = gone \ {s}
    /\ UNCHANGED <<chain, steps, claim, current, bucket, passes, observed, used>>

\* `log/lifecycle/data_loss.rs`. An object of an earlier file is of no use to repair, but it has the records.
RecordsLoss(s) ==
    /\ s \in Local \cap gone /\ \E listed \in Listings : ~HasCopy(listed, s)
    /\ gaps' = gaps \cup {s} /\ UNCHANGED local /\ claim' = Voided
    /\ beforeLoss' = IF beforeLoss = None /\ current.rewritten # rewritten /\ s <= current.end THEN current ELSE beforeLoss
    /\ UNCHANGED <<sealed, kept, rewritten, compact, start, mapped, steps, current, bucket, gone, passes, observed, used>>

\* `topic repair --accept-loss`.
GivesUp(s) ==
    /\ s \in Evicted /\ ~HasCopy(objects, s)
    /\ gaps' = gaps \cup {s} /\ claim' = Voided
    /\ UNCHANGED <<sealed, local, kept, rewritten, compact, start, mapped, beforeLoss, steps, current, bucket, gone, passes,
                   observed, used>>

\* Once an object has been read back for an eviction, its durability is the store's.
IsTrusted(o) ==
    \/ o \in current.named /\ o.segment < local
    \/ \E p \in passes : o \in p.draft.named /\ o.segment <= p.evictTo /\ o.segment \notin p.unread

Damages ==
    /\ Happens("damage")
    /\ \/ \E o \in objects \ damaged : ~IsTrusted(o) /\ damaged' = damaged \cup {o} /\ UNCHANGED torn
       \/ \E p \in passes : p.phase = "written" /\ torn' = torn \cup {p.draft.version} /\ UNCHANGED damaged
    /\ UNCHANGED <<chain, steps, claim, current, objects, manifests, decayed, gone, passes, observed>>

\* The store loses what it has once returned intact.
Decays ==
    /\ Happens("decay") /\ current # None
    /\ \/ torn' = torn \cup {current.version} /\ UNCHANGED <<damaged, decayed>>
       \/ \E o \in current.named \ damaged :
            IsTrusted(o) /\ damaged' = damaged \cup {o} /\ decayed' = decayed \cup {o.segment} /\ UNCHANGED torn
    /\ UNCHANGED <<chain, steps, claim, current, objects, manifests, gone, passes, observed>>

Next ==
    \/ \E listed \in Listings, end \in Max(1, RequiredEnd)..sealed : \E evictTo \in {0} \cup (local..end) :
        Claims(listed, end, evictTo)
    \/ \E p \in passes : Works(p) \/ Installs(p)
    \/ Observes \/ Deletes \/ Seals \/ Releases \/ Disables \/ ChangesPolicy \/ Damages \/ Decays
    \/ \E s \in 1..Segments : Swaps(s) \/ LosesReplicas(s) \/ Refetches(s) \/ RecordsLoss(s) \/ GivesUp(s)
    \/ \E upto \in (First + 1)..(sealed + 1) : Trims(upto)

Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
\* B1: every record from the log start on is in the chain, in a gap, or in an intact object of the current manifest,
\* unless the store has destroyed that object. Losing the manifest destroys no record.
NothingLost ==
    \A s \in (start..(local - 1)) \ (gaps \cup decayed) :
        /\ "decay" \in Events \/ IsReadable(current)
        /\ \E o \in current.named : o.segment = s /\ IsIntact(o)

\* B4: a record enters a gap only if the current manifest names no intact copy of its file. An object of an earlier file
\* is kept then.
GapsAreNecessary ==
    [][\A s \in gaps' \ gaps : \A o \in current.named :
        o.segment = s /\ IsIntact(o) => ~IsCopyOfFile(o) /\ beforeLoss' # None]_vars

\* The log start offset that readers see neither skips a record nor brings a deleted one back.
StartIsExact == First = start

\* B2: the sweeper deletes no retained segment that the current manifest names, or one from before a loss. An older
\* upload that replaces a destroyed object may be due for deletion already.
NamedExist == \A m \in {current, beforeLoss} \ {None} :
    m \in manifests /\ SegmentsOf(m.named \ objects) \subseteq decayed \cup 1..(start - 1)

\* Compaction replaces files oldest first. Any other mix could hold a value without the tombstone that deletes it.
AreOfOneChain(files) == \A a, b \in files : a.segment < b.segment /\ b.isRewritten => a.isRewritten

\* B3: each manifest in the bucket, installed or not, states only committed deletions and losses, and lacks nothing else.
ManifestsAreTrue ==
    \A m \in manifests :
        /\ m.start <= start /\ m.gaps \subseteq gaps
        /\ SegmentsOf(m.named) = (m.start..m.end) \ m.gaps
        /\ AreOfOneChain(m.named)

\* A manifest with the chain's compacted files also has the segments with the values that superseded theirs.
KeepsNewerValues == rewritten # {} /\ current.rewritten = rewritten => current.end >= mapped

\* The same holds for what a consumer reads: the evicted objects, and then the chain.
ReadsOneChain ==
    AreOfOneChain({o \in current.named : o.segment \in Evicted}
                  \cup {[version |-> 0, segment |-> s, isRewritten |-> s \in rewritten] : s \in Local})

\* Deliberately false; see reach/.
ReachReplaced == ~\E old \in damaged, new \in current.named :
    old.segment = new.segment /\ new.segment \in Evicted /\ \E m \in manifests : old \in m.named
ReachMended == ~(Evicted # {} /\ IsReadable(current) /\ \E o \in current.named : o.version \in torn)
ReachGivenUp == ~(gaps \cap decayed # {} /\ current.gaps = gaps)
ReachLateManifest == ~\E m \in manifests : m.version > current.version /\ ~(m.named \subseteq objects)
=============================================================================
