--------------------------- MODULE TraceReplication ---------------------------
(***************************************************************************)
(* Is what the code has done a behaviour of Replication.tla?               *)
(*                                                                         *)
(* The code writes down each step that it takes (engine/crates/common/src/sim/steps.rs); *)
(* scripts/tlc_tool/steps.py turns what concerns one segment into a        *)
(* sequence of the steps below. TLC goes through it: each one must be      *)
(* possible where it stands, and have the outcome that was written down.   *)
(* A trace is accepted if its end can be reached.                          *)
(*                                                                         *)
(* Many traces are checked at once, each from an initial state of its own. *)
(***************************************************************************)
EXTENDS ReplicationAsBuilt, Traces      \* Traces is written by the script: a sequence of traces

VARIABLES
    trace,          \* which one
    ahead           \* its steps that are still to come

\* What the metadata say after this step.
Later == hist'[Len(hist')]

\* A machine that had nothing of the segment loses nothing with its power: it is as if its process had crashed. (The
\* code knows that it never acknowledged anything, and its answer is exact.)
PowerFails(n) == MachineCrashes(n) \/ (log[n] = <<>> /\ acks[n] = 0 /\ ProcessCrashes(n))

\* A copy has told a recovery that it holds everything it was sent: with this step, or with the one before.
Has(e, n) ==
    \/ StandInSaysWhatItHas(e, n)
    \/ (\E r \in replies : r.epoch = e /\ r.node = n /\ r.len = Len(log[n])) /\ UNCHANGED vars

\* `s.at` is a length: after this step, if it is one that adds a record.
Takes(s) ==
    CASE s.do = "send"    -> Assigned = s.at - 1 /\ LeaderAssigns
      [] s.do = "append"  -> Len(log[s.node]) = s.at - 1 /\ ReplicaAppends(s.node)
      [] s.do = "flush"   -> Len(log[s.node]) = s.at /\ ReplicaFlushes(s.node)
      [] s.do = "ack"     -> acked = s.at - 1 /\ LeaderAcks
      [] s.do = "close"   -> acked = s.at /\ LeaderProposesSealAndOpen
      [] s.do = "begin"   -> BeginSeal /\ Later.epoch = s.epoch
      [] s.do = "fence"   -> /\ Answer(s.node) = s.kind
                             /\ s.kind # "Unknown" => Len(log[s.node]) = s.at
                             /\ ReplicaFences(s.epoch, s.node)
      [] s.do = "copy"    -> Len(log[s.node]) = s.at - 1 /\ (ReplicaTakesCopy(s.epoch, s.node) \/ ReplicaTakesLateCopy(s.epoch, s.node))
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
      \* (It may have promised more, to a recovery that has not heard of it.)
      [] s.do = "found"   -> Len(log[s.node]) = s.at /\ promised[s.node] <= s.epoch /\ UNCHANGED vars
      \* The leader finds a copy whole, and its message may arrive or not. More may have been assigned when it does.
      [] s.do = "whole"   -> DoubtIsCleared(s.node) \/ UNCHANGED vars
      [] s.do = "cleared" -> ~doubt[s.node] /\ UNCHANGED vars

\* Steps that nobody writes down, each only right before the one that shows it.
Unseen(s) ==
    \/ s.do = "start" /\ NodeMarksDoubt(s.node)
    \* a record was in the file, and its flush had not returned, when the node crashed
    \/ s.do \in {"process", "power"} /\ Synced /\ ReplicaAppends(s.node)

TraceInit ==
    /\ Init
    /\ LET all == Traces IN \E i \in 1..Len(all) : trace = i /\ ahead = all[i]

TraceNext ==
    /\ ahead # <<>>
    /\ \/ Takes(Head(ahead)) /\ ahead' = Tail(ahead)
       \/ Unseen(Head(ahead)) /\ ahead' = ahead
    /\ trace' = trace

\* Always true: tells the script how far each trace is possible.
Told == PrintT(<<trace, Len(ahead)>>)
=============================================================================
