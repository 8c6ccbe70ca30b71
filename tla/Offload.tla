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
(* size limits, open transactions, and the pass that evicts a segment whose replicas are lost.          *)
(* OffloadOwner.tla adds a copy of the cluster.                                                         *)
(********************************************************************************************************)
EXTENDS Integers

CONSTANTS
    Segments,       \* number of segments
    MaxAttempts,    \* bound on passes
    Events,         \* some of "release", "damage", "loss", "trim", "disable" and "policy"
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
    \* The bucket.
    objects,        \* [version, segment, isRewritten]
    manifests,      \* [version, start, end, gaps, rewritten, named]
    damaged,        \* the objects that cannot be read
    torn,           \* the versions of the manifests that cannot be read
    \* The nodes.
    gone,           \* the segments of which no replica is left
    passes,         \* the attempts in progress
    observed,       \* what the sweeper has seen: [endedBelow, manifest]
    \* Only for the properties and the bounds.
    start,          \* the first segment that no committed command has deleted
    mapped,         \* compaction has removed values that the segments up to this one supersede
    used            \* [attempts, events, sweeps]

chain == <<sealed, local, kept, gaps, rewritten, compact, start, mapped>>
bucket == <<objects, manifests, damaged, torn>>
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
    /\ steps = 0 /\ claim = "none" /\ current = None
    /\ objects = {} /\ manifests = {} /\ damaged = {} /\ torn = {}
    /\ gone = {} /\ passes = {} /\ observed = [endedBelow |-> 0, manifest |-> None]
    /\ start = 1 /\ mapped = 0 /\ used = [attempts |-> 0, events |-> 0, sweeps |-> 0]

----------------------------------------------------------------------------
\* A pass: `log/tiering/offload/pass.rs`.

\* What a pass takes from the current manifest. Reading that can fail although it is intact.
Listings == {current.named} \cup (IF Evicted = {} THEN {{}} ELSE {})
IsCopyOfFile(o) == o.isRewritten = (o.segment \in rewritten)
RequiredEnd == IF current.rewritten = rewritten THEN current.end ELSE sealed

Claims(listed, end, evictTo) ==
    /\ claim = "none" /\ used.attempts < MaxAttempts
    /\ claim' = "valid" /\ steps' = steps + 1 /\ used' = [used EXCEPT !.attempts = @ + 1]
    /\ LET from == First
           named == {o \in listed : o.segment \in (from..sealed) \ gaps /\ (o.segment < local \/ IsCopyOfFile(o))}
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
    /\ UNCHANGED <<manifests, damaged, torn>>

ReadsBack(p, s) ==
    /\ IsNext(p, s)
    /\ \E o \in p.draft.named : o.segment = s /\ IsIntact(o)
    /\ Becomes(p, [p EXCEPT !.unread = @ \ {s}])
    /\ UNCHANGED bucket

WritesManifest(p) ==
    /\ p.phase = "uploading" /\ p.missing = {} /\ p.unread = {}
    /\ manifests' = manifests \cup {p.draft}
    /\ Becomes(p, [p EXCEPT !.phase = "written"])
    /\ UNCHANGED <<objects, damaged, torn>>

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
    /\ UNCHANGED <<sealed, gaps, rewritten, compact, start, mapped, bucket, gone, observed, used>>

----------------------------------------------------------------------------
\* The sweeper: `log/tiering/offload/sweep.rs`. It may act on an observation of any age.

Observes ==
    /\ used.sweeps < MaxSweeps /\ used' = [used EXCEPT !.sweeps = @ + 1]
    /\ observed' = [endedBelow |-> steps, manifest |-> current]
    /\ UNCHANGED <<chain, steps, claim, current, bucket, gone, passes>>

HasEnded(version) == version < observed.endedBelow

Deletes ==
    /\ observed.manifest = None \/ IsReadable(observed.manifest)
    /\ \/ \E m \in manifests \ {observed.manifest} :
            HasEnded(m.version) /\ manifests' = manifests \ {m} /\ UNCHANGED objects
       \/ \E o \in objects \ observed.manifest.named :
            HasEnded(o.version) /\ objects' = objects \ {o} /\ UNCHANGED manifests
    /\ UNCHANGED <<chain, steps, claim, current, damaged, torn, gone, passes, observed, used>>

----------------------------------------------------------------------------
\* Everything else that happens to the partition.

