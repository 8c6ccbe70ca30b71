----------------------------- MODULE ShareGroup -----------------------------
(********************************************************************************************************)
(* A share group (KIP-932) loses no record and counts every delivery, across coordinator changes,       *)
(* leader changes and delayed requests. This is the design; no trace of the code is checked.            *)
(*                                                                                                      *)
(*   member              node                           coordinator                                     *)
(*     |-- accept 1 ------>|-- Step t1: accept 1 ----------->|  finishes 1, locks 2 under token t1      *)
(*     |                   |        (no reply)               |                                          *)
(*     |                   |-- Step t2: accept 1, Return t1->|  unlocks 2, locks it under token t2      *)
(*     |<-- record 2 ------|<-- 2 ---------------------------|  once all of this is committed           *)
(*                                                                                                      *)
(* The coordinator has all delivery state of the one share partition. An offset below `next` that is in *)
(* no run is finished. A node has only share sessions, and may acquire only if it leads the partition.  *)
(********************************************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    Members,
    Last,           \* the partition has the offsets 1..Last, all committed
    Invisible,      \* offsets without a record for the group: markers, aborted records and gaps
    Verdicts,       \* what members may acknowledge: a subset of {"accept", "release", "reject"}
    MaxRecords,     \* records per fetch
    DeliveryLimit,  \* share.delivery.count.limit
    LockLimit,      \* share.partition.max.record.locks
    HasTopic,       \* whether the group has a dead-letter topic
    MaxTail,        \* bound on events that are not committed
    Faults,         \* the kinds of faults that can occur; see the uses of `Fault`
    MaxFaults       \* bound on all faults together

VARIABLES
    state,      \* the share partition in the coordinator's memory: [next, runs, damaged]
    tail,       \* the events that are not committed
    stored,     \* the result of replaying all committed events
    salvaged,   \* the result of replaying them on a replica where some are corrupt
    sessions,   \* per member: its share session; see NewSession
    held,       \* per member: the <<offset, token>> that it has received and not acknowledged
    delayed,    \* Steps for whose reply no node waits; they arrive at any time, or never
    logStart,   \* the partition's log start offset
    letters,    \* per offset: "none", "appended", "committed" or "discarded"
    history,    \* for the properties only: [sent, accepted, confirmed, rewound]
    faults      \* counts the faults

log == <<state, tail, stored, salvaged>>
vars == <<log, sessions, held, delayed, logStart, letters, history, faults>>

Offsets == 1..Last
Min(set) == CHOOSE x \in set : \A y \in set : x <= y
Max(set) == CHOOSE x \in set : \A y \in set : x >= y
Lowest(n, set) == {x \in set : Cardinality({y \in set : y <= x}) <= n}
OffsetsOf(pairs) == {pair[1] : pair \in pairs}
Fault(kind) == kind \in Faults /\ faults < MaxFaults /\ faults' = faults + 1

\* Each run is one offset long. A token includes the member, so it identifies a lock.
NoToken == [member |-> "none", session |-> 0, request |-> 0]
Unlocked(status, deliveries) == [status |-> status, deliveries |-> deliveries, token |-> NoToken]
Absent == Unlocked("absent", 0)
StartingAt(offset) == [next |-> offset, runs |-> [o \in Offsets |-> Absent], damaged |-> FALSE]
With(s, status) == {o \in Offsets : s.runs[o].status = status}
Unfinished(s) == {o \in Offsets : s.runs[o] # Absent}
Finished(s) == {o \in With(s, "absent") : o < s.next}
Start(s) == Min(Unfinished(s) \cup {s.next})
LockedBy(s, token) == {o \in Offsets : s.runs[o].token = token}

NoReply == [token |-> NoToken, offsets |-> {}, ok |-> FALSE, after |-> 0, committed |-> {}]
NewSession(id) ==
    [id |-> id,
     leads |-> TRUE,        \* whether its node believes that it leads the partition
     acks |-> {},           \* the <<offset, verdict>> of the member's current request
     returns |-> {},        \* the <<offset, token>> that the node will never send
     skips |-> {},          \* the invisible offsets that the node has found
     retry |-> FALSE,       \* whether the outcome of the previous attempt is unknown
     reply |-> NoReply]     \* waits until `after` more events are committed; `committed` is for the properties

Init ==
    /\ state = StartingAt(1) /\ tail = <<>> /\ stored = state /\ salvaged = state
    /\ sessions = [m \in Members |-> NewSession(1)] /\ held = [m \in Members |-> {}] /\ delayed = {}
    /\ logStart = 1 /\ letters = [o \in Offsets |-> "none"] /\ faults = 0
    /\ history = [sent |-> [o \in Offsets |-> 0], accepted |-> {}, confirmed |-> {}, rewound |-> FALSE]

----------------------------------------------------------------------------
\* The parts of a Step, as functions of the share partition `s`.

Update(s, offsets, New(_)) ==
    IF offsets = {} THEN s ELSE [s EXCEPT !.runs = [o \in Offsets |-> IF o \in offsets THEN New(@[o]) ELSE @[o]]]
Finish(s, offsets) == Update(s, offsets, LAMBDA run : Absent)
Reject(s, offsets) == Update(s, offsets, LAMBDA run : Unlocked("dead", run.deliveries))
Release(s, offsets) ==
    Update(s, offsets,
           LAMBDA run : Unlocked(IF run.deliveries < DeliveryLimit THEN "available" ELSE "dead", run.deliveries))

Return(s, returns) ==
    Update(s, {o \in With(s, "locked") : <<o, s.runs[o].token>> \in returns},
           LAMBDA run : Unlocked("available", run.deliveries - 1))

\* After a rewind, a range can start above `next`. Moving `next` past it would finish the records in between.
Skip(s, offsets) ==
    IF offsets = {} THEN s ELSE [Finish(s, offsets) EXCEPT !.next = Min((@..(Last + 1)) \ offsets)]
Drop(s, step) == Skip(s, 1..(step.logStart - 1))

Marked(acks, verdict) == {o \in Offsets : <<o, verdict>> \in acks}
OfMember(s, step) == {o \in Offsets : s.runs[o].token.member = step.token.member}
\* A retry cannot tell whether an earlier attempt has released or rejected an offset.
AreValid(s, step) ==
    LET checked == IF step.retry THEN Marked(step.acks, "accept") ELSE OffsetsOf(step.acks)
    IN  checked \subseteq OfMember(s, step) \cup Finished(s)
Acknowledge(s, step) ==
    LET Own(verdict) == Marked(step.acks, verdict) \cap OfMember(s, step)
    IN  IF AreValid(s, step) THEN Reject(Release(Finish(s, Own("accept")), Own("release")), Own("reject")) ELSE s

Close(s, step) ==
    IF step.closes THEN Release(s, {o \in OfMember(s, step) : s.runs[o].token.session = step.token.session}) ELSE s

Acquire(s, step) ==
    LET room == LockLimit - Cardinality(Unfinished(s))
        offsets == Lowest(step.wants, With(s, "available") \cup Lowest(room, s.next..Last))
        Lock(run) == [status |-> "locked", deliveries |-> run.deliveries + 1, token |-> step.token]
    IN  [Update(s, offsets, Lock) EXCEPT !.next = Max({@} \cup {o + 1 : o \in offsets})]

\* Applies F to the value of x. TLC would evaluate an ordinary argument again at each use.
Then(x, F(_)) == CHOOSE result \in {F(value) : value \in {x}} : TRUE
BeforeAcks(step) == Drop(Skip(Return(state, step.returns), step.skips), step)
After(step) ==
    Then(Then(BeforeAcks(step), LAMBDA s : Close(Acknowledge(s, step), step)), LAMBDA s : Acquire(s, step))

----------------------------------------------------------------------------
\* The coordinator's log.

\* A patch to a damaged state would be wrong on a replica that can read the skipped event.
Event(new) ==
    LET snapshot == state.damaged
        changed == {o \in Offsets : snapshot \/ new.runs[o] # state.runs[o]}
    IN  [snapshot |-> snapshot, start |-> Start(new), next |-> new.next, runs |-> [o \in changed |-> new.runs[o]]]

\* A state that has missed an event is old but consistent. Only a later patch makes it fall back to the start offset.
Damaged(start) == [StartingAt(start) EXCEPT !.damaged = TRUE]
Replay(s, event) ==
    IF s.damaged /\ ~event.snapshot THEN Damaged(event.start)
    ELSE [next |-> event.next, damaged |-> FALSE,
          runs |-> [o \in Offsets |-> IF o \in DOMAIN event.runs THEN event.runs[o]
                                      ELSE IF o < event.start THEN Absent ELSE s.runs[o]]]

Stores(result) ==
    /\ \E new \in {result} :
        IF new = state THEN UNCHANGED <<state, tail>>
        ELSE Len(tail) < MaxTail /\ state' = [new EXCEPT !.damaged = FALSE] /\ tail' = Append(tail, Event(new))
    /\ UNCHANGED <<stored, salvaged>>

\* Deciding here whether an event will be corrupt saves keeping the whole log.
Commits ==
    /\ tail # <<>> /\ tail' = Tail(tail) /\ stored' = Replay(stored, Head(tail))
    /\ \/ salvaged' = Replay(salvaged, Head(tail)) /\ UNCHANGED faults
       \/ Fault("corruption") /\ salvaged' = [salvaged EXCEPT !.damaged = TRUE]
    /\ sessions' = [m \in Members |->
                       IF sessions[m].reply.after = 0 THEN sessions[m]
                       ELSE [sessions[m] EXCEPT !.reply.after = @ - 1,
                                                !.reply.committed = LockedBy(stored', sessions[m].reply.token)]]
    /\ UNCHANGED <<state, held, delayed, logStart, letters, history>>

----------------------------------------------------------------------------
\* Members and their nodes.

\* A request number is above all that still occur anywhere. That is equivalent to a counter, but has fewer states.
Tokens(m) ==
    UNION {{s.runs[o].token : o \in DOMAIN s.runs} : s \in {state, stored, salvaged}}
    \cup UNION {{tail[i].runs[o].token : o \in DOMAIN tail[i].runs} : i \in DOMAIN tail}
    \cup {pair[2] : pair \in held[m] \cup sessions[m].returns} \cup {step.token : step \in delayed}
LastRequest(m) == Max({0} \cup {t.request : t \in {u \in Tokens(m) : u.member = m /\ u.session = sessions[m].id}})

Step(m) ==
    LET session == sessions[m]
    IN  [token |-> [member |-> m, session |-> session.id, request |-> LastRequest(m) + 1],
         acks |-> session.acks, returns |-> session.returns, skips |-> session.skips, retry |-> session.retry,
         wants |-> IF session.leads THEN MaxRecords ELSE 0, logStart |-> IF session.leads THEN logStart ELSE 1,
         closes |-> FALSE]
IsWaiting(m) == sessions[m].reply # NoReply

Decides(m) ==
    /\ ~IsWaiting(m) /\ ~sessions[m].retry
    /\ \E o \in OffsetsOf(held[m]), verdict \in Verdicts :
        /\ held' = [held EXCEPT ![m] = {pair \in @ : pair[1] # o}]
        /\ sessions' = [sessions EXCEPT ![m].acks = @ \cup {<<o, verdict>>}]
        /\ history' = IF verdict = "accept" THEN [history EXCEPT !.accepted = @ \cup {o}] ELSE history
    /\ UNCHANGED <<log, delayed, logStart, letters, faults>>

\* The coordinator handles the node's Step. Polls without any effect are left out.
Waits == Len(tail')
Steps(m) ==
    /\ ~IsWaiting(m)
    /\ \E step \in {Step(m)} :
        /\ Stores(After(step))
        /\ state' # state \/ step.acks # {} \/ step.retry
        /\ sessions' = [sessions EXCEPT ![m].reply =
                           [token |-> step.token, offsets |-> LockedBy(state', step.token),
                            ok |-> AreValid(BeforeAcks(step), step), after |-> Waits, committed |-> {}]]
    /\ UNCHANGED <<held, delayed, logStart, letters, history, faults>>

\* The node reads the acquired offsets and responds. A Skip extends up to the next visible record.
RespondsWithout(m, unread) ==
    LET reply == sessions[m].reply
        read == reply.offsets \ unread
        sent == read \ Invisible
    IN  /\ held' = [held EXCEPT ![m] = @ \cup (sent \X {reply.token})]
        /\ sessions' = [sessions EXCEPT
                           ![m].acks = {}, ![m].retry = FALSE, ![m].reply = NoReply,
                           ![m].returns = unread \X {reply.token},
                           ![m].skips = {o \in Invisible : \E r \in read : r <= o /\ r..o \subseteq Invisible}]
        /\ history' = [history EXCEPT !.sent = [o \in Offsets |-> IF o \in sent THEN @[o] + 1 ELSE @[o]],
                                      !.confirmed = IF reply.ok THEN @ \cup Marked(sessions[m].acks, "accept") ELSE @]
Responds(m) ==
    /\ IsWaiting(m) /\ sessions[m].reply.after = 0
    /\ \/ RespondsWithout(m, {}) /\ UNCHANGED faults
       \/ Fault("read") /\ \E unread \in (SUBSET sessions[m].reply.offsets) \ {{}} : RespondsWithout(m, unread)
    /\ UNCHANGED <<log, delayed, logStart, letters>>

\* The node gives up on a reply, or on a Step that has not arrived yet.
Retrying(m, token) == [sessions[m] EXCEPT !.retry = TRUE, !.reply = NoReply, !.returns = @ \cup (Offsets \X {token})]
TimesOut(m) ==
    /\ Fault("timeout")
    /\ sessions' = [sessions EXCEPT ![m] = Retrying(m, IF IsWaiting(m) THEN @.reply.token ELSE Step(m).token)]
    /\ delayed' = IF IsWaiting(m) THEN delayed ELSE delayed \cup {Step(m)}
    /\ UNCHANGED <<log, held, logStart, letters, history>>

\* The Step may acquire nothing here, because other partitions have enough records by now.
ArrivesLate ==
    /\ \E step \in delayed : \E wants \in {0, step.wants} :
        Stores(After([step EXCEPT !.wants = wants])) /\ delayed' = delayed \ {step}
    /\ UNCHANGED <<sessions, held, logStart, letters, history, faults>>

\* The member opens a share session at the leader, where it may still acknowledge what it holds. A Close that never
\* arrives is a node that has stopped.
Reconnects(m) ==
    /\ IF sessions[m].leads THEN Fault("connection") ELSE UNCHANGED faults
    /\ sessions' = [sessions EXCEPT ![m] = NewSession(@.id + 1)]
    /\ \E kept \in {held[m], {}} : held' = [held EXCEPT ![m] = kept]
    /\ delayed' = delayed \cup {[token |-> [member |-> m, session |-> sessions[m].id, request |-> 0], closes |-> TRUE,
                                 acks |-> {}, returns |-> {}, skips |-> {}, retry |-> FALSE,
                                 wants |-> 0, logStart |-> 1]}
    /\ UNCHANGED <<log, logStart, letters, history>>

----------------------------------------------------------------------------
\* Expiry, dead letters and failovers.

\* Expiry is part of a Step, which may do nothing else. It counts as a fault only if the lock is still in use.
\* ShareLock shows that a lock whose record was not sent expires only if its node crashes or loses the coordinator.
IsInUse(o, token) ==
    LET session == sessions[token.member]
    IN  \/ <<o, token>> \in held[token.member] \cup session.returns
        \/ o \in OffsetsOf(session.acks) \cup session.skips
        \/ token = session.reply.token
Expires ==
    /\ \E o \in With(state, "locked") :
        /\ IF IsInUse(o, state.runs[o].token) THEN Fault("expiry") ELSE UNCHANGED faults
        /\ Stores(Release(state, {o}))
    /\ UNCHANGED <<sessions, held, delayed, logStart, letters, history>>

IsReadable(o) == o \notin Invisible /\ o >= logStart
WritesLetter ==
    /\ \E o \in Offsets :
        \/ /\ letters[o] = "none" /\ o \in With(state, "dead") /\ IsReadable(o)
           /\ letters' = [letters EXCEPT ![o] = IF HasTopic THEN "appended" ELSE "discarded"]
        \/ letters[o] = "appended" /\ letters' = [letters EXCEPT ![o] = "committed"]
    /\ UNCHANGED <<log, sessions, held, delayed, logStart, history, faults>>

\* An invisible offset becomes dead if its Skips are lost.
IsDisposedOf(o) == letters[o] \in {"committed", "discarded"} \/ ~IsReadable(o)
FinishesDead ==
    /\ \E o \in With(state, "dead") : IsDisposedOf(o) /\ Stores(Finish(state, {o}))
    /\ UNCHANGED <<sessions, held, delayed, logStart, letters, history, faults>>

\* The events that are not committed are lost. A reply that was sent before can still arrive.
CoordinatorChanges ==
    /\ Fault("coordinator") /\ tail' = <<>> /\ state' \in {stored, salvaged}
    /\ sessions' = [m \in Members |->
                       IF sessions[m].reply.after = 0 THEN sessions[m] ELSE Retrying(m, sessions[m].reply.token)]
    /\ history' = [history EXCEPT !.rewound = @ \/ state'.damaged]
    /\ UNCHANGED <<stored, salvaged, held, delayed, logStart, letters>>

