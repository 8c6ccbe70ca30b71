---------------------------- MODULE SegmentChain ----------------------------
(********************************************************************************************************)
(* One partition as the metadata sees it: its chain of segments, how one segment ends and the next      *)
(* opens (rollover and failover), and the cursor of one reader group.                                   *)
(*                                                                                                      *)
(* Abstractions:                                                                                        *)
(*  - Raft is one log of commands. `metas` is the metadata after each command. Each node has applied a  *)
(*    prefix (view[n]), so a view can be stale but never wrong. A proposal in `flight` may be applied   *)
(*    at once, much later, several times, or never.                                                     *)
(*  - A segment's replicas are three numbers, as Replication.tla justifies: the leader has assigned     *)
(*    `asg` records, a write quorum has `stored` of them, and `tail` of them are acknowledged. After a  *)
(*    recovery has fenced the replicas, the old leader stores nothing more on a quorum, but may still   *)
(*    learn of earlier stores. The recovery picks a length between `stored` and `asg`, and stores it    *)
(*    on a quorum.                                                                                      *)
(*  - There are no leases: any node may be suspected at any time. Lease.tla covers them.                *)
(*  - One partition is enough: commands for different partitions share no data, and a command with a    *)
(*    list is equivalent to its entries in sequence.                                                    *)
(********************************************************************************************************)
EXTENDS Naturals, Sequences, FiniteSets

CONSTANTS
  MaxSegments,    \* no rollover starts once the chain is this long
  MaxRecords,     \* bound on records assigned
  MaxCrashes,     \* bound on process crashes
  MaxSuspicions,  \* failovers of a process that is in fact alive
  MaxSeeks,       \* SEEKs of the reader group
  MaxInFlight,    \* bound on proposals in flight at once
  MoveBound,      \* how far a cursor may run ahead of its durable position:
                  \* the model's "200 ms of uncommitted moves" (0: no GETs)
  Fetching        \* TRUE: a FETCH reader also follows the partition

\* Leadership rotates through a ring of three nodes. The first leader is always n1, so no symmetry remains.
Node == {"n1", "n2", "n3"}
Quorum == 2
NoProcess == [node |-> "-", incarnation |-> 0]

VARIABLES
  metas,   \* the metadata after each applied command, oldest first. States
           \* older than every node's view are dropped from the front.
  view,    \* view[n]: node n has applied up to metas[view[n]]
  flight,  \* proposals that may still be applied
  up,      \* nodes whose process runs
  incarnation, \* incarnation[n]: how often node n's process has crashed
  seg,     \* per segment: its records and its leader's memory (see SegInit)
  high,    \* per generation: the first offset that GET has not delivered
  rd,      \* the FETCH reader: segment, index in it, records read so far
  sus,     \* false suspicions so far
  seeker,  \* the process whose SEEK took effect last; it answers once its view shows that
  stale    \* has a command with an outdated basis ever changed anything?

vars == <<metas, view, flight, up, incarnation, seg, high, rd, sus, seeker, stale>>

---------------------------------------------------------------------------
(* Small helpers *)

Max(a, b) == IF a > b THEN a ELSE b
RECURSIVE SumCounts(_, _)
SumCounts(chain, s) == IF s = 0 THEN 0 ELSE chain[s].count + SumCounts(chain, s - 1)
Base(m, s) == SumCounts(m.chain, s - 1)   \* offset of segment s's record 0
RECURSIVE SumAsg(_)
SumAsg(k) == IF k = 0 THEN 0 ELSE seg[k].asg + SumAsg(k - 1)

Now  == metas[Len(metas)]        \* the true metadata
M(n) == metas[view[n]]           \* what node n believes
Tip(m) == Len(m.chain)           \* the newest segment's number
Me(n) == [node |-> n, incarnation |-> incarnation[n]]
QuorumUp == Cardinality(up) >= Quorum

\* The leader or recoverer that the Raft leader picks: the next live node after x, or x if no other node is up.
Succ(n) == CASE n = "n1" -> "n2" [] n = "n2" -> "n3" [] n = "n3" -> "n1"
NextLive(x) == CASE Succ(x) \in up       -> Me(Succ(x))
                 [] Succ(Succ(x)) \in up -> Me(Succ(Succ(x)))
                 [] OTHER                -> Me(x)

\* A segment's metadata. e0 is the epoch at which it was opened and its leader writes; epoch rises with each BeginSeal.
Opened(who, e) == [st |-> "Open", ldr |-> who, rec |-> NoProcess, e0 |-> e, epoch |-> e, count |-> 0]

\* A segment's records, and its leader's in-memory state (st, by, gen and pos, which a crash loses). st is "none" (no
\* writer), "open", "draining" (no longer assigns) or "sent" (has proposed SealAndOpen).
SegInit(e) == [asg |-> 0, stored |-> 0, tail |-> 0, fence |-> 0, end |-> 0, e0 |-> e,
               st |-> "none", by |-> NoProcess, gen |-> 0, pos |-> 0, writers |-> {}]

Init ==
  /\ metas = <<[chain |-> <<Opened([node |-> "n1", incarnation |-> 0], 1)>>, cur |-> [gen |-> 1, pos |-> 0]]>>
  /\ view = [n \in Node |-> 1]
  /\ flight = {}
  /\ up = Node
  /\ incarnation = [n \in Node |-> 0]
  /\ seg = <<SegInit(1)>>
  /\ high = [g \in 1..(MaxSeeks + 1) |-> 0]
  /\ rd = [seg |-> 1, idx |-> 0, n |-> 0]
  /\ sus = 0
  /\ seeker = NoProcess
  /\ stale = FALSE

---------------------------------------------------------------------------
\* The state machine (engine/crates/metadata/src/state/). Every change is a compare-and-set on the newest segment's
\* number and epoch.

\* Cursors only advance, and only within their generation, so a delayed CommitCursors cannot move one back.
Advanced(cur, c) == IF c.gen = cur.gen /\ c.pos > cur.pos THEN c ELSE cur

Effect(m, c) ==
  LET s == Tip(m)
      g == m.chain[s]
  IN CASE c.t = "BeginSeal" /\ c.seg = s /\ c.epoch = g.epoch ->
            [m EXCEPT !.chain[s] = [g EXCEPT !.st = "Sealing", !.epoch = g.epoch + 1, !.rec = c.who]]
       [] c.t = "SealAndOpen" /\ c.seg = s /\ c.epoch = g.epoch ->
            [chain |-> Append([m.chain EXCEPT ![s] =
                          [g EXCEPT !.st = "Sealed", !.count = c.count, !.ldr = NoProcess, !.rec = NoProcess]],
                          Opened(c.who, g.epoch + 1)),
             cur |-> IF g.st = "Open" THEN Advanced(m.cur, c.cur) ELSE m.cur]
       [] c.t = "CommitCursors" /\ c.seg = s /\ c.epoch = g.epoch /\ g.st = "Open" ->
            [m EXCEPT !.cur = Advanced(m.cur, c.cur)]
       [] c.t = "Seek" /\ c.seg = s /\ c.epoch = g.epoch /\ g.st = "Open" /\ c.cur.gen = m.cur.gen ->
            [m EXCEPT !.cur = [gen |-> m.cur.gen + 1, pos |-> c.cur.pos]]
       [] OTHER -> m

\* TRUE if the proposer knew the newest segment, epoch and (where relevant) generation. Only S8 uses this, not Effect.
Basis(m, c) == /\ c.seg = Tip(m) /\ c.epoch = m.chain[Tip(m)].epoch
               /\ c.t \in {"CommitCursors", "Seek"} => c.cur.gen = m.cur.gen

(* Raft commits one proposal, which stays in flight: it may come again.    *)
ApplyOne(c) ==
  LET m == Effect(Now, c) IN
  /\ QuorumUp
  /\ m # Now
  /\ metas' = Append(metas, m)
  /\ seg' = IF Tip(m) > Len(seg) THEN Append(seg, SegInit(m.chain[Tip(m)].e0)) ELSE seg
  /\ high' = IF c.t = "Seek" THEN [high EXCEPT ![m.cur.gen] = m.cur.pos] ELSE high
  /\ seeker' = IF c.t # "Seek" THEN seeker
               ELSE IF c.who.node \in up /\ incarnation[c.who.node] = c.who.incarnation THEN c.who ELSE NoProcess
  /\ stale' = (stale \/ ~Basis(Now, c))
  /\ UNCHANGED <<view, flight, up, incarnation, rd, sus>>

ApplyKind(t) == \E c \in flight : c.t = t /\ ApplyOne(c)
Apply == \E c \in flight : ApplyOne(c)

\* A proposal is lost, or its last duplicate has been applied.
LoseOne(c) ==
  /\ flight' = flight \ {c}
  /\ UNCHANGED <<metas, view, up, incarnation, seg, high, rd, sus, seeker, stale>>

Lose == \E c \in flight : LoseOne(c)
LoseIdle == \E c \in flight : Effect(Now, c) = Now /\ LoseOne(c)

Propose(c) == Cardinality(flight \cup {c}) <= MaxInFlight /\ c \notin flight /\ flight' = flight \cup {c}

BeginSeal(s, e, who) == [t |-> "BeginSeal", seg |-> s, epoch |-> e, who |-> who]
SealAndOpen(s, e, count, who, cur) ==
  [t |-> "SealAndOpen", seg |-> s, epoch |-> e, count |-> count, who |-> who, cur |-> cur]
CommitCmd(s, e, cur) == [t |-> "CommitCursors", seg |-> s, epoch |-> e, cur |-> cur]
SeekCmd(s, e, cur, who) == [t |-> "Seek", seg |-> s, epoch |-> e, cur |-> cur, who |-> who]
NoCursors == [gen |-> 0, pos |-> 0]    \* what a recoverer carries: nothing

---------------------------------------------------------------------------
(* Views, crashes, restarts *)

Least(f) == CHOOSE i \in {f[n] : n \in Node} : \A n \in Node : i <= f[n]
SetView(v) == LET low == Least(v) IN
  /\ metas' = SubSeq(metas, low, Len(metas))
  /\ view' = [n \in Node |-> v[n] - low + 1]

\* Node n applies the next command. A leader that sees a new cursor generation continues from that cursor.
Advance(n) ==
  /\ n \in up /\ view[n] < Len(metas)
  /\ SetView([view EXCEPT ![n] = @ + 1])
  /\ LET cur == metas[view[n] + 1].cur IN
     seg' = [s \in 1..Len(seg) |-> IF seg[s].by = Me(n) /\ seg[s].gen < cur.gen
                                   THEN [seg[s] EXCEPT !.gen = cur.gen, !.pos = cur.pos]
                                   ELSE seg[s]]
  /\ UNCHANGED <<flight, up, incarnation, high, rd, sus, seeker, stale>>

