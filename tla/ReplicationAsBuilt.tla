-------------------------- MODULE ReplicationAsBuilt --------------------------
(********************************************************************************************************)
(* Replication.tla plus three steps that trace checking found in the code. All safety properties still  *)
(* hold with them (configs/AsBuilt-*.cfg).                                                              *)
(********************************************************************************************************)
EXTENDS Replication

\* Written-back records may be in transit while their source crashes or loses them. Replication.tla reads and stores
\* them in one step.
ReplicaStoresLateWriteBack(e, n) ==
    /\ ~Sealed
    /\ up[n]
    /\ fenceEpoch[n] <= e
    /\ \E r \in replies : r.epoch = e /\ r.len > Len(log[n])
    /\ \E end \in Ends(e) \cup LossEnds(e) : Len(log[n]) < end
    /\ \E m \in sent : m.at = Len(log[n]) + 1 /\ log' = [log EXCEPT ![n] = Append(@, m.incarnation)]
    /\ fenceEpoch' = [fenceEpoch EXCEPT ![n] = e]
    /\ fsynced' = [fsynced EXCEPT ![n] = IF Synced THEN Len(log'[n]) ELSE @]
    /\ replies' = replies \cup {[epoch |-> e, node |-> n, kind |-> "Stored", len |-> Len(log'[n])]}
    /\ UNCHANGED <<metadata, suspect, wiped, rebooted, process, sent, acks, clients, faults>>

\* A substitute already has the records from an earlier recovery. It persists the new fence epoch and reports its
\* length. In Replication.tla only nodes that lacked records reply.
SubstituteReportsLength(e, n) ==
    /\ ~Sealed
    /\ up[n]
    /\ n \notin ReplicaSet \/ wiped[n]
    /\ fenceEpoch[n] <= e
    /\ log[n] # <<>>
    /\ \E end \in Ends(e) \cup LossEnds(e) : end > 0
    /\ fenceEpoch' = [fenceEpoch EXCEPT ![n] = e]
    /\ replies' = replies \cup {[epoch |-> e, node |-> n, kind |-> "Stored", len |-> Len(log[n])]}
    /\ UNCHANGED <<metadata, log, fsynced, suspect, wiped, rebooted, process, sent, acks, clients, faults>>

\* The recoverer proposes the seal as soon as the replies show that the segment is empty. Replication.tla also requires
\* replies from W replicas, so with two replicas it would wait for both.
RecovererClosesEmpty(e) ==
    /\ ~Sealed
    /\ \A p \in props : p.epoch # e
    /\ 0 \in Ends(e)
    /\ props' = props \cup {[epoch |-> e, count |-> 0, replicas |-> Holders(e, 0), loss |-> FALSE]}
    /\ UNCHANGED <<hist, disks, process, messages, clients, faults>>

NextAsBuilt ==
    \/ Next
    \/ \E e \in 2..MaxEpoch :
         \/ RecovererClosesEmpty(e)
         \/ \E n \in Node : ReplicaStoresLateWriteBack(e, n) \/ SubstituteReportsLength(e, n)

SpecAsBuilt == Init /\ [][NextAsBuilt]_vars
=============================================================================