\* The nodes of some sessions learn that they are deposed. Letters that are not committed are lost.
LeaderChanges ==
    /\ Fault("leader")
    /\ \E moved \in (SUBSET Members) \ {{}} :
        sessions' = [m \in Members |-> [sessions[m] EXCEPT !.leads = @ /\ m \notin moved]]
    /\ letters' = [o \in Offsets |-> IF letters[o] = "appended" THEN "none" ELSE letters[o]]
    /\ UNCHANGED <<log, held, delayed, logStart, history>>

Trims ==
    /\ Fault("retention") /\ logStart' \in (logStart + 1)..(Last + 1)
    /\ UNCHANGED <<log, sessions, held, delayed, letters, history>>

\* An operator rewinds the group. Safety does not depend on the group being empty.
Resets ==
    /\ Fault("reset") /\ Stores(StartingAt(1)) /\ history' = [history EXCEPT !.rewound = TRUE]
    /\ UNCHANGED <<sessions, held, delayed, logStart, letters>>

Works ==
    \/ Commits \/ Expires \/ WritesLetter \/ FinishesDead
    \/ \E m \in Members : Decides(m) \/ Steps(m) \/ Responds(m) \/ Reconnects(m)
Next == Works \/ ArrivesLate \/ CoordinatorChanges \/ LeaderChanges \/ Trims \/ Resets \/ \E m \in Members : TimesOut(m)
Spec == Init /\ [][Next]_vars
\* No fault has to occur, and no delayed Step has to arrive.
FairSpec == Spec /\ WF_vars(Works /\ UNCHANGED faults)