Crashes == incarnation["n1"] + incarnation["n2"] + incarnation["n3"]

\* The process dies and loses its in-memory leader state.
Forget(g) == [g EXCEPT !.st = "none", !.by = NoProcess, !.gen = 0, !.pos = 0]
Crash(n) ==
  /\ n \in up /\ Crashes < MaxCrashes
  /\ up' = up \ {n}
  /\ incarnation' = [incarnation EXCEPT ![n] = @ + 1]
  /\ seg' = [s \in 1..Len(seg) |-> IF seg[s].by = Me(n) THEN Forget(seg[s]) ELSE seg[s]]
  /\ seeker' = IF seeker = Me(n) THEN NoProcess ELSE seeker
  /\ UNCHANGED <<metas, view, flight, high, rd, sus, stale>>

\* The node restarts as a new incarnation. Applied state need not be durable, so its view may be an older prefix.
Restart(n) ==
  /\ n \notin up
  /\ up' = up \cup {n}
  /\ \E v \in 1..view[n] : SetView([view EXCEPT ![n] = v])
  /\ UNCHANGED <<flight, incarnation, seg, high, rd, sus, seeker, stale>>

---------------------------------------------------------------------------
\* The leader of a segment (engine/crates/partitions/src/append/mod.rs)

Segs == 1..(MaxSegments + MaxCrashes + MaxSuspicions)   \* TypeOK makes sure that there are never more
Led(s) == s <= Len(seg) /\ seg[s].by # NoProcess \* by a live process: a crash resets `by`
Ldr(s) == seg[s].by.node
Local == <<metas, view, up, incarnation, rd, sus, seeker, stale>> \* untouched by most leader steps

