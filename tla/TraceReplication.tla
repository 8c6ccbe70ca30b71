--------------------------- MODULE TraceReplication ---------------------------
(********************************************************************************************************)
(* Checks that traces of the code are behaviours of Replication.tla.                                    *)
(*                                                                                                      *)
(* The simulation logs every protocol step (engine/crates/common/src/sim/steps.rs), and                 *)
(* tla/tools/tlc_tool/steps.py turns the steps of one segment into a trace. TLC replays it: each step   *)
(* must be enabled and have the logged outcome. A trace is accepted if TLC reaches its end.             *)
(*                                                                                                      *)
(* One TLC run checks many traces, each from its own initial state.                                     *)
(********************************************************************************************************)
EXTENDS ReplicationAsBuilt, Traces      \* Traces is written by the script: a sequence of traces

VARIABLES
    trace,          \* index of the trace
    ahead           \* its remaining steps

\* What the metadata say after this step.
Later == hist'[Len(hist')]

\* For a machine with no records of the segment, a power failure is equivalent to a process crash. The code knows that
\* it never acknowledged anything, and answers exactly.
PowerFails(n) == MachineCrashes(n) \/ (log[n] = <<>> /\ acks[n] = 0 /\ ProcessCrashes(n))

\* A replica has confirmed to a recovery that it holds everything it was sent, in this step or the previous one.
Has(e, n) ==
    \/ SubstituteReportsLength(e, n)
    \/ (\E r \in replies : r.epoch = e /\ r.node = n /\ r.len = Len(log[n])) /\ UNCHANGED vars

\* `s.at` is a length: after this step, if it is one that adds a record.
Replay(s) ==
    CASE s.do = "send"    -> Assigned = s.at - 1 /\ LeaderAssigns
      [] s.do = "append"  -> Len(log[s.node]) = s.at - 1 /\ ReplicaAppends(s.node)
      [] s.do = "flush"   -> Len(log[s.node]) = s.at /\ ReplicaFsyncs(s.node)
      [] s.do = "ack"     -> acked = s.at - 1 /\ LeaderAcks
      [] s.do = "close"   -> acked = s.at /\ LeaderProposesSealAndOpen
      [] s.do = "begin"   -> BeginSeal /\ Later.epoch = s.epoch
      [] s.do = "fence"   -> /\ Answer(s.node) = s.kind
                             /\ s.kind # "Unknown" => Len(log[s.node]) = s.at
                             /\ ReplicaFences(s.epoch, s.node)
      [] s.do = "copy"    -> Len(log[s.node]) = s.at - 1 /\ (ReplicaStoresWriteBack(s.epoch, s.node) \/ ReplicaStoresLateWriteBack(s.epoch, s.node))
      [] s.do = "has"     -> Has(s.epoch, s.node)
      [] s.do = "propose" -> /\ RecovererProposesSealAndOpen(s.epoch) \/ (s.at = 0 /\ RecovererClosesEmpty(s.epoch))
                             /\ \E p \in props' \ props : p.count = s.at /\ p.loss = s.loss /\ s.holders \subseteq p.replicas
      [] s.do = "sealed"  -> SealAndOpenApplies /\ Later.epoch = s.epoch /\ Later.count = s.at /\ Later.loss = s.loss
      [] s.do = "end"     -> /\ Sealed /\ Now.count = s.at
                             /\ IF Len(log[s.node]) > s.at THEN ReplicaAppliesSeal(s.node) ELSE UNCHANGED vars
      [] s.do = "process" -> ProcessCrashes(s.node)
      [] s.do = "power"   -> PowerFails(s.node)
      [] s.do = "disk"    -> DiskIsLost(s.node)
      [] s.do = "start"   -> NodeStarts(s.node)
      \* The code may have a higher fence epoch, from a recovery that never received its answer.
      [] s.do = "found"   -> Len(log[s.node]) = s.at /\ fenceEpoch[s.node] <= s.epoch /\ UNCHANGED vars
      \* The leader finds a replica complete. Its message may be lost, or arrive after more records were assigned.
      [] s.do = "whole"   -> SuspectIsCleared(s.node) \/ UNCHANGED vars
      [] s.do = "cleared" -> ~suspect[s.node] /\ UNCHANGED vars

\* Steps that are not logged. Each is allowed only directly before the step that implies it.
Unlogged(s) ==
    \/ s.do = "start" /\ NodeMarksSuspect(s.node)
    \* the node crashed after writing a record and before its fsync returned
    \/ s.do \in {"process", "power"} /\ Synced /\ ReplicaAppends(s.node)

TraceInit ==
    /\ Init
    /\ LET all == Traces IN \E i \in 1..Len(all) : trace = i /\ ahead = all[i]

TraceNext ==
    /\ ahead # <<>>
    /\ \/ Replay(Head(ahead)) /\ ahead' = Tail(ahead)
       \/ Unlogged(Head(ahead)) /\ ahead' = ahead
    /\ trace' = trace

\* Always true. Reports to the script how far each trace has been replayed.
PrintProgress == PrintT(<<trace, Len(ahead)>>)
=============================================================================
