-------------------------------- MODULE Move --------------------------------
(********************************************************************************************************)
(* A replica of a sealed segment moves between healthy nodes, in order to even out their disks. The     *)
(* state and most steps are those of Repair.tla.                                                        *)
(*                                                                                                      *)
(* Unlike a repair, a move drops a good replica, and a later move can bring it back. The replica set    *)
(* then has an earlier value again, so compare-and-set alone does not stop a delayed proposal. A node   *)
(* must keep its file for as long as any of its proposals may still be applied.                         *)
(********************************************************************************************************)
EXTENDS Repair

CONSTANT MaxMoves   \* bound on proposed moves
VARIABLE moves

FetchesToMove(n) ==
    /\ Me(n) \notin M(n).set /\ replica[n] # "complete"
    /\ \E source \in M(n).set : Holds(source)
    /\ replica' = [replica EXCEPT ![n] = "complete"]
    /\ UNCHANGED <<metas, view, flight, disk, goal, faultEffects, faults>>

Moves(n) ==
    /\ moves < MaxMoves /\ moves' = moves + 1
    /\ replica[n] = "complete" /\ Me(n) \notin M(n).set
    /\ \E old \in M(n).set : Propose(n, M(n).set, (M(n).set \ {old}) \cup {Me(n)})
    /\ UNCHANGED <<metas, view, replica, disk, goal, faultEffects, faults>>

DiscardsUnlessOffered(n) ==
    /\ \A c \in flight : c.by # n
    /\ Discards(n)

MoveNext ==
    \/ \E n \in Node : Moves(n)
    \/ /\ UNCHANGED moves
       /\ \/ SetReplicasApplies \/ SetReplicasIsLost
          \/ \E n \in Node : Applies(n) \/ Registers(n) \/ Restarts(n) \/ FetchesToMove(n) \/ DiscardsUnlessOffered(n)

MoveSpec == Init /\ moves = 0 /\ [][MoveNext]_<<vars, moves>>
=============================================================================
