-------------------------- MODULE SegmentChainAsBuilt -------------------------
(********************************************************************************************************)
(* SegmentChain.tla plus the steps that trace checking found in the code.                               *)
(********************************************************************************************************)
EXTENDS SegmentChain

\* Replaces QuorumUp: a quorum's answers count even if those nodes are down when the answers arrive or are used.
QuorumHasAnswered == TRUE

\* Every past and current incarnation.
Incarnations == {r \in [node : Node, incarnation : 0..Crashes] : r.incarnation < incarnation[r.node] \/ (r.incarnation = incarnation[r.node] /\ r.node \in up)}

\* The Raft leader picks the next leader or the recoverer when it appends the proposal. It may pick any incarnation with
\* a valid lease, even a dead one. SegmentChain.tla always picks the next live node of the ring.
AppliesWith(c, who) ==
    /\ c.t \in {"BeginSeal", "SealAndOpen"}
    /\ ApplyOne([c EXCEPT !.who = who])

\* An empty segment is also sealed, when it is old or its leader is being decommissioned.
DrainEmpty(s) ==
    /\ Led(s)
    /\ seg[s].st = "open"
    /\ seg[s].asg = 0
    /\ Tip(M(Ldr(s))) < MaxSegments
    /\ seg' = [seg EXCEPT ![s].st = "draining"]
    /\ UNCHANGED <<Local, flight, high>>

\* A recovery with too few exact answers seals the remaining records and reports possible data loss.
RecoverRest(n, count) ==
    LET s == Tip(M(n))
        g == M(n).chain[s]
    IN /\ n \in up /\ g.st = "Sealing" /\ g.rec = Me(n)
       /\ count <= seg[s].asg
       /\ Propose([SealAndOpen(s, g.epoch, count, NoProcess, NoCursors) EXCEPT !.t = "SealRest"])
       /\ UNCHANGED <<Local, seg, high>>

\* After that seal the guarantees cover the remaining records. Offsets continue after a gap, which readers skip.
AppliesRest(c, who) ==
    LET m == Effect(Now, [c EXCEPT !.t = "SealAndOpen", !.who = who])
        Rest(g) == [g EXCEPT !.stored = c.count, !.tail = IF g.tail > c.count THEN c.count ELSE g.tail, !.fence = c.epoch]
    IN /\ c.t = "SealRest"
       /\ m # Now
       /\ metas' = Append(metas, m)
       /\ seg' = Append([seg EXCEPT ![c.seg] = Rest(@)], SegInit(m.chain[Tip(m)].e0))
       /\ UNCHANGED <<view, flight, up, incarnation, high, rd, sus, seeker, stale>>

NextAsBuilt ==
    \/ Next
    \/ \E n \in Node, count \in 0..MaxRecords : RecoverRest(n, count)
    \/ \E c \in flight, who \in Incarnations : AppliesWith(c, who) \/ AppliesRest(c, who)
    \/ \E s \in Segs : DrainEmpty(s)

\* Bounds the model to one failover and its aftermath, since dead incarnations could be picked indefinitely.
FewEpochs == Now.chain[Tip(Now)].epoch <= 3

SpecAsBuilt == Init /\ [][NextAsBuilt]_vars
=============================================================================
