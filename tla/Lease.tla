------------------------------- MODULE Lease -------------------------------
(********************************************************************************************************)
(* Leases: when a broker may conclude, from its own clock and its own view of the metadata, that it     *)
(* still owns a segment.                                                                                *)
(*                                                                                                      *)
(* Time. Tick advances real time by one unit. In that unit each node's clock advances by Slow or by     *)
(* Fast, which models drift. The true rate is (Slow+Fast)/2, so Slow = 1 and Fast = 2 give a drift rho  *)
(* of 1/3, L units are 1.5*L on a true clock, and                                                       *)
(*                                                                                                      *)
(*      L*(1-rho) is L*Slow on the clock of the broker that holds the lease,                            *)
(*      L*(1+rho) is L*Fast on the clock of the Raft leader that waits for it to expire.                *)
(*                                                                                                      *)
(* Both are stored as remaining time, which keeps the state space finite. No node has to act before     *)
(* time passes, so pauses, delays and lost messages need no steps of their own.                         *)
(*                                                                                                      *)
(* Abstractions. There is one segment, always owned by one of two brokers. `log` lists its owner after  *)
(* each Raft entry; a leader's initial empty entry repeats the owner. A reassignment stands for         *)
(* BeginSeal plus the recovery. An election is one step. The model assumes Raft's guarantee that a new  *)
(* leader has every committed entry, and leaves the fate of uncommitted entries open.                   *)
(********************************************************************************************************)
EXTENDS Naturals, Sequences, FiniteSets

CONSTANTS
  L,            \* the length of a lease, in units of real time
  Slow, Fast,   \* minimum and maximum advance of a clock in one unit
  MaxTerm,      \* Raft terms: the first leader has term 1
  MaxReassigns, \* bound on reassignments of the segment
  MaxRestarts,  \* restarts of processes
  Writes,       \* TRUE: brokers accept writes and acknowledge them
  Calming       \* TRUE: faults eventually stop (for liveness)

Node   == {"n1", "n2", "n3"}     \* all vote, each can be Raft leader
Broker == {"n1", "n2"}           \* these take leases and own the segment
Other(b) == IF b = "n1" THEN "n2" ELSE "n1"
None == "-"

Hold == L * Slow    \* a broker relies on its lease for this long after t_send
Wait == L * Fast    \* a Raft leader waits for this long after t_grant

VARIABLES
  log,       \* owner of the segment after each committed entry; entries that
             \* every broker has applied are dropped from the front
  app,       \* app[b]: broker b has applied the log up to here
  term,      \* term[n]: the newest Raft term that n has persisted
  lead,      \* does n believe that it is the leader of that term?
  ready,     \* has n, as leader, committed an entry of its own term?
  last,      \* the last entry in n's log while it leads, without the pending one
  pend,      \* an entry in n's log that is not committed: a new owner, or None
  wait,      \* wait[n][b]: on n's clock, time until n as Raft leader may
             \* reassign b's segment
  lease,     \* lease[b]: on b's clock, time left of its lease
  msg,       \* msg[b][n]: b's request to n and its grant, see Send
  op,        \* op[b]: b has accepted a write and not answered it
  badAck,    \* has a broker other than the owner acknowledged a write?
  reassigns, restarts, calm

vars == <<log, app, term, lead, ready, last, pend, wait, lease, msg, op, badAck, reassigns, restarts, calm>>

---------------------------------------------------------------------------
Max(a, b) == IF a > b THEN a ELSE b
Minus(a, b) == IF a > b THEN a - b ELSE 0
Majority(Q) == Cardinality(Q) >= 2
Owner == log[Len(log)]                 \* the truth
Owns(b)  == log[app[b]] = b            \* what b believes
Valid(b) == lease[b] > 0
NoMsg == [st |-> "none", age |-> 0, idx |-> 0]
NoWait == [b \in Broker |-> 0]
FullWait == [b \in Broker |-> Wait]

\* TRUE if a quorum can still follow n as the leader of its term.
HasQuorum(n) == Majority({m \in Node : term[m] <= term[n]})

Init ==
  /\ log = <<"n1">>
  /\ app = [b \in Broker |-> 1]
  /\ term = [n \in Node |-> 1]
  /\ \E l \in Node : /\ lead = [n \in Node |-> n = l]
                     /\ wait = [n \in Node |-> IF n = l THEN FullWait ELSE NoWait]
                     /\ last = [n \in Node |-> IF n = l THEN 1 ELSE 0]
  /\ ready = [n \in Node |-> FALSE]
  /\ pend = [n \in Node |-> None]
  /\ lease = [b \in Broker |-> 0]
  /\ msg = [b \in Broker |-> [n \in Node |-> NoMsg]]
  /\ op = [b \in Broker |-> FALSE]
  /\ badAck = FALSE
  /\ reassigns = 0 /\ restarts = 0 /\ calm = FALSE

---------------------------------------------------------------------------
\* Time passes. Each clock advances at its own rate.

Age(m, d) == IF m.st = "none" \/ m.age + d >= Hold THEN NoMsg   \* too old to yield a lease
                                                  ELSE [m EXCEPT !.age = @ + d]
Runs(n) == \/ \E b \in Broker : wait[n][b] > 0          \* does any timer depend on n's clock?
           \/ n \in Broker /\ (lease[n] > 0 \/ \E m \in Node : msg[n][m].st # "none")
TickStep ==
  /\ \E d \in {f \in [Node -> {Slow, Fast}] : \A n \in Node : Runs(n) \/ f[n] = Slow} :
       /\ lease' = [b \in Broker |-> Minus(lease[b], d[b])]
       /\ msg' = [b \in Broker |-> [n \in Node |-> Age(msg[b][n], d[b])]]
       /\ wait' = [n \in Node |-> [b \in Broker |-> Minus(wait[n][b], d[n])]]
  /\ UNCHANGED <<log, app, term, lead, ready, last, pend, op, badAck, reassigns, restarts, calm>>

---------------------------------------------------------------------------
\* Raft, reduced to what leases depend on

(* Entries before the oldest view are dropped; all indices shift.          *)
Reindex(a, lg) ==
  LET k == (IF a["n1"] < a["n2"] THEN a["n1"] ELSE a["n2"]) - 1 IN
  /\ log' = SubSeq(lg, k + 1, Len(lg))
  /\ app' = [b \in Broker |-> a[b] - k]
  /\ last' = [n \in Node |-> Minus(last[n], k)]
  /\ msg' = [b \in Broker |-> [n \in Node |-> [msg[b][n] EXCEPT !.idx = Minus(@, k)]]]

\* Drops the requests that wait at the nodes in `gone`, which no longer lead.
Requests(ms, gone) ==
  [b \in Broker |-> [n \in Node |-> IF n \in gone /\ ms[b][n].st \in {"sent", "confirmed"} THEN NoMsg ELSE ms[b][n]]]

\* n wins a new term with the votes of Q. Its log may hold an uncommitted entry of an earlier leader. It does not know
\* its predecessors' grants, so it waits as if it had just granted a lease to every broker.
EntryWait == FullWait
Elect(n) ==
  \E Q \in {S \in SUBSET Node : Cardinality(S) = 2}, p \in {None} \cup {pend[m] : m \in Node} :
    LET t == (CHOOSE x \in {term[m] : m \in Node} : \A m \in Node : term[m] <= x) + 1
        losers == {m \in Q : lead[m]} \cup {n}
    IN /\ n \in Q /\ t <= MaxTerm /\ ~calm
       /\ term' = [m \in Node |-> IF m \in Q THEN t ELSE term[m]]
       /\ lead' = [m \in Node |-> IF m = n THEN TRUE ELSE lead[m] /\ m \notin Q]
       /\ ready' = [m \in Node |-> ready[m] /\ m \notin Q]
       /\ last' = [m \in Node |-> IF m = n THEN Len(log) ELSE IF m \in Q THEN 0 ELSE last[m]]
       /\ pend' = [pend EXCEPT ![n] = p]
       /\ wait' = [m \in Node |-> IF m = n THEN EntryWait ELSE IF m \in Q THEN NoWait ELSE wait[m]]
       /\ msg' = Requests(msg, losers)
       /\ UNCHANGED <<log, app, lease, op, badAck, reassigns, restarts, calm>>

(* A node hears of a newer term.                                           *)
Hear(n) ==
  \E m \in Node :
    /\ term[m] > term[n]
    /\ term' = [term EXCEPT ![n] = term[m]]
    /\ lead' = [lead EXCEPT ![n] = FALSE]
    /\ ready' = [ready EXCEPT ![n] = FALSE]
    /\ last' = [last EXCEPT ![n] = 0]
    /\ wait' = [wait EXCEPT ![n] = NoWait]
    /\ msg' = Requests(msg, {n})
    /\ UNCHANGED <<log, app, pend, lease, op, badAck, reassigns, restarts, calm>>

\* The leader commits its pending entry or, if it is new and has none, its initial empty entry. Entries that other nodes
\* have pending at this index are discarded or have become this entry. In the log of a deposed leader they still occupy
\* the index.
Commit(n) ==
  /\ lead[n] /\ HasQuorum(n) /\ (ready[n] => pend[n] # None)
  /\ log' = Append(log, IF pend[n] # None THEN pend[n] ELSE Owner)
  /\ last' = [m \in Node |-> IF m = n \/ (lead[m] /\ pend[m] # None) THEN Len(log) + 1 ELSE last[m]]
  /\ pend' = [m \in Node |-> None]
  /\ ready' = [ready EXCEPT ![n] = TRUE]
  /\ UNCHANGED <<app, term, lead, wait, lease, msg, op, badAck, reassigns, restarts, calm>>

\* A broker applies the next entry. If that takes the segment away, it rejects its unanswered write.
ApplyEntry(b) ==
  /\ app[b] < Len(log)
  /\ Reindex([app EXCEPT ![b] = @ + 1], log)
  /\ op' = [op EXCEPT ![b] = @ /\ log[app[b] + 1] = b]
  /\ UNCHANGED <<term, lead, ready, pend, wait, lease, badAck, reassigns, restarts, calm>>

---------------------------------------------------------------------------
\* The broker's side (engine/crates/raft/src/lease/)

\* b requests a lease from n. The age of msg[b][n] is the time on b's clock since the request was sent. Its stages:
\*   "sent"       in transit, or waiting at n for a quorum round
\*   "confirmed"  a round that began after it was sent reached a quorum
\*   "granted"    the grant is in transit, and may arrive many times
\* A new request to the same node replaces the old one, which is then lost.
Send(b, n) ==
  /\ lead[n]
  /\ msg' = [msg EXCEPT ![b][n] = [st |-> "sent", age |-> 0, idx |-> 0]]
  /\ UNCHANGED <<log, app, term, lead, ready, last, pend, wait, lease, op, badAck, reassigns, restarts, calm>>

\* The grant arrives. The lease runs from the time the request was sent, and is usable only after b has applied the
\* entry that the grant names.
Since(m) == m.age
MayCount(b, m) == m.idx <= app[b]
Receive(b, n) ==
  LET m == msg[b][n] IN
  /\ m.st = "granted" /\ MayCount(b, m)
  /\ lease' = [lease EXCEPT ![b] = Max(@, Hold - Since(m))]
  /\ UNCHANGED <<log, app, term, lead, ready, last, pend, wait, msg, op, badAck, reassigns, restarts, calm>>

\* A write (or tail read) is accepted, and answered once it is durable (has been read). Both steps check the lease.
MayAck(b) == Valid(b)
Accept(b) ==
  /\ Writes /\ Owns(b) /\ Valid(b) /\ ~op[b]
  /\ op' = [op EXCEPT ![b] = TRUE]
  /\ UNCHANGED <<log, app, term, lead, ready, last, pend, wait, lease, msg, badAck, reassigns, restarts, calm>>
Answer(b) ==
  /\ op[b]
  /\ op' = [op EXCEPT ![b] = FALSE]
  /\ badAck' = (badAck \/ (MayAck(b) /\ Owner # b))      \* without MayAck the write is rejected
  /\ UNCHANGED <<log, app, term, lead, ready, last, pend, wait, lease, msg, reassigns, restarts, calm>>

---------------------------------------------------------------------------
\* The Raft leader's side

\* A quorum confirms n's leadership after b's request was sent. A leader grants nothing until it has committed an entry
\* of its own term.
RoundWorks(n) == HasQuorum(n) /\ ready[n]
Round(n, b) ==
  /\ lead[n] /\ msg[b][n].st = "sent" /\ RoundWorks(n)
  /\ msg' = [msg EXCEPT ![b][n].st = "confirmed"]
  /\ UNCHANGED <<log, app, term, lead, ready, last, pend, wait, lease, op, badAck, reassigns, restarts, calm>>

\* n sends the grant, possibly long after the round and after it was deposed. The grant names the last committed entry
\* in n's log, or a pending one that takes the segment from b. It need not wait for any other pending entry.
GrantIndex(n, b) == last[n] + (IF pend[n] = Other(b) THEN 1 ELSE 0)
Grant(n, b) ==
  /\ lead[n] /\ msg[b][n].st = "confirmed"
  /\ msg' = [msg EXCEPT ![b][n].st = "granted", ![b][n].idx = GrantIndex(n, b)]
  /\ wait' = [wait EXCEPT ![n][b] = Wait]
  /\ UNCHANGED <<log, app, term, lead, ready, last, pend, lease, op, badAck, reassigns, restarts, calm>>

\* The owner's lease has certainly expired, so n reassigns the segment. Checking the wait and appending the entry are
\* one step: a grant sent between them would not name the entry. (A deposed leader may do this too; Raft drops its
\* entry.)
Reassign(n) ==
  /\ lead[n] /\ ready[n] /\ HasQuorum(n) /\ pend[n] = None /\ last[n] = Len(log)
  /\ wait[n][Owner] = 0 /\ reassigns < MaxReassigns /\ ~calm
  /\ pend' = [pend EXCEPT ![n] = Other(Owner)]
  /\ reassigns' = reassigns + 1
  /\ UNCHANGED <<log, app, term, lead, ready, last, wait, lease, msg, op, badAck, restarts, calm>>

---------------------------------------------------------------------------
\* n's process restarts. It loses its lease, and its view may restart from an older entry. A Raft leader resumes in the
\* same term without an election. It has forgotten its grants, so it waits like a new leader.
RestartWait(n) == IF lead[n] THEN FullWait ELSE NoWait
Restart(n) ==
  /\ restarts < MaxRestarts /\ ~calm
  /\ restarts' = restarts + 1
  /\ wait' = [wait EXCEPT ![n] = RestartWait(n)]
  /\ lease' = [b \in Broker |-> IF b = n THEN 0 ELSE lease[b]]
  /\ op' = [b \in Broker |-> op[b] /\ b # n]
  /\ msg' = [b \in Broker |-> [m \in Node |-> IF b = n \/ (m = n /\ msg[b][m].st = "confirmed") THEN NoMsg ELSE msg[b][m]]]
  /\ app' = [b \in Broker |-> IF b = n THEN 1 ELSE app[b]]
  /\ UNCHANGED <<log, term, lead, ready, last, pend, badAck, reassigns, calm>>

---------------------------------------------------------------------------
\* Calm (for liveness only): from some point on there is a stable leader, with no elections, restarts or reassignments,
\* and time passes only when no protocol step is enabled.
TrueLeader(n) == lead[n] /\ \A m \in Node : term[m] <= term[n]
Calm == /\ Calming /\ ~calm /\ \E n \in Node : TrueLeader(n)
        /\ calm' = TRUE
        /\ UNCHANGED <<log, app, term, lead, ready, last, pend, wait, lease, msg, op, badAck, reassigns, restarts>>

\* b renews only after time has passed since its last request. A new request replaces the old one, so a broker that
\* renewed faster than grants arrive would never get a lease.
MayRenew(b, n) == TrueLeader(n) /\ (msg[b][n].st = "none" \/ (msg[b][n].st = "granted" /\ msg[b][n].age > 0))
Renew(b) == \E n \in Node : MayRenew(b, n) /\ Send(b, n)
Count(b) == \E n \in Node : Receive(b, n) /\ lease' # lease
Prompt == \/ \E n \in Node : Hear(n) \/ Commit(n) \/ \E b \in Broker : Round(n, b) \/ Grant(n, b)
          \/ \E b \in Broker : ApplyEntry(b) \/ Renew(b) \/ Count(b)
Tick == (calm => ~ENABLED Prompt) /\ TickStep

Ask(b, n) == (calm => MayRenew(b, n)) /\ Send(b, n)
Next ==
  \/ Tick \/ Calm
  \/ \E n \in Node : Elect(n) \/ Hear(n) \/ Commit(n) \/ Reassign(n) \/ Restart(n)
  \/ \E b \in Broker : ApplyEntry(b) \/ Accept(b) \/ Answer(b)
  \/ \E b \in Broker, n \in Node : Ask(b, n)
  \/ \E b \in Broker, n \in Node : Receive(b, n) \/ Round(n, b) \/ Grant(n, b)

Spec == Init /\ [][Next]_vars

\* Fairness: once calm, every enabled protocol step is taken and time passes. Nothing is assumed before that.
FairSpec == /\ Spec /\ WF_vars(Tick)
            /\ \A n \in Node : WF_vars(Hear(n)) /\ WF_vars(Commit(n))
            /\ \A b \in Broker : WF_vars(ApplyEntry(b)) /\ WF_vars(Renew(b)) /\ WF_vars(Count(b))
            /\ \A b \in Broker, n \in Node : WF_vars(Round(n, b)) /\ WF_vars(Grant(n, b))

---------------------------------------------------------------------------
TypeOK ==
  /\ \A b \in Broker : app[b] \in 1..Len(log) /\ lease[b] \in 0..Hold
  /\ \A n, m \in Node : (lead[n] /\ lead[m] /\ term[n] = term[m]) => n = m
  /\ \A n \in Node : lead[n] => last[n] <= Len(log)

\* S9: at no instant do two brokers both hold a valid lease and believe that they own the segment.
S9 == ~(\E b, c \in Broker : b # c /\ Owns(b) /\ Valid(b) /\ Owns(c) /\ Valid(c))

\* Stronger: a broker that holds a valid lease and believes that it owns the segment does own it.
S9Owner == \A b \in Broker : (Owns(b) /\ Valid(b)) => Owner = b

\* Only the owner acknowledges a write after checking its lease.
S9Ack == ~badAck

\* Once calm, every broker eventually gets a lease and keeps it.
LeaseAgain == \A b \in Broker : calm ~> [](Valid(b))

(* Reachability: deliberately false *)
(* a lease runs while the Raft leader changes *)
R_NoChangeUnderLease == ~(\E b \in Broker, n \in Node : Valid(b) /\ Owns(b) /\ lead[n] /\ ready[n] /\ term[n] > 1)
\* a lease expires while a write is in flight
R_NoExpiredWrite == ~(\E b \in Broker : op[b] /\ ~Valid(b) /\ Owner # b)
\* the segment is reassigned, and the new owner has a valid lease
R_NoNewOwner == ~(Owner = "n2" /\ Owns("n2") /\ Valid("n2") /\ app["n1"] < Len(log))
(* a deposed leader's late grant is counted *)
R_NoLateGrant == ~(\E b \in Broker, n, m \in Node : Valid(b) /\ msg[b][n].st = "granted" /\ lead[n] /\ lead[m] /\ ready[m] /\ term[m] > term[n])
(* an entry of a deposed leader is committed by a later one *)
R_NoInherited == ~(Owner = "n2" /\ reassigns = 1 /\ \E n \in Node : lead[n] /\ term[n] > 1 /\ ready[n] /\ wait[n]["n1"] > 0)
(* a grant waits for an entry to be applied *)
R_NoWaitingGrant == ~(\E b \in Broker, n \in Node : msg[b][n].st = "granted" /\ ~MayCount(b, msg[b][n]))
=============================================================================