\* A process starts to lead a segment that the metadata opened for its own incarnation. Naming only the node would let a
\* restarted process continue a segment that its predecessor has written to.
MayOpen(n, g) == g.st = "Open" /\ g.ldr = Me(n)
Open(n) ==
  LET s == Tip(M(n)) IN
  /\ n \in up /\ MayOpen(n, M(n).chain[s]) /\ seg[s].st = "none"
  /\ seg' = [seg EXCEPT ![s] = [@ EXCEPT !.st = "open", !.by = Me(n), !.writers = @ \cup {Me(n)},
                                         !.gen = M(n).cur.gen, !.pos = M(n).cur.pos]]
  /\ UNCHANGED <<Local, flight, high>>

\* The leader assigns the next index to a PUT. It does not consult the metadata, because it may be paused for any time
\* after such a check.
MayAssign(g) == g.st = "open"
Assign(s) ==
  /\ Led(s) /\ MayAssign(seg[s]) /\ SumAsg(Len(seg)) < MaxRecords
  /\ seg' = [seg EXCEPT ![s].asg = @ + 1]
  /\ UNCHANGED <<Local, flight, high>>

\* The next record reaches a write quorum, even if its leader has died. This is impossible once a quorum is fenced at a
\* newer epoch (Replication.tla).
Unfenced(g) == g.fence <= g.e0
Store(s) ==
  /\ s <= Len(seg) /\ QuorumUp /\ seg[s].stored < seg[s].asg /\ Unfenced(seg[s])
  /\ seg' = [seg EXCEPT ![s].stored = @ + 1]
  /\ UNCHANGED <<Local, flight, high>>

