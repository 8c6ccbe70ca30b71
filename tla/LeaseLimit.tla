----------------------------- MODULE LeaseLimit -----------------------------
(********************************************************************************************************)
(* Leases of different lengths. Lease.tla assumes that a Raft leader's wait covers every lease,         *)
(* including those of its predecessors. With one fixed length that is obvious. This specification shows *)
(* it for a broker that may ask for any length at any time, which covers different settings and backoff.*)
(*                                                                                                      *)
(* The metadata holds a limit. A new leader waits for that long, and grants nothing longer until it has *)
(* committed a higher limit. It proposes a lower one only when no longer lease can be left.             *)
(*                                                                                                      *)
(* Abstractions. There is one broker, and a leader is identified by its term. A restart of the leader   *)
(* counts as a new term. Clocks do not drift, because Lease.tla covers the margins for that. Times are  *)
(* stored as remaining time or as age.                                                                  *)
(********************************************************************************************************)
EXTENDS Naturals

CONSTANTS
  Lengths,   \* the lengths that the broker may ask for
  MaxTerm

Term == 1..MaxTerm
Max(a, b) == IF a > b THEN a ELSE b
Min(a, b) == IF a < b THEN a ELSE b
Minus(a, b) == IF a > b THEN a - b ELSE 0
MaxOf(S) == CHOOSE x \in S : \A y \in S : y <= x
Longest == MaxOf(Lengths)

VARIABLES
  term,      \* the term of the true leader; earlier leaders may not know that they are deposed
  age,       \* time since its election
  limit,     \* the committed limit
  cap,       \* cap[t]: the longest lease that leader t may grant; 0 until it has committed an entry of its term
  prop,      \* prop[t]: the limit that t has proposed, and whether that is "pending" or "committed"
  inUse,     \* inUse[l]: time until the leases of length l that the true leader knows of have expired
  msg,       \* the broker's request and its grant
  lease      \* time left of the broker's lease

vars == <<term, age, limit, cap, prop, inUse, msg, lease>>

NoProp == [st |-> "none", len |-> 0]
NoMsg == [st |-> "none", to |-> 0, age |-> 0, len |-> 0]
NoneInUse == [l \in Lengths |-> 0]

Init ==
  /\ term = 1 /\ age = 0 /\ limit \in Lengths /\ lease = 0
  /\ cap = [t \in Term |-> 0]
  /\ prop = [t \in Term |-> NoProp]
  /\ inUse = NoneInUse /\ msg = NoMsg

Tick ==
  /\ age' = Min(age + 1, Longest)
  /\ inUse' = [l \in Lengths |-> Minus(inUse[l], 1)]
  /\ lease' = Minus(lease, 1)
  /\ msg' = IF msg.st = "none" \/ msg.age + 1 >= Longest THEN NoMsg ELSE [msg EXCEPT !.age = @ + 1]
  /\ UNCHANGED <<term, limit, cap, prop>>

Elect ==
  /\ term < MaxTerm
  /\ term' = term + 1 /\ age' = 0 /\ inUse' = NoneInUse
  /\ UNCHANGED <<limit, cap, prop, msg, lease>>

\* The new leader commits and applies an entry of its term. That commits or discards each pending proposal of its
\* predecessors. It assumes that a lease as long as the limit was granted at its election.
Inherited(l) == Minus(l, age)
Confirm ==
  /\ cap[term] = 0
  /\ \E kept \in {0} \cup {t \in Term : prop[t].st = "pending"} :
       /\ limit' = IF kept = 0 THEN limit ELSE prop[kept].len
       /\ prop' = [t \in Term |-> IF t = kept THEN [prop[t] EXCEPT !.st = "committed"]
                                  ELSE IF prop[t].st = "pending" THEN NoProp ELSE prop[t]]
  /\ cap' = [cap EXCEPT ![term] = limit']
  /\ inUse' = [inUse EXCEPT ![limit'] = Inherited(limit')]
  /\ UNCHANGED <<term, age, msg, lease>>

\* The leader proposes a limit that covers the lengths in use. A lower one restricts its grants at once.
\* The proposals of a deposed leader never take effect, so they are left out.
Covers(l) == \A m \in Lengths : inUse[m] > 0 => m <= l
CapWhilePending(l) == Min(cap[term], l)
Propose(l) ==
  /\ cap[term] > 0 /\ prop[term] = NoProp /\ Covers(l)
  /\ prop' = [prop EXCEPT ![term] = [st |-> "pending", len |-> l]]
  /\ cap' = [cap EXCEPT ![term] = CapWhilePending(l)]
  /\ UNCHANGED <<term, age, limit, inUse, msg, lease>>

Commit ==
  /\ prop[term].st = "pending"
  /\ limit' = prop[term].len
  /\ prop' = [prop EXCEPT ![term].st = "committed"]
  /\ UNCHANGED <<term, age, cap, inUse, msg, lease>>

\* Leader t learns that its proposal is committed, possibly after it was deposed.
Learn(t) ==
  /\ prop[t].st = "committed"
  /\ cap' = [cap EXCEPT ![t] = prop[t].len]
  /\ prop' = [prop EXCEPT ![t] = NoProp]
  /\ UNCHANGED <<term, age, limit, inUse, msg, lease>>

\* The broker asks for length l, and a quorum round confirms the leader. A request that spends time before the round
\* only yields a shorter lease.
Ask(l) ==
  /\ cap[term] > 0
  /\ msg' = [st |-> "confirmed", to |-> term, age |-> 0, len |-> l]
  /\ UNCHANGED <<term, age, limit, cap, prop, inUse, lease>>

\* The leader sends the grant, possibly long after the round and after it was deposed.
Grant ==
  /\ msg.st = "confirmed"
  /\ msg' = [msg EXCEPT !.st = "granted", !.len = Min(@, cap[msg.to])]
  /\ inUse' = IF msg.to = term THEN [inUse EXCEPT ![msg.len] = msg.len] ELSE inUse
  /\ UNCHANGED <<term, age, limit, cap, prop, lease>>

Receive ==
  /\ msg.st = "granted"
  /\ lease' = Max(lease, Minus(msg.len, msg.age))
  /\ UNCHANGED <<term, age, limit, cap, prop, inUse, msg>>

Next ==
  \/ Tick \/ Elect \/ Confirm \/ Commit \/ Grant \/ Receive
  \/ \E l \in Lengths : Propose(l) \/ Ask(l)
  \/ \E t \in Term : Learn(t)

Spec == Init /\ [][Next]_vars

---------------------------------------------------------------------------
TypeOK == limit \in Lengths /\ lease \in 0..Longest /\ \A t \in Term : cap[t] \in Lengths \cup {0}

\* A leader that may reassign segments waits at least until the broker's lease has expired.
WaitCovers == cap[term] > 0 => lease <= MaxOf({inUse[l] : l \in Lengths})

\* No valid lease outlasts the committed limit. Deleting a topic relies on this, to outwait an unreachable leader.
LimitCovers == lease <= limit
=============================================================================
