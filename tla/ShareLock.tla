------------------------------ MODULE ShareLock ------------------------------
(********************************************************************************************************)
(* A delivery counts only if the record was sent, although a commit and a read can take any time. This  *)
(* adds a clock to the life of one lock in ShareGroup, where a lock may expire at any moment.           *)
(*                                                                                                      *)
(*   idle --Locks--> committing --Commits--> reading --Sends--> idle                                    *)
(*                                              |                                                       *)
(*                                           GivesUp --> returning --Returns--> idle                    *)
(*                                                                                                      *)
(* The lock starts with its commit. The node gives up on the read after ReadTicks, and returns the      *)
(* lock. The read goes on, and the session's next lock uses its result.                                 *)
(********************************************************************************************************)
EXTENDS Integers

CONSTANTS
    Sessions,
    DeliveryLimit,
    LockTicks,      \* share.record.lock.duration.ms
    ReadTicks,      \* the deadline of a read
    ReturnTicks,    \* a return that takes longer counts as a crash
    MaxCrashes,
    MaxCloses

ASSUME ReadTicks + ReturnTicks < LockTicks /\ MaxCrashes < DeliveryLimit

VARIABLES
    record,     \* at the coordinator: [holder, deliveries, age]
    phase,      \* per session; see the diagram
    waited,     \* per session: the ticks that it has spent reading or returning
    read,       \* per session: "none", "running" or "done"
    sent,       \* how often a member has been sent the record
    crashes,
    closes

vars == <<record, phase, waited, read, sent, crashes, closes>>

NoHolder == "none"
NotStarted == -1
Available(deliveries) == [holder |-> NoHolder, deliveries |-> deliveries, age |-> NotStarted]
Started(s) == IF record.holder = s /\ record.age = NotStarted THEN [record EXCEPT !.age = 0] ELSE record
Enters(s, next) == phase' = [phase EXCEPT ![s] = next] /\ waited' = [waited EXCEPT ![s] = 0]

Init ==
    /\ record = Available(0) /\ sent = 0 /\ crashes = 0 /\ closes = 0
    /\ phase = [s \in Sessions |-> "idle"] /\ waited = [s \in Sessions |-> 0] /\ read = [s \in Sessions |-> "none"]

AgeOfNewLock == NotStarted
Locks(s) ==
    /\ phase[s] = "idle" /\ read[s] # "running" /\ record.holder = NoHolder /\ record.deliveries < DeliveryLimit
    /\ record' = [holder |-> s, deliveries |-> record.deliveries + 1, age |-> AgeOfNewLock]
    /\ Enters(s, "committing") /\ UNCHANGED <<read, sent, crashes, closes>>

Commits(s) ==
    /\ phase[s] = "committing" /\ record' = Started(s) /\ Enters(s, "reading")
    /\ read' = [read EXCEPT ![s] = IF @ = "done" THEN @ ELSE "running"]
    /\ UNCHANGED <<sent, crashes, closes>>

ReadEnds(s) ==
    /\ read[s] = "running" /\ read' = [read EXCEPT ![s] = "done"]
    /\ UNCHANGED <<record, phase, waited, sent, crashes, closes>>

\* The member never answers, so each delivery ends with an expiry.
Sends(s) ==
    /\ phase[s] = "reading" /\ read[s] = "done" /\ sent' = sent + 1
    /\ Enters(s, "idle") /\ read' = [read EXCEPT ![s] = "none"] /\ UNCHANGED <<record, crashes, closes>>

IsOverdue(s) == phase[s] = "reading" /\ waited[s] = ReadTicks
GivesUp(s) ==
    /\ IsOverdue(s) /\ read[s] = "running" /\ Enters(s, "returning")
    /\ UNCHANGED <<record, read, sent, crashes, closes>>

Returns(s) ==
    /\ phase[s] = "returning" /\ Enters(s, "idle")
    /\ record' = IF record.holder = s THEN Available(record.deliveries - 1) ELSE record
    /\ UNCHANGED <<read, sent, crashes, closes>>

\* The connection ends during a request.
Closes(s) ==
    /\ phase[s] \in {"committing", "reading"} /\ closes < MaxCloses /\ closes' = closes + 1
    /\ record' = Started(s) /\ Enters(s, "returning")
    /\ read' = [read EXCEPT ![s] = "none"] /\ UNCHANGED <<sent, crashes>>

\* The coordinator cannot tell this from a response that was sent.
Crashes(s) ==
    /\ phase[s] # "idle" /\ crashes < MaxCrashes /\ crashes' = crashes + 1
    /\ record' = Started(s) /\ Enters(s, "idle") /\ read' = [read EXCEPT ![s] = "none"] /\ UNCHANGED <<sent, closes>>

Expires ==
    /\ record.age = LockTicks /\ record' = Available(record.deliveries)
    /\ UNCHANGED <<phase, waited, read, sent, crashes, closes>>

\* Time passes unless something is due. Nothing bounds a commit or a read.
IsDue(s) == IsOverdue(s) \/ (phase[s] = "returning" /\ waited[s] = ReturnTicks)
Ticks ==
    /\ record.age # LockTicks /\ ~\E s \in Sessions : IsDue(s)
    /\ record' = IF record.age = NotStarted THEN record ELSE [record EXCEPT !.age = @ + 1]
    /\ waited' = [s \in Sessions |->
                     IF phase[s] \in {"reading", "returning"} /\ waited[s] < LockTicks THEN waited[s] + 1 ELSE waited[s]]
    /\ UNCHANGED <<phase, read, sent, crashes, closes>>

Works(s) == Locks(s) \/ Commits(s) \/ Sends(s) \/ GivesUp(s) \/ Returns(s)
Next == Ticks \/ Expires \/ \E s \in Sessions : Works(s) \/ ReadEnds(s) \/ Closes(s) \/ Crashes(s)
Spec == Init /\ [][Next]_vars
FairSpec == Spec /\ WF_vars(Ticks \/ Expires) /\ \A s \in Sessions : WF_vars(Works(s)) /\ WF_vars(ReadEnds(s))

----------------------------------------------------------------------------
\* Q7. The lock that a node is still working on may yet be returned.
IsUnsent == record.holder # NoHolder /\ phase[record.holder] # "idle"
CountedOnlyIfSent == record.deliveries <= sent + crashes + (IF IsUnsent THEN 1 ELSE 0)

\* Q6, even if every read misses its deadline.
EventuallySent == <>(sent > 0)
=============================================================================
