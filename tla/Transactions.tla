---------------------------- MODULE Transactions ----------------------------
(********************************************************************************************************)
(* The transactions of one transactional id are atomic, although requests are delayed and the           *)
(* coordinator and the partition leaders change. This is the design; no trace of the code is checked.   *)
(*                                                                                                      *)
(*   client          coordinator                   leader                                               *)
(*     |-- Add -------->| Ongoing(n)                  |                                                 *)
(*     |-- Produce -----+---------------------------->|                                                 *)
(*     |                |<-- verify ------------------|  valid for the segment that is open now         *)
(*     |                |--- n ---------------------->|  appends if n > ended                           *)
(*     |-- EndTxn ----->| Decided(n)                  |                                                 *)
(*     |                |--- marker(n, segment) ----->|  appends if n > ended, then ended = n           *)
(*                                                                                                      *)
(* A participant is a partition, or a consumer group whose log holds pending offsets. The client counts *)
(* its transactions in t, which no node sees; the coordinator counts them in n. The two can differ,     *)
(* because a delayed Add starts a transaction of its own. No committed entry is lost here: StableReads  *)
(* covers losses.                                                                                       *)
(*                                                                                                      *)
(* In version 2 (KIP-890) the client sends no Add: the verification adds the participant. EndTxn raises *)
(* the epoch, which keeps delayed requests out of the next transaction without the connection rule.     *)
(********************************************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    Partitions, Groups,
    Version,            \* the client's transaction version, 1 or 2
    Careless,           \* whether the client may abort with a write in flight, without InitProducerId
    MaxTransactions,    \* bound on the client's transactions
    MaxReconnects,      \* bound on connections that the client abandons with a request in flight
    MaxTimeouts,        \* bound on aborts that bump the epoch: a timeout, or InitProducerId of a new instance
    MaxChanges,         \* bound on coordinator changes
    MaxRollovers,       \* bound on new segments of participants, by rollover or failover
    MaxRewrites         \* bound on rewrites of a group's log

VARIABLES
    client,     \* [t, epoch, step, outcome, connection, pending]; connections are numbered as they are accepted
    requests,   \* Add and EndTxn requests in flight; `checked` is set once the handler has begun
    responses,  \* responses that wait until the first `after` entries of the coordinator's log are committed
    log,        \* the coordinator's log; each entry is the whole state
    committed,  \* number of committed entries
    memory,     \* what a coordinator change drops: the connection rule's state and the confirmed markers
    named,      \* the segment that the coordinator has read for its next marker; 0: none
    markers,    \* marker requests; they stay, so each can arrive late and more than once
    writes,     \* Produce and TxnOffsetCommit requests in flight
    part,       \* per participant: [log, committed, first, segment, ended]
    told,       \* history: what the responses to EndTxn said
    used        \* counts the faults

vars == <<client, requests, responses, log, committed, memory, named, markers, writes, part, told, used>>
coordinator == <<log, committed, memory, named>>

Participants == Partitions \cup Groups
Outcomes == {"commit", "abort"}
Max(S) == CHOOSE x \in S : \A y \in S : y <= x
Min(S) == CHOOSE x \in S : \A y \in S : x <= y
Uses(fault, bound) == used[fault] < bound /\ used' = [used EXCEPT ![fault] = @ + 1]

\* `by` is history: the t of the EndTxn that decided, or 0. `ended` is the epoch and outcome of an EndTxn of version 2.
Empty == [n |-> 0, epoch |-> 0, phase |-> "Empty", participants |-> {}, outcome |-> "none", by |-> 0, ended |-> <<>>]
StateAt(i) == IF i = 0 THEN Empty ELSE log[i]
State == StateAt(Len(log))
IsCommitted == committed = Len(log)
Unnamed == [p \in Participants |-> 0]

Init ==
    /\ client = [t |-> 1, epoch |-> 0, step |-> "add", outcome |-> "none", connection |-> 1, pending |-> FALSE]
    /\ requests = {} /\ responses = {} /\ log = <<>> /\ committed = 0
    /\ memory = [connection |-> 0, newest |-> 0, confirmed |-> {}]
    /\ named = Unnamed /\ markers = {} /\ writes = {}
    /\ part = [p \in Participants |-> [log |-> <<>>, committed |-> 0, first |-> 1, segment |-> 1, ended |-> 0]]
    /\ told = {}
    /\ used = [reconnects |-> 0, timeouts |-> 0, changes |-> 0, rollovers |-> 0, rewrites |-> 0]

----------------------------------------------------------------------------
(* A participant's log. A marker's n and t, and a batch's n and t, are history. *)

Entry(kind, n, t, epoch) == [kind |-> kind, n |-> n, t |-> t, epoch |-> epoch]
Visible(p) == part[p].first..Len(part[p].log)
Batches(p) == {i \in Visible(p) : part[p].log[i].kind = "batch"}
MarkersAfter(p, i) == {j \in Visible(p) : j > i /\ part[p].log[j].kind \in Outcomes}
Open(p) == {i \in Batches(p) : MarkersAfter(p, i) = {}}
MarkerOf(p, i) == part[p].log[Min(MarkersAfter(p, i))]
\* The transactions whose records or offsets have taken effect. A rewrite stores the latter as `offset` entries.
Effective(p) ==
    {part[p].log[i].t : i \in {j \in Batches(p) \ Open(p) : MarkerOf(p, j).kind = "commit"}}
        \cup {part[p].log[i].t : i \in {j \in Visible(p) : part[p].log[j].kind = "offset"}}
IsStored(p, t) == \E i \in 1..part[p].committed : part[p].log[i].kind = "batch" /\ part[p].log[i].t = t

----------------------------------------------------------------------------
(* The client. It has one request to the coordinator in flight, and repeats it on a new connection. *)

NewWrites == {[to |-> p, t |-> client.t, epoch |-> client.epoch, segment |-> 0, n |-> 0] : p \in Participants}
SkipsAdd ==
    /\ Version = 2 /\ client.step = "add"
    /\ client' = [client EXCEPT !.step = "write"] /\ writes' = writes \cup NewWrites
    /\ UNCHANGED <<requests, responses, coordinator, markers, part, told, used>>

Sends ==
    /\ client.step \in (IF Version = 1 THEN {"add", "end"} ELSE {"end"}) /\ ~client.pending
    /\ requests' = requests \cup {[kind |-> client.step, t |-> client.t, epoch |-> client.epoch, checked |-> FALSE,
                                   outcome |-> client.outcome, connection |-> client.connection]}
    /\ client' = [client EXCEPT !.pending = TRUE]
    /\ UNCHANGED <<responses, coordinator, markers, writes, part, told, used>>

