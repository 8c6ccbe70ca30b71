---------------------------- MODULE LeaseLearner ----------------------------
(********************************************************************************************************)
(* Extends Lease with a broker that does not vote, and with quorum rounds that requests share.          *)
(*                                                                                                      *)
(* The learner n1 owns the segment, and n2, n3 and n4 vote. Only n1 asks for leases, because S9Owner is *)
(* a property of each broker alone. The voters are then interchangeable, so n3 leads first.             *)
(* The configuration replaces Node and Majority. Membership.tla covers changes of the voters.           *)
(********************************************************************************************************)
EXTENDS Lease

Learner == "n1"
Voter == {"n2", "n3", "n4"}
AllNodes == Voter \cup {Learner}
VoterMajority(Q) == Cardinality(Q \cap Voter) >= 2

\* round[n]: "none", or a quorum has responded to a round whose result n has not processed yet. It "covers" the
\* learner's request if that was sent before the round began, and is otherwise for "others".
VARIABLE round

Responders(n) == {m \in Voter : term[m] <= term[n]}
BeginsRound(n) ==
  /\ lead[n] /\ ready[n] /\ round[n] = "none" /\ Cardinality(Responders(n)) >= 2
  /\ round' = [round EXCEPT ![n] = IF msg[Learner][n].st = "sent" THEN "covers" ELSE "others"]
  /\ UNCHANGED vars

Covers(n) == round[n] = "covers"
EndsRound(n) ==
  /\ round[n] # "none"
  /\ round' = [round EXCEPT ![n] = "none"]
  /\ msg' = [msg EXCEPT ![Learner][n].st = IF @ = "sent" /\ Covers(n) THEN "confirmed" ELSE @]
  /\ UNCHANGED <<log, app, term, lead, ready, last, pend, wait, lease, op, badAck, reassigns, restarts, calm>>

Asks(n) == Send(Learner, n) /\ round' = [round EXCEPT ![n] = IF @ = "covers" THEN "others" ELSE @]

\* The learner takes no part in an election.
VotersElect(n) == Elect(n) /\ term'[Learner] = term[Learner]

LearnerNext ==
  \/ \E n \in Voter : Asks(n) \/ BeginsRound(n) \/ EndsRound(n)
  \/ /\ \/ Tick \/ Hear(Learner) \/ ApplyEntry(Learner)
        \/ \E n \in {"n3", "n4"} : VotersElect(n)
        \/ \E n \in Voter : Hear(n) \/ Commit(n) \/ Reassign(n) \/ Grant(n, Learner) \/ Receive(Learner, n)
     /\ UNCHANGED round

LearnerSpec == Init /\ lead["n3"] /\ round = [n \in Voter |-> "none"] /\ [][LearnerNext]_<<vars, round>>
=============================================================================