\* The leader learns of the store and acknowledges it, possibly long after a fence or the seal.
Ack(s) ==
  /\ Led(s) /\ seg[s].st \in {"open", "draining"} /\ seg[s].tail < seg[s].stored
  /\ seg' = [seg EXCEPT ![s].tail = @ + 1]
  /\ UNCHANGED <<Local, flight, high>>

\* Rollover, first step: the segment is full (in records or bytes) or under-replicated.
Drain(s) == LET n == Ldr(s) IN
  /\ Led(s) /\ seg[s].st = "open" /\ seg[s].asg > 0 /\ Tip(M(n)) < MaxSegments
  /\ seg' = [seg EXCEPT ![s].st = "draining"]
  /\ UNCHANGED <<Local, flight, high>>

\* Second step: everything in flight is committed, so the leader proposes the seal with the count and the cursors. The
\* same action repeats the proposal, for which the Raft leader may pick a different next leader.
ClosedFor(n, s) == Tip(M(n)) > s \/ M(n).chain[s].st # "Open"
SendSeal(s) == LET n == Ldr(s) IN
  /\ Led(s) /\ seg[s].st \in {"draining", "sent"} /\ ~ClosedFor(n, s)
  /\ seg[s].tail = seg[s].asg
  /\ Propose(SealAndOpen(s, seg[s].e0, seg[s].asg, NextLive(n), [gen |-> seg[s].gen, pos |-> seg[s].pos]))
  /\ seg' = [seg EXCEPT ![s].st = "sent"]
  /\ UNCHANGED <<Local, high>>