Reconnected == [client EXCEPT !.connection = @ + 1, !.pending = FALSE]
Reconnects ==
    /\ client.pending /\ Uses("reconnects", MaxReconnects)
    /\ client' = Reconnected
    /\ UNCHANGED <<requests, responses, coordinator, markers, writes, part, told>>

\* The client commits when every write is acknowledged. A careful one aborts under the same epoch only when no write
\* is in flight, because a delayed write would join its next transaction.
MayAbort == Careless \/ writes = {}
Ends(outcome) ==
    /\ client.step = "write"
    /\ IF outcome = "commit" THEN \A p \in Participants : IsStored(p, client.t) ELSE MayAbort
    /\ client' = [client EXCEPT !.step = "end", !.outcome = outcome]
    /\ UNCHANGED <<requests, responses, coordinator, markers, writes, part, told, used>>

Begins(epoch) ==
    [client EXCEPT !.t = @ + 1, !.epoch = epoch, !.outcome = "none", !.pending = FALSE,
                   !.step = IF client.t < MaxTransactions THEN "add" ELSE "done"]

MayRespond(r) == r.after <= committed
Responds(r) ==
    /\ MayRespond(r)
    /\ responses' = responses \ {r}
    /\ IF r.connection # client.connection THEN UNCHANGED <<client, writes>>
       ELSE /\ client' = IF ~r.ok THEN Begins(StateAt(committed).epoch)
                         ELSE IF client.step = "add" THEN [client EXCEPT !.step = "write", !.pending = FALSE]
                         ELSE Begins(IF Version = 1 THEN client.epoch ELSE StateAt(r.after).epoch)
            /\ writes' = IF r.ok /\ client.step = "add" THEN writes \cup NewWrites ELSE writes
    \* A response counts on any connection, because Flink repeats a commit that has been answered. An error does not
    \* deny a commit that an earlier attempt has achieved, but it denies any later one.
    /\ told' = IF r.outcome = "none" THEN told
               ELSE IF r.ok THEN told \cup {<<r.t, r.outcome>>}
               ELSE IF \E i \in 1..committed : log[i].by = r.t THEN told
               ELSE told \cup {<<r.t, "abort">>}
    /\ UNCHANGED <<requests, coordinator, markers, part, used>>