Happens(event) == event \in Events /\ used.events < MaxEvents /\ used' = [used EXCEPT !.events = @ + 1]
Voided == IF claim = "valid" THEN "void" ELSE claim

Seals ==
    /\ sealed < Segments /\ sealed' = sealed + 1
    /\ UNCHANGED <<local, kept, gaps, rewritten, compact, start, mapped, steps, claim, current, bucket, gone, passes, observed, used>>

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
    /\ UNCHANGED <<sealed, gaps, rewritten, compact, mapped, steps, claim, current, bucket, gone, passes, observed>>

\* `remote.log.delete.on.disable`. The next pass stands for enabling tiering again.
Disables ==
    /\ Happens("disable") /\ current # None
    /\ current' = None /\ claim' = Voided
    /\ kept' = local /\ start' = local
    /\ UNCHANGED <<sealed, local, gaps, rewritten, compact, mapped, steps, bucket, gone, passes, observed>>

ChangesPolicy ==
    /\ Happens("policy") /\ compact' = ~compact /\ claim' = Voided
    /\ UNCHANGED <<sealed, local, kept, gaps, rewritten, start, mapped, steps, current, bucket, gone, passes, observed>>

\* One swap of Compaction.tla, with its claim.
Swaps(s) ==
    /\ compact /\ claim = "none" /\ Evicted = {}
    /\ s \in Local \ rewritten /\ \A t \in Local \ rewritten : s <= t
    /\ rewritten' = rewritten \cup {s} /\ mapped' = sealed
    /\ UNCHANGED <<sealed, local, kept, gaps, compact, start, steps, claim, current, bucket, gone, passes, observed, used>>

LosesReplicas(s) ==
    /\ Happens("loss") /\ s \in Local \ gone /\ gone' = gone \cup {s}
    /\ UNCHANGED <<chain, steps, claim, current, bucket, passes, observed>>

\* A node first tries to evict the segment with a pass. It may decide otherwise just before a manifest is installed.
RecordsLoss(s) ==
    /\ s \in Local \cap gone /\ claim' = Voided
    /\ gaps' = gaps \cup {s} /\ UNCHANGED local
    /\ UNCHANGED <<sealed, kept, rewritten, compact, start, mapped, steps, current, bucket, gone, passes, observed, used>>

\* Once an object has been read back for an eviction, its durability is the store's.
IsTrusted(o) ==
    \/ o \in current.named /\ o.segment < local
    \/ \E p \in passes : o \in p.draft.named /\ o.segment <= p.evictTo /\ o.segment \notin p.unread

Damages ==
    /\ Happens("damage")
    /\ \/ \E o \in objects \ damaged : ~IsTrusted(o) /\ damaged' = damaged \cup {o} /\ UNCHANGED torn
       \/ \E p \in passes : p.phase = "written" /\ torn' = torn \cup {p.draft.version} /\ UNCHANGED damaged
    /\ UNCHANGED <<chain, steps, claim, current, objects, manifests, gone, passes, observed>>

Next ==
    \/ \E listed \in Listings, end \in Max(1, RequiredEnd)..sealed : \E evictTo \in {0} \cup (local..end) :
        Claims(listed, end, evictTo)
    \/ \E p \in passes : Works(p) \/ Installs(p)
    \/ Observes \/ Deletes \/ Seals \/ Releases \/ Disables \/ ChangesPolicy \/ Damages
    \/ \E s \in 1..Segments : Swaps(s) \/ LosesReplicas(s) \/ RecordsLoss(s)
    \/ \E upto \in (First + 1)..(sealed + 1) : Trims(upto)

Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
\* B1: every record from the log start on is in the chain, in a gap, or in an intact object of the current manifest.
NothingLost ==
    \A s \in (start..(local - 1)) \ gaps :
        IsReadable(current) /\ \E o \in current.named : o.segment = s /\ IsIntact(o)

\* The log start offset that readers see neither skips a record nor brings a deleted one back.
StartIsExact == First = start

\* B2: the sweeper deletes nothing that the current manifest names.
NamedExist == current # None => current \in manifests /\ current.named \subseteq objects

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
ReachRescued == Evicted \cap gone = {}
ReachLateManifest == ~\E m \in manifests : m.version > current.version /\ ~(m.named \subseteq objects)
=============================================================================