\* Alternatively, the records in flight do not commit, and the leader requests a recovery.
StallSeal(s) == LET n == Ldr(s) IN
  /\ Led(s) /\ seg[s].st = "draining" /\ ~ClosedFor(n, s) /\ seg[s].tail < seg[s].asg
  /\ Propose(BeginSeal(s, seg[s].e0, NextLive(n)))
  /\ UNCHANGED <<Local, seg, high>>

\* The leader's view shows that it has lost the segment. It answers NotLeader to every unacknowledged write and stops.
Leave(s) == LET n == Ldr(s) IN
  /\ Led(s) /\ ClosedFor(n, s)
  /\ seg' = [seg EXCEPT ![s] = Forget(seg[s])]
  /\ UNCHANGED <<Local, flight, high>>

---------------------------------------------------------------------------
\* Failover (engine/crates/lifecycle/src/recovery/ and engine/crates/raft/src/controller/)

Holder(g) == IF g.st = "Open" THEN g.ldr ELSE g.rec   \* the process responsible for the segment

\* Node p, acting as Raft leader on a possibly stale view, assigns the newest segment to a recoverer because its holder
\* is down or falsely suspected.
Suspect(p, real) ==
  LET s == Tip(M(p))
      g == M(p).chain[s]
      x == Holder(g).node
  IN /\ p \in up
     /\ IF real THEN x \notin up /\ sus' = sus
                ELSE x \in up /\ sus < MaxSuspicions /\ sus' = sus + 1
     /\ Propose(BeginSeal(s, g.epoch, NextLive(x)))
     /\ UNCHANGED <<metas, view, up, incarnation, seg, high, rd, seeker, stale>>

\* A restarted process finds that an earlier incarnation of its node leads or recovers the newest segment, and proposes
\* BeginSeal.
AskOwn(n) ==
  LET s == Tip(M(n))
      g == M(n).chain[s]
  IN /\ n \in up /\ Holder(g).node = n /\ Holder(g).incarnation # incarnation[n]
     /\ Propose(BeginSeal(s, g.epoch, Me(n)))
     /\ UNCHANGED <<Local, seg, high>>

\* The recoverer fences the set, picks an end, writes it back to a write quorum, and proposes the seal. Replication.tla
\* covers the intermediate steps. The recoverer decides only once per epoch and then repeats that proposal. If it
\* started over and found a longer replica, its write-back would put records on a quorum that its first proposal
\* truncates, and the deposed leader could acknowledge them.
MayDecide(g, e) == g.fence < e
Recover(n) ==
  LET s == Tip(M(n))
      g == M(n).chain[s]
      Seal(c) == Propose(SealAndOpen(s, g.epoch, c, NextLive(g.ldr.node), NoCursors))
  IN /\ n \in up /\ g.st = "Sealing" /\ g.rec = Me(n)
     /\ \/ /\ QuorumUp /\ MayDecide(seg[s], g.epoch)
           /\ \E c \in seg[s].stored..seg[s].asg :
                /\ seg' = [seg EXCEPT ![s].stored = c, ![s].end = c, ![s].fence = g.epoch]
                /\ Seal(c)
        \/ seg[s].fence = g.epoch /\ Seal(seg[s].end) /\ seg' = seg
     /\ UNCHANGED <<Local, high>>

---------------------------------------------------------------------------
\* The reader group's GET cursor, owned by the leader of the open segment (engine/crates/partitions/src/cursors/), and FETCH
\* (engine/crates/partitions/src/read/)

\* GET delivers the record at the cursor if it is committed, unless the cursor is too far ahead of its durable position
\* (then the code answers NotReady).
Deliver(s) ==
  LET n == Ldr(s)
      g == seg[s] IN
  /\ Led(s) /\ g.st \in {"open", "draining"}
  /\ g.pos < Base(M(n), s) + g.tail
  /\ g.pos < M(n).cur.pos + MoveBound
  /\ seg' = [seg EXCEPT ![s].pos = @ + 1]
  /\ high' = [high EXCEPT ![g.gen] = Max(@, g.pos + 1)]
  /\ UNCHANGED <<Local, flight>>