----------------------------------------------------------------------------
(* The coordinator. Leases let only one node act as the coordinator at a time (Lease.tla). *)

Response(r, ok) == [connection |-> r.connection, t |-> r.t, outcome |-> r.outcome, ok |-> ok, after |-> Len(log')]
Finishes(r, ok) == requests' = requests \ {r} /\ responses' = responses \cup {Response(r, ok)}
MarkersDone == State.phase = "Decided" => memory.confirmed = State.participants

HandlesAdd(r) ==
    /\ r.kind = "add" /\ MarkersDone
    /\ IF r.epoch # State.epoch THEN UNCHANGED <<log, memory, named>> /\ Finishes(r, FALSE)
       ELSE /\ log' = IF State.phase = "Ongoing" THEN log
                      ELSE Append(log, [Empty EXCEPT !.n = State.n + 1, !.epoch = State.epoch, !.phase = "Ongoing",
                                                     !.participants = Participants])
            /\ memory' = [connection |-> r.connection, newest |-> client.connection, confirmed |-> {}]
            /\ named' = Unnamed
            /\ Finishes(r, TRUE)
    /\ UNCHANGED <<client, committed, markers, writes, part, told, used>>

\* The connection rule: the connection of the latest Add, or one that was accepted after it.
IsCurrent(r) == r.connection = memory.connection \/ r.connection > memory.newest
Closes(r) ==
    /\ Version = 1 /\ r.kind = "end" /\ State.phase = "Ongoing" /\ ~IsCurrent(r)
    /\ requests' = requests \ {r}
    /\ client' = IF r.connection = client.connection THEN Reconnected ELSE client
    /\ UNCHANGED <<responses, coordinator, markers, writes, part, told, used>>

\* The handler can wait for any time after this first check, for instance for a write buffer.
BeginsEnd(r) ==
    /\ Version = 1 /\ r.kind = "end" /\ ~r.checked /\ (State.phase = "Ongoing" => IsCurrent(r))
    /\ requests' = (requests \ {r}) \cup {[r EXCEPT !.checked = TRUE]}
    /\ UNCHANGED <<client, responses, coordinator, markers, writes, part, told, used>>

MayDecide(r) == IsCurrent(r)
\* A client that aborts after a timeout gets its epoch back, unless it has taken the new one with InitProducerId.
FollowsTimeout(r) ==
    /\ r.outcome = "abort" /\ State.phase = "Decided"
    /\ r.epoch + 1 = State.epoch /\ r.epoch = client.epoch
HandlesEnd(r) ==
    /\ r.kind = "end" /\ r.checked
    /\ IF r.epoch = State.epoch /\ State.phase = "Ongoing"
       THEN /\ MayDecide(r)
            /\ log' = Append(log, [State EXCEPT !.phase = "Decided", !.outcome = r.outcome, !.by = r.t])
            /\ Finishes(r, TRUE)
       ELSE IF FollowsTimeout(r)
       THEN /\ MayDecide(r) /\ MarkersDone
            /\ log' = Append(log, [State EXCEPT !.epoch = r.epoch])
            /\ Finishes(r, TRUE)
       ELSE UNCHANGED log /\ Finishes(r, r.epoch = State.epoch /\ r.outcome = State.outcome)
    /\ UNCHANGED <<client, committed, memory, named, markers, writes, part, told, used>>

\* Version 2. An abort raises the epoch even without a transaction, because the first write may still be in flight.
EpochAfterDecision == State.epoch + 1
EpochAfterEmptyAbort == State.epoch + 1
IsRepeat(r) == State.ended = <<r.epoch, r.outcome>>
HandlesEnd2(r) ==
    /\ Version = 2
    /\ LET ended == [State EXCEPT !.ended = <<r.epoch, r.outcome>>] IN
       IF r.epoch = State.epoch /\ State.phase = "Ongoing"
       THEN /\ log' = Append(log, [ended EXCEPT !.phase = "Decided", !.outcome = r.outcome, !.by = r.t,
                                                !.epoch = EpochAfterDecision])
            /\ Finishes(r, TRUE)
       ELSE IF r.epoch = State.epoch /\ r.outcome = "abort"
       THEN MarkersDone /\ log' = Append(log, [ended EXCEPT !.epoch = EpochAfterEmptyAbort]) /\ Finishes(r, TRUE)
       ELSE IF FollowsTimeout(r) /\ State.ended = <<>>
       THEN MarkersDone /\ log' = Append(log, ended) /\ Finishes(r, TRUE)
       ELSE UNCHANGED log /\ Finishes(r, IsRepeat(r))
    /\ UNCHANGED <<client, committed, memory, named, markers, writes, part, told, used>>

