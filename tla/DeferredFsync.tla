--------------------------- MODULE DeferredFsync ---------------------------
(***************************************************************************)
(* A coordinator's log in which some events are answered before their      *)
(* fsync: `crates/partitions/src/deferred_fsync.rs`.                       *)
(*                                                                         *)
(* The log is synced, so recovery trusts a replica after a power failure.  *)
(* A replica may report a deferred event as stored once it has written it. *)
(* It reports any other only after an fsync of everything up to there.     *)
(*                                                                         *)
(* The events are the commits of one consumer. A share group's locks and   *)
(* acknowledgements are deferred events too. A power failure removes only  *)
(* a suffix of the log, so the group returns to a state that it had before *)
(* and that ShareGroup.tla covers. Replication.tla covers the fencing,     *)
(* which is one step here.                                                 *)
(***************************************************************************)
EXTENDS Naturals, Sequences, FiniteSets

CONSTANTS Replicas, MaxEvents, MaxOffset, MaxCuts, MaxSeals

VARIABLES
    log,        \* The leader's events, across all segments.
    written,    \* The length of each replica.
    fsynced,    \* The part of it that survives a power failure.
    answered,   \* The number of events that have been answered.
    sealed,     \* The number of events in sealed segments.
    logStart,   \* The log start offset of the topic that is consumed.
    used

vars == <<log, written, fsynced, answered, sealed, logStart, used>>

Quorums == {q \in SUBSET Replicas : 2 * Cardinality(q) > Cardinality(Replicas)}
Max(set) == CHOOSE x \in set : \A y \in set : y <= x
Min(set) == CHOOSE x \in set : \A y \in set : x <= y
QuorumHas(lengths, count) == \E q \in Quorums : \A r \in q : lengths[r] >= count

\* Where a consumer resumes after `count` events. Without a valid offset, `auto.offset.reset=latest` skips everything.
Position(count) == IF count > 0 /\ log[count].offset >= logStart THEN log[count].offset ELSE MaxOffset + 1

Init ==
    /\ log = <<>> /\ answered = 0 /\ sealed = 0 /\ logStart = 0
    /\ written = [r \in Replicas |-> 0] /\ fsynced = written
    /\ used = [events |-> 0, cuts |-> 0, seals |-> 0]

MayDefer(offset) == log # <<>> /\ log[Len(log)].offset >= logStart /\ offset >= log[Len(log)].offset

Commits(offset) ==
    /\ used.events < MaxEvents /\ used' = [used EXCEPT !.events = @ + 1]
    /\ log' = Append(log, [offset |-> offset, isDeferred |-> MayDefer(offset)])
    /\ UNCHANGED <<written, fsynced, answered, sealed, logStart>>

Stores(r) ==
    /\ written[r] < Len(log) /\ written' = [written EXCEPT ![r] = @ + 1]
    /\ LET defers == log[written'[r]].isDeferred /\ written[r] >= sealed
       IN fsynced' = IF defers THEN fsynced ELSE [fsynced EXCEPT ![r] = written'[r]]
    /\ UNCHANGED <<log, answered, sealed, logStart, used>>

Fsyncs(r) ==
    /\ fsynced' = [fsynced EXCEPT ![r] = written[r]]
    /\ UNCHANGED <<log, written, answered, sealed, logStart, used>>

Answers ==
    /\ QuorumHas(written, answered + 1) /\ answered' = answered + 1
    /\ UNCHANGED <<log, written, fsynced, sealed, logStart, used>>

\* Retention or DeleteRecords. A commit that races with it may come too late with or without a power failure, so the
\* model has none in flight.
Deletes ==
    /\ logStart < MaxOffset /\ answered = Len(log)
    /\ QuorumHas(fsynced, answered)
    /\ logStart' = logStart + 1
    /\ UNCHANGED <<log, written, fsynced, answered, sealed, used>>

LosesPower(r) ==
    /\ used.cuts < MaxCuts /\ used' = [used EXCEPT !.cuts = @ + 1]
    /\ \E length \in fsynced[r]..written[r] :
        written' = [written EXCEPT ![r] = length] /\ fsynced' = [fsynced EXCEPT ![r] = length]
    /\ UNCHANGED <<log, answered, sealed, logStart>>

Seals(count) == used.seals < MaxSeals /\ used' = [used EXCEPT !.seals = @ + 1] /\ sealed' = count

RollsOver ==
    /\ QuorumHas(fsynced, Len(log)) /\ Seals(Len(log))
    /\ UNCHANGED <<log, written, fsynced, answered, logStart>>

EndBy(witnesses) == Max({written[r] : r \in witnesses})

\* The witnesses fsync when they are fenced, and get the rest of the segment.
Recovers(witnesses) ==
    LET end == EndBy(witnesses)
        After(lengths) == [r \in Replicas |-> IF r \in witnesses THEN end ELSE Min({lengths[r], end})]
    IN /\ Seals(end) /\ log' = SubSeq(log, 1, end) /\ answered' = end
       /\ written' = After(written) /\ fsynced' = After(fsynced)
       /\ UNCHANGED logStart

Next ==
    \/ \E offset \in logStart..MaxOffset : Commits(offset)
    \/ \E r \in Replicas : Stores(r) \/ Fsyncs(r) \/ LosesPower(r)
    \/ \E q \in Quorums : Recovers(q)
    \/ Answers \/ Deletes \/ RollsOver

Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
\* Crashes and failovers lose nothing. A power failure loses only deferred events.
OnlyDeferredAreLost ==
    \A q \in Quorums : \A lost \in (EndBy(q) + 1)..answered : used.cuts > 0 /\ log[lost].isDeferred

\* The loss is always a suffix of the whole log, and never leaves a gap.
SealedAreDurable == QuorumHas(fsynced, sealed)

\* A lost commit can repeat records, but never skips one.
NothingIsSkipped == \A q \in Quorums : EndBy(q) < answered => Position(EndBy(q)) <= Position(answered)

ReachLoss == \A q \in Quorums : EndBy(q) >= answered
=============================================================================