CommitCursors(s) == LET n == Ldr(s) IN
  /\ Led(s) /\ seg[s].st \in {"open", "draining"} /\ ~ClosedFor(n, s) /\ seg[s].pos > M(n).cur.pos
  /\ Propose(CommitCmd(s, seg[s].e0, [gen |-> seg[s].gen, pos |-> seg[s].pos]))
  /\ UNCHANGED <<Local, seg, high>>

\* SEEK also goes to the leader, which checks it against the high watermark.
Seek(s) == LET n == Ldr(s) IN
  /\ Led(s) /\ seg[s].st = "open" /\ seg[s].gen <= MaxSeeks
  /\ \E p \in {0, Base(M(n), s) + seg[s].tail} :
       Propose(SeekCmd(s, seg[s].e0, [gen |-> seg[s].gen, pos |-> p], Me(n)))
  /\ UNCHANGED <<Local, seg, high>>

\* FETCH at any node reads a sealed segment up to its count, and any other up to the high watermark.
FetchEnd(p, s) == IF M(p).chain[s].st = "Sealed" THEN M(p).chain[s].count ELSE seg[s].tail
Fetch(p) ==
  /\ Fetching /\ p \in up /\ rd.seg <= Tip(M(p))
  /\ IF rd.idx < FetchEnd(p, rd.seg)
     THEN rd' = [rd EXCEPT !.idx = @ + 1, !.n = @ + 1]
     ELSE M(p).chain[rd.seg].st = "Sealed" /\ rd' = [rd EXCEPT !.seg = @ + 1, !.idx = 0]
  /\ UNCHANGED <<metas, view, flight, up, incarnation, seg, high, sus, seeker, stale>>

---------------------------------------------------------------------------
LeaderStep(s) ==
  \/ Assign(s) \/ Ack(s) \/ Drain(s) \/ SendSeal(s) \/ StallSeal(s) \/ Leave(s)
  \/ Deliver(s) \/ CommitCursors(s) \/ Seek(s)

NodeStep(n) ==
  \/ Advance(n) \/ Open(n) \/ AskOwn(n) \/ Recover(n) \/ Fetch(n) \/ Crash(n) \/ Restart(n)
  \/ \E real \in BOOLEAN : Suspect(n, real)

Next ==
  \/ Apply \/ Lose
  \/ \E n \in Node : NodeStep(n)
  \/ \E s \in Segs : Store(s) \/ LeaderStep(s)

Spec == Init /\ [][Next]_vars

(********************************************************************************************************)
(* Fairness, needed only for liveness. WF (weak): a step that stays enabled is eventually taken. SF     *)
(* (strong): a step that is enabled infinitely often is eventually taken. Only Raft needs SF: it may    *)
(* lose a proposal many times, but not every time.                                                      *)
(*                                                                                                      *)
(* Nothing is assumed of Crash, false suspicions, Assign, Drain, Seek, or Lose of a proposal that could *)
(* still take effect. A crashed node restarts only if no quorum is up. Fairness applies to "some node", *)
(* never to a particular one.                                                                           *)
(********************************************************************************************************)
Fairness ==
  /\ SF_vars(ApplyKind("BeginSeal")) /\ SF_vars(ApplyKind("SealAndOpen")) /\ SF_vars(ApplyKind("CommitCursors"))
  /\ WF_vars(LoseIdle)
  /\ WF_vars(~QuorumUp /\ \E n \in Node : Restart(n))
  /\ WF_vars(\E n \in Node : Advance(n)) /\ WF_vars(\E n \in Node : Open(n))
  /\ WF_vars(\E n \in Node : AskOwn(n)) /\ WF_vars(\E n \in Node : Suspect(n, TRUE))
  /\ WF_vars(\E n \in Node : Recover(n)) /\ WF_vars(\E n \in Node : Fetch(n))
  /\ WF_vars(\E s \in Segs : Store(s))
  /\ WF_vars(\E s \in Segs : Ack(s)) /\ WF_vars(\E s \in Segs : SendSeal(s))
  /\ WF_vars(\E s \in Segs : Leave(s)) /\ WF_vars(\E s \in Segs : Deliver(s))
  /\ WF_vars(\E s \in Segs : CommitCursors(s))