TimesOut ==
    /\ State.phase = "Ongoing" /\ Uses("timeouts", MaxTimeouts)
    /\ log' = Append(log, [State EXCEPT !.phase = "Decided", !.outcome = "abort", !.epoch = @ + 1])
    /\ UNCHANGED <<client, requests, responses, committed, memory, named, markers, writes, part, told>>

Commits ==
    /\ committed < Len(log) /\ committed' = committed + 1
    /\ UNCHANGED <<client, requests, responses, log, memory, named, markers, writes, part, told, used>>

\* The next coordinator can be the same node, so old connections can still deliver their requests.
Loaded == [connection |-> 0, newest |-> client.connection, confirmed |-> {}]
Changes ==
    /\ Uses("changes", MaxChanges)
    /\ \E end \in committed..Len(log) : log' = SubSeq(log, 1, end) /\ committed' = end
    /\ memory' = Loaded /\ named' = Unnamed /\ responses' = {}
    /\ client' = IF \E r \in responses : r.connection = client.connection THEN [client EXCEPT !.pending = FALSE]
                 ELSE client
    /\ UNCHANGED <<requests, markers, writes, part, told>>

NeedsMarker(p) == State.phase = "Decided" /\ p \in State.participants \ memory.confirmed
Marker(p, segment) == [to |-> p, n |-> State.n, outcome |-> State.outcome, by |-> State.by, segment |-> segment]
ReadsSegment(p) ==
    /\ NeedsMarker(p) /\ Marker(p, part[p].segment) \notin markers
    /\ named' = [named EXCEPT ![p] = part[p].segment]
    /\ UNCHANGED <<client, requests, responses, log, committed, memory, markers, writes, part, told, used>>

MaySendMarker(p) == NeedsMarker(p) /\ IsCommitted
SendsMarker(p) ==
    /\ named[p] # 0 /\ MaySendMarker(p)
    /\ markers' = markers \cup {Marker(p, named[p])}
    /\ named' = [named EXCEPT ![p] = 0]
    /\ UNCHANGED <<client, requests, responses, log, committed, memory, writes, part, told, used>>

\* The leader's response can be delayed, so it is enough that the marker was committed at some earlier time.
Confirmable(p) == 1..part[p].committed
Confirms(p) ==
    /\ NeedsMarker(p)
    /\ \E i \in Confirmable(p) : part[p].log[i].kind \in Outcomes /\ part[p].log[i].n = State.n
    /\ memory' = [memory EXCEPT !.confirmed = @ \cup {p}]
    /\ named' = [named EXCEPT ![p] = 0]
    /\ UNCHANGED <<client, requests, responses, log, committed, markers, writes, part, told, used>>

