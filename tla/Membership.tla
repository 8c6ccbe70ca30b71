---------------------------- MODULE Membership ----------------------------
(********************************************************************************************************)
(* Raft membership. The metadata is safe because any two majorities share a node that remembers its     *)
(* votes and its log. This specification covers nodes that lose their Raft log, and nodes that join or  *)
(* leave.                                                                                               *)
(*                                                                                                      *)
(*   n1.0  [entry]               n1.0 [entry]              n1.0 [entry]                                 *)
(*   n2.0  [entry] x log lost    n2.1 [     ] asks to      n2.1 [entry]                                 *)
(*   n3.0  [     ]               n3.0 [     ] rejoin       n3.0 [     ]                                 *)
(*   voters 1.0 2.0 3.0          1.0 2.0 3.0 (2.0 never    1.0 2.1 3.0                                  *)
(*                               responds again)                                                        *)
(*                                                                                                      *)
(* If n2 continued as n2.0, it and n3 would form a majority that lacks the entry. So a node votes under *)
(* a Raft id only while it has that id's log. Otherwise it rejoins as a learner with an id of the next  *)
(* generation. One membership change removes the old id and promotes the new one.                       *)
(*                                                                                                      *)
(* With AnyVoters, the leader may promote any nodes that have caught up and demote any voters. The      *)
(* others stay learners. Safety therefore does not depend on racks, leases or the number of voters.     *)
(*                                                                                                      *)
(* Abstractions. An election, a heartbeat that carries all entries, and a commit are one step each. A   *)
(* node that is down or partitioned takes no steps. Every entry lists the voters from that entry on:    *)
(* one set, or two during joint consensus, when both majorities are needed.                             *)
(********************************************************************************************************)
EXTENDS Integers, Sequences, FiniteSets, TLC

CONSTANTS
    Node,           \* all nodes
    Outside,        \* those that join later
    AnyVoters,      \* FALSE: every node is to vote, which keeps the model small
    MaxTerm,        \* bound on elections
    MaxEntries,     \* bound on the length of a log
    MaxLosses,      \* bound on lost logs
    MaxLeaves       \* bound on nodes that leave

VARIABLES
    gen,            \* gen[n]: n's generation; <<n, gen[n]>> is its Raft id
    log,            \* log[n]: its entries, [term, voters]
    term,           \* term[n]: the newest term that it has persisted
    leads,          \* leads[n]: it believes that it is the leader
    committed,      \* the longest log that was ever committed
    losses,
    leaving         \* nodes that are to leave

vars == <<gen, log, term, leads, committed, losses, leaving>>

----------------------------------------------------------------------------
Me(n) == <<n, gen[n]>>
Last(entries) == entries[Len(entries)]
Voters(n) == Last(log[n]).voters
IsPrefix(short, long) == Len(short) <= Len(long) /\ SubSeq(long, 1, Len(short)) = short

\* TRUE if `nodes`, under their current ids, are a majority of every voter set.
Majority(nodes, voters) == \A i \in 1..Len(voters) : 2 * Cardinality({n \in nodes : Me(n) \in voters[i]}) > Cardinality(voters[i])

First == [term |-> 0, voters |-> <<{<<n, 0>> : n \in Node \ Outside}>>]

Init ==
    /\ gen = [n \in Node |-> 0]
    /\ log = [n \in Node |-> IF n \in Outside THEN <<>> ELSE <<First>>]
    /\ term = [n \in Node |-> 0]
    /\ leads = [n \in Node |-> FALSE]
    /\ committed = <<First>>
    /\ losses = 0
    /\ leaving = {}

----------------------------------------------------------------------------
\* Raft

\* Raft's election restriction: no vote for a candidate whose log is behind the voter's.
LastTerm(n) == IF log[n] = <<>> THEN -1 ELSE Last(log[n]).term
MayVote(v, n) == LastTerm(n) > LastTerm(v) \/ (LastTerm(n) = LastTerm(v) /\ Len(log[n]) >= Len(log[v]))

\* The nodes in `by` elect n in a term in which none of them has voted.
IsElected(n, by) ==
    /\ log[n] # <<>> /\ n \in by
    /\ \E i \in 1..Len(Voters(n)) : Me(n) \in Voters(n)[i]
    /\ Majority(by, Voters(n))
    /\ \A v \in by : MayVote(v, n)
    /\ \E new \in 1..MaxTerm :
         /\ \A v \in by : term[v] < new
         /\ \A older \in 1..(new - 1) : \E v \in by : term[v] >= older
         /\ term' = [v \in Node |-> IF v \in by THEN new ELSE term[v]]
    /\ leads' = [v \in Node |-> IF v \in by THEN v = n ELSE leads[v]]
    /\ UNCHANGED <<gen, log, committed, losses, leaving>>

\* A heartbeat: node m, a voter or a learner, adopts n's log.
Follows(m, n) ==
    /\ m # n /\ leads[n] /\ term[m] <= term[n]
    /\ <<log[m], term[m]>> # <<log[n], term[n]>>
    /\ log' = [log EXCEPT ![m] = log[n]]
    /\ term' = [term EXCEPT ![m] = term[n]]
    /\ leads' = [leads EXCEPT ![m] = FALSE]
    /\ UNCHANGED <<gen, committed, losses, leaving>>

Appends(n, voters) ==
    /\ leads[n] /\ Len(log[n]) < MaxEntries
    /\ log' = [log EXCEPT ![n] = Append(@, [term |-> term[n], voters |-> voters])]
    /\ UNCHANGED <<gen, term, leads, committed, losses, leaving>>

\* An entry of the leader's own term, and every entry before it, is committed once a majority has it.
Has(m, n) == IsPrefix(log[n], log[m])
Commits(n) ==
    /\ leads[n] /\ Last(log[n]).term = term[n]
    /\ Majority({m \in Node : Has(m, n)}, Voters(n))
    /\ ~IsPrefix(log[n], committed)
    /\ committed' = log[n]
    /\ UNCHANGED <<gen, log, term, leads, losses, leaving>>

----------------------------------------------------------------------------
\* Membership changes (engine/crates/raft/src/controller/voters/)

\* The target voters: every node that stays, under its current id once it has caught up, and under its old id until
\* then.
TargetVoters(n) ==
    LET Learned(m) == IsPrefix(committed, log[m])
    IN  {Me(m) : m \in {x \in Node \ leaving : Learned(x)}}
        \cup {id \in Voters(n)[1] : id[1] \notin leaving /\ ~Learned(id[1])}

Choices(n) == IF AnyVoters THEN (SUBSET TargetVoters(n)) \ {{}} ELSE {TargetVoters(n)}

\* Joint consensus: the leader changes the voters in two steps, and needs a majority of both sets in between.
BeginsChange(n) ==
    /\ leads[n] /\ Len(Voters(n)) = 1 /\ IsPrefix(log[n], committed)
    /\ \E chosen \in Choices(n) \ {Voters(n)[1]} : Appends(n, <<Voters(n)[1], chosen>>)

EndsChange(n) ==
    /\ leads[n] /\ Len(Voters(n)) = 2 /\ IsPrefix(log[n], committed)
    /\ Appends(n, <<Voters(n)[2]>>)

\* Any other entry: a topic, a segment.
Writes(n) == leads[n] /\ Appends(n, Voters(n))

Leaves(n) ==
    /\ Cardinality(leaving) < MaxLeaves
    /\ n \notin leaving
    /\ leaving' = leaving \cup {n}
    /\ UNCHANGED <<gen, log, term, leads, committed, losses>>

----------------------------------------------------------------------------
\* The node's log is lost or rolled back, and with it its votes. The node comes back under a new id.
LosesLog(n) ==
    /\ losses < MaxLosses
    /\ losses' = losses + 1
    /\ gen' = [gen EXCEPT ![n] = @ + 1]
    /\ log' = [log EXCEPT ![n] = <<>>]
    /\ term' = [term EXCEPT ![n] = 0]
    /\ leads' = [leads EXCEPT ![n] = FALSE]
    /\ UNCHANGED <<committed, leaving>>

----------------------------------------------------------------------------
Next ==
    \E n \in Node :
      \/ \E by \in SUBSET Node : IsElected(n, by)
      \/ \E m \in Node : Follows(m, n)
      \/ Writes(n) \/ Commits(n)
      \/ BeginsChange(n) \/ EndsChange(n)
      \/ Leaves(n) \/ LosesLog(n)

Spec == Init /\ [][Next]_vars

Mirror == Permutations(Node \ Outside) \cup Permutations(Outside)

----------------------------------------------------------------------------
TypeOK == \A n \in Node : gen[n] \in 0..MaxLosses /\ term[n] \in 0..MaxTerm /\ Len(log[n]) <= MaxEntries

\* At most one leader per term.
OneLeader == \A n, m \in Node : (leads[n] /\ leads[m] /\ term[n] = term[m]) => n = m

\* The committed log only grows.
Grows == [][IsPrefix(committed, committed')]_vars

\* A newly elected leader has every committed entry.
LeaderComplete == [][\A n \in Node : (leads'[n] /\ ~leads[n]) => IsPrefix(committed, log[n])]_vars

\* Forced recovery (`force-new-cluster --keep-nodes`) may stop the cluster in any state. Survivors, voters or not, adopt
\* the log of one of them and start a new cluster, which is Init again. A survivor may have deleted replicas because of
\* committed entries that it holds, so the log that it adopts must hold them too.
MayAdopt(m, n) == log[n] # <<>> /\ MayVote(m, n)
RecoveryComplete == \A m, n \in Node : (MayAdopt(m, n) /\ IsPrefix(committed, log[m])) => IsPrefix(committed, log[n])

----------------------------------------------------------------------------
\* Deliberately false: TLC must violate each of these, which shows that the model reaches the case.

\* a node that lost its log leads under its new id, with the earlier committed entries
ReachComeback == ~(\E n \in Node : leads[n] /\ gen[n] > 0 /\ Len(committed) > 1)
\* one leader begins a membership change and another completes it
ReachTakenOver == ~(\E n \in Node : leads[n] /\ Len(committed) > 2 /\ Len(Last(committed).voters) = 1
                     /\ committed[Len(committed) - 1].term < Last(committed).term /\ Len(committed[Len(committed) - 1].voters) = 2)
\* a learner has replaced a voter, which still believes that it votes
ReachUnaware == ~(\E n \in Node, m \in Outside :
                    /\ Len(Last(committed).voters) = 1 /\ Me(m) \in Last(committed).voters[1]
                    /\ Me(n) \notin Last(committed).voters[1] /\ log[n] # <<>> /\ Me(n) \in Voters(n)[1])
\* a node that has joined becomes a voter
ReachJoined == ~(\E n \in Outside : \E m \in Node : leads[m] /\ Len(committed) > 2 /\ Me(n) \in Last(committed).voters[1])
=============================================================================
