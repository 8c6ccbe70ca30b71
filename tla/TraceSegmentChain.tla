--------------------------- MODULE TraceSegmentChain --------------------------
(********************************************************************************************************)
(* Checks that traces of whole partitions are behaviours of SegmentChain.tla.                           *)
(*                                                                                                      *)
(* This works like TraceReplication.tla, but a trace covers every segment of a partition.               *)
(* tla/tools/tlc_tool/topics.py builds the traces.                                                      *)
(*                                                                                                      *)
(* SegmentChain.tla has no individual replicas: a quorum store and a recovery are one step each. This   *)
(* module tracks the replicas of the newest segment to check that those steps are justified.            *)
(********************************************************************************************************)
EXTENDS SegmentChainAsBuilt, TLC, Traces    \* Traces is written by the script: a sequence of traces

VARIABLES
    trace,          \* index of the trace
    ahead,          \* its remaining steps
    set,            \* the replica set of the newest segment
    quorum,         \* its write quorum
    held,           \* held[n]: records in node n's replica; a recovery may also write outside the set
    certain         \* certain[n]: the newest epoch at which n was fenced and reported an exact length

replicas == <<set, quorum, held, certain>>

\* The simulation has four nodes. These replace Node and Succ.
Nodes == {"n1", "n2", "n3", "n4"}
NextNode(n) == CASE n = "n1" -> "n2" [] n = "n2" -> "n3" [] n = "n3" -> "n4" [] n = "n4" -> "n1"

Nothing == [n \in Node |-> 0]
Newest == Len(seg)

\* The next record of the newest segment is stored on a quorum.
Due ==
    LET g == seg[Newest] IN
    /\ QuorumUp /\ g.stored < g.asg /\ Unfenced(g)
    /\ Cardinality({n \in set : held[n] > g.stored}) >= quorum

Named(s) == [node |-> s.who, incarnation |-> s.run]

Sealed(s) ==
    /\ s.seg = Newest
    /\ \E c \in flight : /\ c.t = (IF s.loss THEN "SealRest" ELSE "SealAndOpen") /\ c.seg = s.seg /\ c.epoch = s.epoch /\ c.count = s.at
                         /\ AppliesWith(c, Named(s)) \/ AppliesRest(c, Named(s))
    \* No offset is used twice, and offsets have a gap only after data loss.
    /\ IF s.loss THEN s.next >= seg[s.seg].asg ELSE s.next = s.at
    /\ set' = s.set /\ quorum' = s.quorum /\ held' = Nothing /\ certain' = Nothing

Fence(s) ==
    /\ s.seg = Newest
    /\ Now.chain[s.seg].epoch >= s.epoch /\ certain[s.node] <= s.epoch
    /\ certain' = [certain EXCEPT ![s.node] = s.epoch]
    /\ UNCHANGED <<vars, set, quorum, held>>

\* Nothing is lost if every write quorum includes a replica that answered exactly. In either case a quorum must hold all
\* remaining records.
Decide(s) ==
    /\ s.seg = Newest
    /\ s.loss = (Cardinality({n \in set : certain[n] >= s.epoch}) <= Cardinality(set) - quorum)
    /\ s.at = 0 \/ Cardinality({n \in Node : held[n] >= s.at}) >= quorum
    /\ IF s.loss THEN RecoverRest(s.node, s.at)
                 ELSE Recover(s.node) /\ seg'[s.seg].end = s.at /\ seg'[s.seg].fence = s.epoch
    /\ UNCHANGED replicas

\* Sets the length of node n's replica.
Has(n, length) == held' = [held EXCEPT ![n] = length] /\ UNCHANGED <<set, quorum, certain>>