----------------------------------------------------------------------------
\* Q1. A member accepts only what it has received.
NoneLost ==
    \A o \in Finished(state) \cup Finished(stored) :
        o \in history.accepted \cup Invisible \/ o < logStart \/ letters[o] \in {"committed", "discarded"}

\* Q2. A run has room for one lock, so what remains to check is that a member keeps it. Without a fault,
\* it loses a lock only to its own delayed acknowledgement of an earlier delivery.
SentUnderLock == \A m \in Members : LET r == sessions[m].reply IN r.after = 0 => r.offsets \subseteq r.committed
LosesLock(m, o) ==
    LET token == state.runs[o].token
    IN  /\ <<o, token>> \in held[m] /\ token.session = sessions[m].id /\ o >= logStart
        /\ state'.runs[o].token # token /\ UNCHANGED faults
IsAcknowledgedLate(m, o) == \E step \in delayed \ delayed' : step.token.member = m /\ o \in OffsetsOf(step.acks)
LockLasts == [][\A m \in Members, o \in Offsets : LosesLock(m, o) => IsAcknowledgedLate(m, o)]_vars

\* Q3
AcceptIsFinal == history.rewound \/ history.confirmed \subseteq Finished(state)

\* Q4. A finished record no longer has a count.
Counted ==
    \A o \in Offsets :
        /\ state.runs[o].deliveries <= DeliveryLimit
        /\ \/ history.rewound
           \/ history.sent[o] <= IF o \in Finished(state) THEN DeliveryLimit ELSE state.runs[o].deliveries

\* Q5
Bounded == Cardinality(Unfinished(state)) <= LockLimit /\ \A o \in Unfinished(state) : o < state.next

\* Q6
AllFinish == <>[](Finished(state) = Offsets /\ tail = <<>>)

\* Deliberately false; the files in reach/ describe the cases.
ReachAcceptAtOldLeader ==
    [][~\E m \in Members : ~sessions[m].leads /\ Steps(m) /\ Finished(state') # Finished(state)]_vars
ReachRetriedRelease ==
    ~\E m \in Members : \E o \in Marked(sessions[m].acks, "release") :
        sessions[m].retry /\ sessions[m].reply.ok /\ \E other \in Members \ {m} : o \in OffsetsOf(held[other])
ReachLateRelease == [][~\E m \in Members, o \in Offsets : LosesLock(m, o)]_vars
ReachUnseenLetter == ~\E o \in Finished(stored) : letters[o] = "committed" /\ history.sent[o] = 0
ReachAcceptUndone == history.confirmed \cap With(state, "locked") = {}
=============================================================================