IsAdded(w) == State.phase = "Ongoing" /\ w.to \in State.participants
MayAdd(w) == w.epoch = State.epoch /\ MarkersDone
AddsForWrite(w) ==
    /\ Version = 2 /\ w.segment # 0 /\ w.n = 0 /\ ~IsAdded(w) /\ MayAdd(w)
    /\ log' = Append(log, IF State.phase = "Ongoing" THEN [State EXCEPT !.participants = @ \cup {w.to}]
                          ELSE [Empty EXCEPT !.n = State.n + 1, !.epoch = State.epoch, !.phase = "Ongoing",
                                             !.participants = {w.to}])
    /\ memory' = [memory EXCEPT !.confirmed = {}] /\ named' = Unnamed
    /\ UNCHANGED <<client, requests, responses, committed, markers, writes, part, told, used>>

MayVerify == IsCommitted
Verifies(w) ==
    /\ w.segment # 0 /\ w.n = 0 /\ MayVerify
    /\ writes' = (writes \ {w}) \cup
                 IF IsAdded(w) /\ State.epoch = w.epoch THEN {[w EXCEPT !.n = State.n]} ELSE {}
    /\ UNCHANGED <<client, requests, responses, coordinator, markers, part, told, used>>

----------------------------------------------------------------------------
(* The leader of a participant. *)

Appends(p, entry, ended) == part' = [part EXCEPT ![p].log = Append(@, entry), ![p].ended = ended]

\* A batch may skip the verification if its producer has an open transaction with the same epoch. The code verifies
\* such a transaction once more in each segment, to learn its transactional id.
Receives(w) ==
    /\ w.segment = 0
    /\ LET open == {i \in Open(w.to) : part[w.to].log[i].epoch = w.epoch}
       IN  \/ /\ open # {}
              /\ Appends(w.to, [part[w.to].log[Max(open)] EXCEPT !.t = w.t], part[w.to].ended)
              /\ writes' = writes \ {w}
           \/ /\ open = {} \/ part[w.to].segment > 1
              /\ writes' = (writes \ {w}) \cup {[w EXCEPT !.segment = part[w.to].segment]}
              /\ UNCHANGED part
    /\ UNCHANGED <<client, requests, responses, coordinator, markers, told, used>>

StillHolds(w) == w.segment = part[w.to].segment /\ w.n > part[w.to].ended
AppendsVerified(w) ==
    /\ w.n # 0
    /\ IF StillHolds(w) THEN Appends(w.to, Entry("batch", w.n, w.t, w.epoch), w.n - 1) ELSE UNCHANGED part
    /\ writes' = writes \ {w}
    /\ UNCHANGED <<client, requests, responses, coordinator, markers, told, used>>

IsDue(m) == m.segment = part[m.to].segment /\ m.n > part[m.to].ended
AppendsMarker(m) ==
    /\ IsDue(m)
    /\ Appends(m.to, Entry(m.outcome, m.n, m.by, 0), m.n)
    /\ UNCHANGED <<client, requests, responses, coordinator, markers, writes, told, used>>

Replicates(p) ==
    /\ part[p].committed < Len(part[p].log)
    /\ part' = [part EXCEPT ![p].committed = @ + 1]
    /\ UNCHANGED <<client, requests, responses, coordinator, markers, writes, told, used>>

RollsOver(p) ==
    /\ Uses("rollovers", MaxRollovers)
    /\ \E end \in part[p].committed..Len(part[p].log) :
        part' = [part EXCEPT ![p].log = SubSeq(@, 1, end), ![p].committed = end, ![p].segment = @ + 1, ![p].ended = 0]
    /\ UNCHANGED <<client, requests, responses, coordinator, markers, writes, told>>

RECURSIVE Sorted(_)
Sorted(S) == IF S = {} THEN <<>> ELSE <<Min(S)>> \o Sorted(S \ {Min(S)})

\* Appends the group's committed offsets and then its pending ones, and trims the rest. Coordinator.tla has the steps.
Pending(g) == Sorted(Open(g))
Rewrites(g) ==
    /\ Visible(g) # {} /\ Uses("rewrites", MaxRewrites)
    /\ LET offsets == Sorted(Effective(g))
           new == part[g].log \o [i \in 1..Len(offsets) |-> Entry("offset", 0, offsets[i], 0)]
                              \o [i \in 1..Len(Pending(g)) |-> part[g].log[Pending(g)[i]]]
       IN  part' = [part EXCEPT ![g].log = new, ![g].committed = Len(new), ![g].first = Len(part[g].log) + 1]
    /\ UNCHANGED <<client, requests, responses, coordinator, markers, writes, told>>

