------------------------------- MODULE Repair -------------------------------
(********************************************************************************************************)
(* The replicas of one sealed segment, until retention removes it. Disks are lost and replaced, nodes   *)
(* leave and join, and replicas are rebuilt, moved and deleted. The records no longer change and the    *)
(* metadata has their count, so the only risk is that too few nodes hold them.                          *)
(*                                                                                                      *)
(*   metadata  {n1, n2} ----------------> {n1, n2} ---------> {n1, n3}                                  *)
(*             sealed       n2 registers                SetReplicas                                     *)
(*                          its new disk                |                                               *)
(*   n1   [complete] ----------------.                  |                                               *)
(*   n2   [complete] x disk lost [ ] | fetch            | "my replica is complete"                      *)
(*   n3   [ ]                        '--> [complete] ---'                                               *)
(*                                                                                                      *)
(* Suppose that n3 now restarts with metadata that lacks the last entry. Its replica looks like an      *)
(* orphan. If n3 deleted it, only n1's would remain, and the cluster would not notice.                  *)
(*                                                                                                      *)
(* Pauses, lost messages and transient errors (a file that cannot be opened, a node that does not       *)
(* respond) need no steps of their own: they only delay other steps.                                    *)
(*                                                                                                      *)
(* Abstractions. Raft is one log, and each node acts on a prefix of it (`view`). A proposal stays in    *)
(* `flight` until it is applied, which may be long after its sender timed out or died. Replication.tla  *)
(* covers sealing: at least W nodes hold the sealed segment, and the replica set may list others that   *)
(* do not (`Incomplete`).                                                                               *)
(********************************************************************************************************)
EXTENDS Integers, Sequences, FiniteSets, TLC

CONSTANTS
    Node,           \* all nodes
    First,          \* the replica set at the seal
    Incomplete,     \* those of them that lack the segment's last records
    Outside,        \* nodes that have not joined the cluster yet
    W,              \* how many nodes hold the segment when it is sealed
    ReplicationFactor, \* the topic's replication factor
    Lag,            \* how many of its last metadata entries a restarted node may lack
    InFlight,       \* bound on SetReplicas commands in flight
    MaxLosses,      \* bound on lost or corrupt replicas
    MaxRestarts,    \* bound on process restarts
    MaxLeaves       \* bound on decommissioned nodes

ASSUME Incomplete \subseteq First /\ First \subseteq Node \ Outside /\ Cardinality(First \ Incomplete) >= W

VARIABLES
  \* --- metadata
    metas,          \* the state after each command: replica set, each node's registered disk, leaving nodes.
                    \* States that no node can return to are dropped from the front
    view,           \* view[n]: node n has applied them up to this one
    flight,         \* SetReplicas commands that may still be applied
  \* --- each node
    replica,        \* replica[n]: "none", "partial" or "complete", on n's current disk
    disk,           \* disk[n]: the id of that disk; incremented by each loss, 0 once the node has left
    goal,           \* goal[n]: the entry that n must apply before it may delete anything; 0: not known yet
  \* --- bookkeeping
    corrupt,        \* nodes whose complete replica a fault has shortened
    gone,           \* complete, listed replicas that were lost with their disks and are not replaced yet
    losses,
    restarts,
    leaves

faultEffects == <<corrupt, gone>>
faults == <<losses, restarts, leaves>>
vars == <<metas, view, flight, replica, disk, goal, faultEffects, faults>>

----------------------------------------------------------------------------
\* Definitions

Now == metas[Len(metas)]                            \* the current metadata
M(n) == metas[view[n]]                              \* node n's view of it
Me(n) == [node |-> n, disk |-> disk[n]]             \* a replica is identified by node and disk
Smaller(a, b) == IF a < b THEN a ELSE b
Larger(a, b) == IF a > b THEN a ELSE b

Members(m) == {n \in Node : m.disk[n] # 0}
Exists(m, r) == m.disk[r.node] = r.disk             \* the replica's disk is still the node's registered disk
Intact(m) == {r \in m.set : Exists(m, r)}
Stays(m) == {r \in Intact(m) : r.node \notin m.leaving}
Wanted(m) == Smaller(ReplicationFactor, Cardinality(Members(m) \ m.leaving))
Lacks(m) == Cardinality(Stays(m)) < Wanted(m)       \* the segment is under-replicated

Holds(r) == disk[r.node] = r.disk /\ replica[r.node] = "complete"
Counts(r) == Holds(r) \/ (disk[r.node] = r.disk /\ r.node \in corrupt)

Init ==
    /\ metas = <<[set |-> [node : First, disk : {1}], leaving |-> {},
                  disk |-> [n \in Node |-> IF n \in Outside THEN 0 ELSE 1]]>>
    /\ view = [n \in Node |-> 1]
    /\ flight = {}
    /\ replica = [n \in Node |-> IF n \in Incomplete THEN "partial" ELSE IF n \in First THEN "complete" ELSE "none"]
    /\ disk = [n \in Node |-> 1]
    /\ goal = [n \in Node |-> IF n \in Outside THEN 0 ELSE 1]
    /\ corrupt = {} /\ gone = 0
    /\ losses = 0 /\ restarts = 0 /\ leaves = 0

----------------------------------------------------------------------------
\* Metadata

\* Keeps the entries that some node has yet to apply, and the last `Lag` entries, which a restart may roll back.
Keep(entries, v, g) ==
    LET least == CHOOSE i \in {v[n] : n \in Node} : \A n \in Node : i <= v[n]
        dropped == Larger(least - Lag, 1) - 1
    IN  /\ metas' = SubSeq(entries, dropped + 1, Len(entries))
        /\ view' = [n \in Node |-> v[n] - dropped]
        /\ goal' = [n \in Node |-> IF g[n] = 0 THEN 0 ELSE IF g[n] <= v[n] THEN 1 ELSE g[n] - dropped]

Applies(n) ==
    /\ view[n] < Len(metas)
    /\ Keep(metas, [view EXCEPT ![n] = @ + 1], goal)
    /\ UNCHANGED <<flight, replica, disk, faultEffects, faults>>

\* A started process registers its incarnation and, if it is new, its disk. A node's first registration joins it to the
\* cluster. From then on a SetReplicas of an earlier incarnation is rejected. A node that has applied its registration
\* has caught up with everything committed before. (The code retries until it commits, so this is one step.)
Registers(n) ==
    /\ goal[n] = 0 /\ disk[n] # 0
    /\ flight' = {c \in flight : c.by # n}     \* drops those of earlier incarnations
    /\ LET entries == IF Now.disk[n] = disk[n] THEN metas
                      ELSE Append(metas, [Now EXCEPT !.disk[n] = disk[n], !.leaving = @ \ {n}])
       IN  Keep(entries, view, [goal EXCEPT ![n] = Len(entries)])
    /\ UNCHANGED <<replica, disk, faultEffects, faults>>
CaughtUp(n) == goal[n] # 0 /\ view[n] >= goal[n]

\* Compare-and-set: the command has no effect if the replica set differs from the one its proposer saw. The proposing
\* incarnation deletes nothing until it has applied the change. (A replica deleted before the change is fetched again.)
Outcome(c) == IF c.awaited THEN [goal EXCEPT ![c.by] = Len(metas) + 1] ELSE goal
SetReplicasApplies == \E c \in flight :
    /\ flight' = flight \ {c}
    /\ IF c.from = Now.set
       THEN /\ metas' = Append(metas, [Now EXCEPT !.set = c.to])
            /\ goal' = Outcome(c)
            /\ gone' = Larger(gone - Cardinality({r \in c.to \ c.from : Counts(r)}), 0)
       ELSE UNCHANGED <<metas, goal, gone>>
    /\ UNCHANGED <<view, replica, disk, corrupt, faults>>

SetReplicasIsLost == \E c \in flight :
    /\ flight' = flight \ {c}
    /\ UNCHANGED <<metas, view, replica, disk, goal, faultEffects, faults>>

\* Only a registered incarnation proposes.
Propose(n, from, to) ==
    /\ goal[n] # 0 /\ Cardinality(flight) < InFlight
    /\ flight' = flight \cup {[by |-> n, awaited |-> TRUE, from |-> from, to |-> to]}
AbandonProposals(n) == flight' = {[c EXCEPT !.awaited = @ /\ c.by # n] : c \in flight}

----------------------------------------------------------------------------
\* Repair (engine/crates/lifecycle/src/repair/)

\* A node fetches records if it is in the replica set and lacks some, or if it could add a replica to an
\* under-replicated segment. It gets what its source has, which may be partial.
MayTake(n, m) == Lacks(m) /\ n \in Members(m) \ m.leaving
Fetches(n) ==
    /\ Me(n) \in M(n).set \/ MayTake(n, M(n))
    /\ \E source \in M(n).set :
         /\ disk[source.node] = source.disk
         /\ <<replica[n], replica[source.node]>> \in {<<"none", "partial">>, <<"none", "complete">>, <<"partial", "complete">>}
         /\ replica' = [replica EXCEPT ![n] = replica[source.node]]
    /\ corrupt' = IF replica'[n] = "complete" THEN corrupt \ {n} ELSE corrupt
    /\ UNCHANGED <<metas, view, flight, disk, goal, gone, faults>>

\* A node with a complete, fsynced replica proposes to join the set, replacing the replicas whose disks are gone.
Adopts(n) ==
    /\ replica[n] = "complete"
    /\ Me(n) \notin M(n).set /\ MayTake(n, M(n))
    /\ Propose(n, M(n).set, Intact(M(n)) \cup {Me(n)})
    /\ UNCHANGED <<metas, view, replica, disk, goal, faultEffects, faults>>

\* A node deletes a replica that is not in the set.
Discards(n) ==
    /\ replica[n] # "none"
    /\ Me(n) \notin M(n).set
    /\ CaughtUp(n)
    /\ replica' = [replica EXCEPT ![n] = "none"]
    /\ UNCHANGED <<metas, view, flight, disk, goal, faultEffects, faults>>

----------------------------------------------------------------------------
\* Decommissioning (engine/crates/lifecycle/src/decommission.rs)

\* An operator decommissions a node. The model requires that at least W nodes stay.
Leaves(n) ==
    /\ leaves < MaxLeaves
    /\ n \in Members(Now) \ Now.leaving
    /\ Cardinality(Members(Now) \ Now.leaving) > W
    /\ leaves' = leaves + 1
    /\ metas' = Append(metas, [Now EXCEPT !.leaving = @ \cup {n}])
    /\ UNCHANGED <<view, goal, flight, replica, disk, faultEffects, losses, restarts>>

\* Node n has confirmed that every staying replica is complete, so it proposes to drop the leaving nodes from the set.
DropsLeaving(n) ==
    /\ \E r \in M(n).set : r.node \in M(n).leaving
    /\ Me(n) \in Stays(M(n)) /\ ~Lacks(M(n))
    /\ \A r \in Stays(M(n)) : Holds(r)
    /\ Propose(n, M(n).set, Stays(M(n)))
    /\ UNCHANGED <<metas, view, replica, disk, goal, faultEffects, faults>>

\* A leaving node that is in no replica set is removed from the cluster, and its machine is taken away.
HasLeft(n) ==
    /\ n \in Now.leaving
    /\ \A r \in Now.set : r.node # n
    /\ metas' = Append(metas, [Now EXCEPT !.disk[n] = 0, !.leaving = @ \ {n}])
    /\ goal' = [goal EXCEPT ![n] = 0]
    /\ replica' = [replica EXCEPT ![n] = "none"]
    /\ disk' = [disk EXCEPT ![n] = 0]
    /\ flight' = {c \in flight : c.by # n}
    /\ UNCHANGED <<view, faultEffects, faults>>

----------------------------------------------------------------------------
\* Faults

\* The process restarts. Its view may lack up to `Lag` entries that the previous incarnation had applied.
Restarts(n) ==
    /\ restarts < MaxRestarts /\ disk[n] # 0
    /\ restarts' = restarts + 1
    /\ \E v \in Larger(view[n] - Lag, 1)..view[n] : Keep(metas, [view EXCEPT ![n] = v], [goal EXCEPT ![n] = 0])
    /\ AbandonProposals(n)
    /\ UNCHANGED <<replica, disk, faultEffects, losses, leaves>>

\* The disk is lost, with everything on it; the node comes back with an empty one.
DiskIsLost(n) ==
    /\ losses < MaxLosses /\ disk[n] # 0
    /\ losses' = losses + 1
    /\ gone' = IF Me(n) \in Now.set /\ Counts(Me(n)) THEN gone + 1 ELSE gone
    /\ corrupt' = corrupt \ {n}
    /\ replica' = [replica EXCEPT ![n] = "none"]
    /\ disk' = [disk EXCEPT ![n] = @ + 1]
    /\ Keep(metas, [view EXCEPT ![n] = 1], [goal EXCEPT ![n] = 0])
    /\ AbandonProposals(n)
    /\ UNCHANGED <<restarts, leaves>>

\* A replica loses records: through corruption or, with page-cache durability, a power failure before the fsync.
ReplicaIsCorrupted(n) ==
    /\ losses < MaxLosses
    /\ losses' = losses + 1
    /\ replica[n] = "complete"
    /\ corrupt' = corrupt \cup {n}
    /\ replica' = [replica EXCEPT ![n] = "partial"]
    /\ UNCHANGED <<metas, view, flight, disk, goal, gone, restarts, leaves>>

----------------------------------------------------------------------------
Next ==
    \/ SetReplicasApplies \/ SetReplicasIsLost
    \/ \E n \in Node :
         \/ Applies(n) \/ Registers(n)
         \/ Fetches(n) \/ Adopts(n) \/ Discards(n)
         \/ Leaves(n) \/ DropsLeaving(n) \/ HasLeft(n)
         \/ Restarts(n) \/ DiskIsLost(n) \/ ReplicaIsCorrupted(n)

Spec == Init /\ [][Next]_vars

\* Symmetry: nodes with the same initial role are interchangeable.
Mirror == Permutations(First \ Incomplete) \cup Permutations(Node \ (First \cup Outside))

----------------------------------------------------------------------------
\* Safety

TypeOK ==
    /\ \A n \in Node : view[n] \in 1..Len(metas) /\ replica[n] \in {"none", "partial", "complete"}

\* S1 after the seal: W replicas in the set hold every record, counting those lost to faults and not yet repaired.
S1 == Cardinality({r \in Now.set : Counts(r)}) + gone >= W

----------------------------------------------------------------------------
\* Liveness, assuming that enabled steps are taken and repeated proposals eventually commit.

Fairness ==
    /\ \A n \in Node : WF_vars(Applies(n)) /\ WF_vars(Registers(n)) /\ WF_vars(Fetches(n)) /\ WF_vars(HasLeft(n))
    /\ SF_vars(\E n \in Node : Adopts(n))
    /\ SF_vars(\E n \in Node : DropsLeaving(n))
    /\ WF_vars(SetReplicasApplies) /\ SF_vars(SetReplicasApplies /\ metas' # metas)

FairSpec == Spec /\ Fairness

\* L5: the segment regains its replication factor, and every decommissioned node leaves.
L5 == <>[](/\ Cardinality({r \in Now.set : Holds(r)}) >= Wanted(Now)
           /\ Now.leaving = {})

----------------------------------------------------------------------------
\* Deliberately false: TLC must violate each of these, which shows that the model reaches the case.

\* a restarted node holds a replica and does not know yet that it is in the set
ReachOldView  == ~(\E n \in Node : goal[n] = 0 /\ Me(n) \in Now.set \ M(n).set /\ Holds(Me(n)))
\* a proposal of a dead incarnation is applied
ReachLate     == [][~(\E c \in flight \ flight' : ~c.awaited /\ Now.set # c.to /\ metas'[Len(metas')].set = c.to)]_vars
\* after a node has left, a node that was incomplete or outside the set holds the segment
ReachHandOver == ~(\E n \in First : disk[n] = 0 /\ Cardinality({r \in Now.set : Holds(r) /\ (r.node \in Incomplete \/ r.node \notin First)}) > 0)
=============================================================================