Replay(s) ==
    CASE s.do = "create"  -> set' = s.set /\ quorum' = s.quorum /\ UNCHANGED <<vars, held, certain>>
      [] s.do = "send"    -> seg[s.seg].asg = s.at - 1 /\ Ldr(s.seg) = s.node /\ Assign(s.seg) /\ UNCHANGED replicas
      [] s.do = "ack"     -> seg[s.seg].tail = s.at - 1 /\ Ldr(s.seg) = s.node /\ Ack(s.seg) /\ UNCHANGED replicas
      [] s.do = "store"   -> /\ s.seg = Newest /\ s.start <= held[s.node] /\ s.at <= seg[s.seg].asg
                             /\ Has(s.node, s.at) /\ UNCHANGED vars
      \* A restarted node finds at least what it held. A preceding "lose" step removes what it may have lost.
      [] s.do = "found"   -> s.seg = Newest /\ held[s.node] <= s.at /\ Has(s.node, s.at) /\ UNCHANGED vars
      [] s.do = "close"   -> seg[s.seg].asg = s.at /\ Ldr(s.seg) = s.node /\ SendSeal(s.seg) /\ UNCHANGED replicas
      [] s.do = "begin"   -> /\ \E c \in flight : /\ c.t = "BeginSeal" /\ c.seg = s.seg /\ c.epoch = s.epoch - 1
                                                  /\ AppliesWith(c, Named(s))
                             /\ UNCHANGED replicas
      [] s.do = "fence"   -> Fence(s)
      [] s.do = "propose" -> Decide(s)
      [] s.do = "sealed"  -> Sealed(s)
      [] s.do = "end"     -> Tip(M(s.node)) > s.seg /\ M(s.node).chain[s.seg].count = s.at /\ UNCHANGED <<vars, replicas>>
      [] s.do = "crash"   -> Crash(s.node) /\ UNCHANGED replicas
      [] s.do = "start"   -> Restart(s.node) /\ metas'[view'[s.node]] = M(s.node) /\ UNCHANGED replicas
      [] s.do = "lose"    -> Has(s.node, 0) /\ UNCHANGED vars

\* TRUE if node n's view has not reached this epoch of segment s.
Behind(n, s, epoch) == Tip(M(n)) < s \/ (Tip(M(n)) = s /\ M(n).chain[s].epoch < epoch)

\* The proposer of a BeginSeal is not logged. Trying every node multiplies the states with each epoch, so one is picked if
\* possible. It must not be a node that lags, and later sends records or proposes a decision for an earlier epoch.
Proposers(s) ==
    LET Lags(n) == \E i \in DOMAIN ahead :
                      LET t == ahead[i] IN
                      /\ t.do \in {"send", "close", "propose"} /\ t.node = n /\ t.seg <= s.seg
                      /\ (t.do = "propose" /\ t.seg = s.seg) => t.epoch < s.epoch
        free == {n \in up : ~Lags(n)}
    IN IF free = {} THEN up ELSE {CHOOSE n \in free : \A m \in free : view[m] <= view[n]}

\* Steps that are not logged. Each is allowed only directly before the step that needs it.
Unlogged(s) ==
    CASE s.do = "send"    -> IF Behind(s.node, s.seg, 0) THEN Advance(s.node) ELSE Tip(M(s.node)) = s.seg /\ Open(s.node)
      [] s.do = "close"   -> \/ Behind(s.node, s.seg, 0) /\ Advance(s.node)
                             \/ Tip(M(s.node)) = s.seg /\ Open(s.node)
                             \/ Drain(s.seg) \/ DrainEmpty(s.seg)
      [] s.do = "begin"   -> \E n \in Proposers(s) : IF Behind(n, s.seg, s.epoch - 1) THEN Advance(n)
                                                     ELSE \E real \in BOOLEAN : Suspect(n, real)
      [] s.do = "propose" -> Behind(s.node, s.seg, s.epoch) /\ Advance(s.node)
      [] s.do = "end"     -> Behind(s.node, s.seg + 1, 0) /\ Advance(s.node)
      [] OTHER            -> FALSE

TraceInit ==
    /\ Init
    /\ set = {} /\ quorum = 0 /\ held = Nothing /\ certain = Nothing
    /\ LET all == Traces IN \E i \in 1..Len(all) : trace = i /\ ahead = all[i]

TraceNext ==
    /\ ahead # <<>>
    /\ IF Due THEN Store(Newest) /\ UNCHANGED <<replicas, ahead>>
       ELSE /\ "seg" \in DOMAIN Head(ahead) => Head(ahead).seg <= Newest
            /\ \/ Replay(Head(ahead)) /\ ahead' = Tail(ahead)
               \/ Unlogged(Head(ahead)) /\ UNCHANGED <<replicas, ahead>>
    /\ trace' = trace

\* Always true. Reports to the script how far each trace has been replayed.
PrintProgress == PrintT(<<trace, Len(ahead)>>)
=============================================================================