FairSpec == Spec /\ Fairness

---------------------------------------------------------------------------
\* Safety (docs/correctness.md)

TypeOK ==
  /\ view \in [Node -> 1..Len(metas)] /\ up \subseteq Node
  /\ Len(seg) = Tip(Now) /\ Len(seg) \in Segs
  /\ \A s \in 1..Len(seg) : seg[s].tail <= seg[s].stored /\ seg[s].stored <= seg[s].asg
  /\ \A i \in 1..Len(metas) : \A s \in 1..Tip(metas[i]) :
       (metas[i].chain[s].st = "Sealed") = (s < Tip(metas[i]))

SealedSegs == 1..(Tip(Now) - 1)
CommittedEnd == Base(Now, Tip(Now)) + seg[Tip(Now)].stored   \* first offset not on a write quorum

(* S1, at this level: a sealed end never reaches past what a quorum holds. *)
S1 == \A s \in SealedSegs : Now.chain[s].count <= seg[s].stored

(* S2: a sealed count never changes; the chain only grows.  (A property of *)
(* steps: it compares the metadata before and after.)                      *)
S2 == [][ /\ Tip(Now') >= Tip(Now)
          /\ \A s \in SealedSegs : Now'.chain[s] = Now.chain[s] ]_vars

(* S3: nothing is acknowledged at or past a sealed end.                    *)
S3 == \A s \in SealedSegs : seg[s].tail <= Now.chain[s].count

\* S4: a partition has one writable segment. Neither the leader nor writes in flight can extend a sealed one.
CanGrow(g) == Unfenced(g) /\ (g.stored < g.asg \/ MayAssign(g))
S4 == \A s \in SealedSegs : ~CanGrow(seg[s])

\* S5, at this level: only one incarnation of one node ever writes to a segment. Replication.tla assumes this.
S5 == \A s \in 1..Len(seg) : Cardinality(seg[s].writers) <= 1

\* S6: FETCH sees only the committed prefix, at stable offsets: the n records it has read are the partition's first n.
S6 == /\ rd.seg <= Tip(Now)
      /\ rd.n = Base(Now, rd.seg) + rd.idx
      /\ rd.idx <= seg[rd.seg].stored
      /\ rd.seg < Tip(Now) => rd.idx <= Now.chain[rd.seg].count

(* S7, at this level: epochs rise along the chain, and in every change.    *)
S7 == /\ \A s \in SealedSegs : Now.chain[s].epoch < Now.chain[s + 1].e0
      /\ \A i \in 1..(Len(metas) - 1) :
           metas[i].chain[Tip(metas[i])].epoch <= metas[i+1].chain[Tip(metas[i])].epoch

(* S8: stale metadata never wins.                                          *)
S8 == ~stale

\* S10. Within a generation, cursors only advance. They never pass the high watermark or an undelivered record. A
\* failover redelivers a bounded number of records. An answered SEEK is in force at the current leader.
S10Advance == [][ Now'.cur.gen > Now.cur.gen \/ (Now'.cur.gen = Now.cur.gen /\ Now'.cur.pos >= Now.cur.pos) ]_vars
S10Tail == /\ Now.cur.pos <= CommittedEnd
           /\ \A s \in 1..Len(seg) : seg[s].by # NoProcess => seg[s].pos <= CommittedEnd
S10NoSkip == /\ Now.cur.pos <= high[Now.cur.gen]
             /\ \A s \in 1..Len(seg) : seg[s].by # NoProcess => seg[s].pos <= high[seg[s].gen]
S10Repeat == high[Now.cur.gen] <= Now.cur.pos + MoveBound
S10Seek == LET g == seg[Tip(Now)] IN
  (seeker # NoProcess /\ g.by # NoProcess /\ Now.chain[Tip(Now)].st = "Open") => g.gen >= M(seeker.node).cur.gen

---------------------------------------------------------------------------
\* Liveness. A model has finitely many writes, crashes and suspicions, so "X leads to Y" is equivalent to "infinitely
\* often, nothing waits for Y". In this form L1 to L4 fit into one property, Quiesces, which TLC checks much faster.

(* L1: a sealing segment gets sealed.                                      *)
NothingSealing == Now.chain[Tip(Now)].st = "Open"
L1 == []<>NothingSealing

\* L2: every assigned write ends: it is acknowledged, rejected when the leader steps down, or disconnected by a crash.
AllAnswered == \A s \in 1..Len(seg) : seg[s].tail = seg[s].asg \/ seg[s].by = NoProcess
L2 == []<>AllAnswered

(* L3: a rollover once begun completes, and the next leader takes over: the *)
(* newest segment is led by a live process in the end.                     *)
RolledOver == /\ \A s \in 1..Len(seg) : seg[s].st \notin {"draining", "sent"}
              /\ NothingSealing /\ seg[Tip(Now)].by \in {Me(n) : n \in up}
L3 == []<>RolledOver

(* L4: readers catch up: FETCH with everything acknowledged or sealed, the *)
(* group's durable cursor as well.                                         *)
AckedEnd == Base(Now, Tip(Now)) + seg[Tip(Now)].tail
CaughtUp == (Fetching => rd.n = AckedEnd) /\ (MoveBound > 0 => Now.cur.pos = AckedEnd)
L4 == []<>CaughtUp

Quiesces == []<>(NothingSealing /\ AllAnswered /\ RolledOver /\ CaughtUp)

(********************************************************************************************************)
(* Deliberately false: TLC must violate each of these, which shows that the model reaches the case.     *)
(********************************************************************************************************)
(* a failover: a segment was ended by a recovery with records in it *)
R_NoFailover == ~(\E s \in SealedSegs : seg[s].fence > 0 /\ Now.chain[s].count > 0)
(* an old leader acknowledges after the seal *)
R_NoLateAck == [][ \A s \in SealedSegs : seg'[s].tail = seg[s].tail ]_vars
\* two different SealAndOpen for the same segment are in flight at once
R_NoRepeatedSeal == ~(\E c, d \in flight : c # d /\ c.t = "SealAndOpen" /\ d.t = "SealAndOpen" /\ c.seg = d.seg)
\* a leader's SealAndOpen is still in flight after a recovery has won
R_NoLateLoser == ~(\E c \in flight : c.t = "SealAndOpen" /\ c.cur # NoCursors /\ c.seg < Tip(Now) /\ seg[c.seg].fence > 0)
(* a recovery seals more than was ever acknowledged *)
R_NoLongerEnd == ~(\E s \in SealedSegs : Now.chain[s].count > seg[s].tail)
(* an old leader still assigns in a segment that is sealed *)
R_NoStaleAssign == ~(\E s \in SealedSegs : seg[s].st = "open" /\ seg[s].asg > Now.chain[s].count)
\* a segment is opened for an incarnation that is already dead
R_NoDeadLeader == ~(Now.chain[Tip(Now)].st = "Open" /\ Now.chain[Tip(Now)].ldr.incarnation # incarnation[Now.chain[Tip(Now)].ldr.node])
(* after a failover the new leader's cursor is behind what was delivered *)
R_NoRepeat == ~(\E s \in 2..Len(seg) : seg[s].by # NoProcess /\ seg[s].pos < high[seg[s].gen])
(* a leader goes on delivering in an old generation *)
R_NoOldGeneration == ~(\E s \in 1..Len(seg) : seg[s].by # NoProcess /\ seg[s].gen < Now.cur.gen /\ seg[s].pos > 0)
(* leadership goes once round the ring without any failover *)
R_NoRotation == ~(Tip(Now) = 3 /\ seg[3].by = [node |-> "n3", incarnation |-> 0] /\ seg[1].fence = 0 /\ seg[2].fence = 0)
=============================================================================