Next ==
    \/ SkipsAdd \/ Sends \/ Reconnects \/ TimesOut \/ Commits \/ Changes
    \/ \E outcome \in Outcomes : Ends(outcome)
    \/ \E r \in responses : Responds(r)
    \/ \E r \in requests : HandlesAdd(r) \/ Closes(r) \/ BeginsEnd(r) \/ HandlesEnd(r) \/ HandlesEnd2(r)
    \/ \E w \in writes : Receives(w) \/ AddsForWrite(w) \/ Verifies(w) \/ AppendsVerified(w)
    \/ \E m \in markers : AppendsMarker(m)
    \/ \E p \in Participants : ReadsSegment(p) \/ SendsMarker(p) \/ Confirms(p) \/ Replicates(p) \/ RollsOver(p)
    \/ \E g \in Groups : Rewrites(g)
Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
Decisions == {log[i] : i \in {j \in 1..committed : log[j].phase = "Decided"}}
IsCommit(t) == \E d \in Decisions : d.by = t /\ d.outcome = "commit"
Ended(p) == Batches(p) \ Open(p)

\* All participants get the same outcome: the one in the coordinator's committed log.
SameOutcome ==
    \A p \in Participants : \A i \in Visible(p) : LET e == part[p].log[i] IN
        e.kind \in Outcomes => \A d \in Decisions : d.n = e.n => d.outcome = e.kind

\* A definite response to EndTxn stays true.
ResponsesHold == \A said \in told : IsCommit(said[1]) <=> said[2] = "commit"

\* An EndTxn ends only its own transaction.
EndsOwn == \A p \in Participants : \A i \in Ended(p) : MarkerOf(p, i).t \in {0, part[p].log[i].t}

\* A write joins only its own transaction: no two of the client's transactions share one of the coordinator's.
JoinsOwn ==
    \A p, q \in Participants : \A i \in Batches(p), j \in Batches(q) :
        part[p].log[i].n = part[q].log[j].n => part[p].log[i].t = part[q].log[j].t

\* A commit can be repeated until the client begins its next transaction. Flink does so after it has restarted.
CommitRepeats == \A r \in responses : r.outcome = "commit" /\ r.t = client.t /\ IsCommit(r.t) => r.ok

\* A marker ends only its own transaction.
MarksOwn == \A p \in Participants : \A i \in Ended(p) : MarkerOf(p, i).n = part[p].log[i].n

\* Every open transaction ends: the coordinator has yet to send its marker, and times it out if necessary.
NoOrphan == \A p \in Participants : \A i \in Open(p) : part[p].log[i].n = State.n /\ p \notin memory.confirmed

\* Records and offsets take effect only by their transaction's commit, and all have once its markers are confirmed.
Atomic ==
    \A p \in Participants :
        /\ \A t \in Effective(p) : IsCommit(t)
        /\ \A d \in Decisions :
            d.outcome = "commit" /\ (d.n < State.n \/ p \in memory.confirmed) => d.by \in Effective(p)

\* Deliberately false: a verified batch arrives after the marker of its transaction.
ReachLateBatch == ~\E w \in writes : w.n # 0 /\ w.segment = part[w.to].segment /\ w.n <= part[w.to].ended
\* Deliberately false: a delayed commit arrives while the next transaction has records.
ReachLateEnd ==
    ~\E r \in requests : \E p \in Participants : \E i \in Open(p) : r.outcome = "commit" /\ r.t < part[p].log[i].t
\* Deliberately false: a write is still in flight while the next transaction has records.
ReachLateWrite == ~\E w \in writes : \E i \in Open(w.to) : w.segment = 0 /\ w.t < part[w.to].log[i].t
\* Deliberately false: a marker is written twice.
ReachMarkerTwice ==
    ~\E p \in Participants : \E i \in Visible(p) : \E j \in MarkersAfter(p, i) :
        part[p].log[i].kind \in Outcomes /\ part[p].log[i].n = part[p].log[j].n
=============================================================================
