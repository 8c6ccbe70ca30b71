--------------------------- MODULE FollowerReads ---------------------------
(********************************************************************************************************)
(* A consumer that fetches from any replica (KIP-392) gets only committed records, skips none, and is   *)
(* never told that an offset is out of range while the log has it. No trace of the code is checked.     *)
(*                                                                                                      *)
(* Each node has its own, possibly old, view of the chain, and its own idea of the high watermark:      *)
(*                                                                                                      *)
(*   offset     0     1     2     3                                                                     *)
(*   leader     x     x     x     x        committed = 3                                                *)
(*   follower   x     x     x              known = 2: it serves 0 and 1, lets a consumer wait at 2,     *)
(*                                         and leaves later offsets to the leader                       *)
(*                                                                                                      *)
(* A fetch takes two steps, the read and the check of the node's role, with any pause in between.       *)
(* Replication.tla shows that a recovery keeps the committed records, and Lease.tla that a node can     *)
(* check whether it leads. This specification assumes both.                                             *)
(********************************************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    Nodes,
    MaxOffset,      \* bound on the length of the log
    MaxSegments,    \* bound on the number of segments
    MaxRemoved      \* bound on the number of records that compaction removes

VARIABLES
    chain,          \* in the metadata: the [base, leader] of each segment; all but the last are sealed
    committed,      \* the high watermark
    removed,        \* the offsets that compaction has removed
    view,           \* per node, the number of segments that it has applied
    stored,         \* per node, the end of its replica of the last segment in its view
    known,          \* per node, the high watermark that it has received for that segment
    fetch           \* the fetch in progress, or its answer

vars == <<chain, committed, removed, view, stored, known, fetch>>

Min(S) == CHOOSE x \in S : \A y \in S : x <= y
Open == Len(chain)
Leader == chain[Open].leader
Base(n) == chain[view[n]].base
BelievesItLeads(n) == chain[view[n]].leader = n
\* What the lease and the metadata confirm.
Leads(n) == view[n] = Open /\ Leader = n
Written == IF Leads(Leader) THEN stored[Leader] ELSE chain[Open].base
CommittedEnd(s) == IF s = Open THEN committed ELSE chain[s + 1].base
SegmentOf(o, last) == CHOOSE s \in 1..last : chain[s].base <= o /\ (s = last \/ o < chain[s + 1].base)
Idle == [kind |-> "idle"]

Init ==
    /\ chain = <<[base |-> 0, leader |-> CHOOSE n \in Nodes : TRUE]>>
    /\ committed = 0 /\ removed = {} /\ fetch = Idle
    /\ view = [n \in Nodes |-> 1] /\ stored = [n \in Nodes |-> 0] /\ known = [n \in Nodes |-> 0]

\* The leader appends a record, or a follower receives one. A deposed leader may still append.
Stores(n) ==
    /\ stored[n] < MaxOffset
    /\ BelievesItLeads(n) \/ view[n] < Open \/ stored[n] < Written
    /\ stored' = [stored EXCEPT ![n] = @ + 1]
    /\ UNCHANGED <<chain, committed, removed, view, known, fetch>>

\* The quorum need not include any particular follower.
Commits ==
    /\ committed < Written /\ committed' = committed + 1
    /\ known' = [known EXCEPT ![Leader] = committed']
    /\ UNCHANGED <<chain, removed, view, stored, fetch>>

\* Any high watermark that was ever sent arrives. The lowest one stands for a restart.
Learns(n) ==
    /\ ~Leads(n)
    /\ \E end \in Base(n)..CommittedEnd(view[n]) : known' = [known EXCEPT ![n] = end]
    /\ UNCHANGED <<chain, committed, removed, view, stored, fetch>>

\* A rollover or a recovery. The next segment reuses the offsets of the records that are cut off.
Seals ==
    /\ Open < MaxSegments
    /\ \E end \in committed..Written, next \in Nodes :
        chain' = Append(chain, [base |-> end, leader |-> next]) /\ committed' = end
    /\ UNCHANGED <<removed, view, stored, known, fetch>>

KnownAfterSeal(n, base) == base
Applies(n) ==
    /\ view[n] < Open /\ view' = [view EXCEPT ![n] = @ + 1]
    /\ LET base == chain[view'[n]].base
       IN  stored' = [stored EXCEPT ![n] = base] /\ known' = [known EXCEPT ![n] = KnownAfterSeal(n, base)]
    /\ UNCHANGED <<chain, committed, removed, fetch>>

Compacts ==
    /\ Cardinality(removed) < MaxRemoved
    /\ \E o \in 0..(chain[Open].base - 1) : removed' = removed \cup {o}
    /\ UNCHANGED <<chain, committed, view, stored, known, fetch>>

----------------------------------------------------------------------------
End(n) == Min({stored[n], known[n]})
\* A read in a sealed segment passes over removed records, but not over the end that the node knows.
HoleEnd(n, o) == Min({x \in o..Base(n) : x \notin removed \/ x = Base(n)})
MayWaitAt(n, o) == o = End(n) /\ o = known[n]

\* The consumer may have its offset from any node, so it asks for any that the log has reached.
Reads(n, o) ==
    /\ fetch = Idle
    /\ LET Result(kind, next) == [kind |-> kind, node |-> n, view |-> view[n], offset |-> o, next |-> next]
       IN  fetch' = IF o < Base(n) /\ o \in removed THEN Result("empty", HoleEnd(n, o))
                    ELSE IF o < End(n) THEN Result("record", o + 1)
                    ELSE IF MayWaitAt(n, o) THEN Result("empty", o)
                    ELSE IF BelievesItLeads(n) /\ o > End(n) THEN Result("past the end", o)
                    ELSE Idle
    /\ UNCHANGED <<chain, committed, removed, view, stored, known>>

\* Anything else is NOT_LEADER_OR_FOLLOWER, which the consumer retries.
MayReject(n) == Leads(n) /\ view[n] = fetch.view
Answers ==
    /\ fetch # Idle
    /\ fetch' = IF fetch.kind = "past the end" /\ MayReject(fetch.node)
                THEN [fetch EXCEPT !.kind = "out of range"] ELSE Idle
    /\ UNCHANGED <<chain, committed, removed, view, stored, known>>

\* Only a read that is past the end waits for a check. The others are answered before anything else happens.
Next ==
    \/ Answers
    \/ /\ fetch.kind \in {"idle", "past the end"}
       /\ \/ Commits \/ Seals \/ Compacts
          \/ \E n \in Nodes : Stores(n) \/ Learns(n) \/ Applies(n) \/ \E o \in 0..committed : Reads(n, o)
Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
\* A record that a consumer gets is committed in the segment from which it was read.
OnlyCommitted == fetch.kind = "record" => fetch.offset < CommittedEnd(SegmentOf(fetch.offset, fetch.view))

\* A consumer passes only offsets that it was given, or that compaction has removed.
NoneSkipped == fetch.kind = "empty" => fetch.offset..(fetch.next - 1) \subseteq removed

\* Every offset that is asked for exists.
NoFalseOutOfRange == fetch.kind # "out of range"

\* A consumer does not wait at a node that knows of a committed record at its offset.
NoBlindWait == fetch.kind = "empty" /\ fetch.next = fetch.offset => known[fetch.node] <= fetch.offset

\* Deliberately false: a follower serves a segment that it does not know to be sealed.
ReachStaleFollower == ~(fetch.kind = "record" /\ ~BelievesItLeads(fetch.node) /\ Base(fetch.node) <= fetch.offset
                        /\ fetch.view < Open)
=============================================================================
