---------------------------- MODULE StableReads ----------------------------
(********************************************************************************************************)
(* A read_committed consumer of one partition gets exactly the committed records, across rollovers,     *)
(* failovers and losses. This is the design; no trace of the code is checked.                           *)
(*                                                                                                      *)
(* A batch is committed if the next marker of its producer is a commit and no gap lies between them.    *)
(* Nodes evaluate that rule with one index per segment, which keeps the last of consecutive commits:    *)
(*                                                                                                      *)
(*   offset   1      2      3      4       5      6       7                                             *)
(*   log      batch  abort  batch  commit  batch  commit  batch                                         *)
(*   index           abort                        commit  open from here                                *)
(*                                                                                                      *)
(* Consumers stop at the last stable offset (LSO). Transactions.tla shows that each transaction gets    *)
(* its own marker, which this specification assumes.                                                    *)
(********************************************************************************************************)
EXTENDS Integers, Sequences

CONSTANTS
    Producers,
    MaxEntries,     \* bound on the length of the log
    MaxSegments,    \* bound on the number of segments
    MaxLosses       \* bound on the number of gaps

VARIABLES
    log,            \* entries [producer, kind, segment, fate]; a batch's fate is history: what the coordinator decided
    committed,      \* the last offset below the high watermark
    segment,        \* the open segment
    gaps,           \* the segments that a gap follows; its offsets have the kind "lost"
    stableBefore,   \* in the metadata: no transaction that starts before this offset is open
    loaded,         \* whether the leader has merged the indexes
    open,           \* the leader's first offset of each producer's transaction that has no marker; 0: none
    closing,        \* the leader's [first, marker] of each transaction whose marker is not committed
    owed,           \* per producer, the outcome that the coordinator resends until a marker is committed
    served,         \* history: the highest LSO of earlier leaders
    losses

vars == <<log, committed, segment, gaps, stableBefore, loaded, open, closing, owed, served, losses>>

Outcomes == {"commit", "abort"}
Max(S) == CHOOSE x \in S : \A y \in S : y <= x
Min(S) == CHOOSE x \in S : \A y \in S : x <= y
Offsets == 1..Len(log)
Batches == {o \in Offsets : log[o].kind = "batch"}
Markers(p) == {o \in Offsets : log[o].kind \in Outcomes /\ log[o].producer = p}
HasGap(from, to) == \E s \in gaps : log[from].segment <= s /\ s < to
NoneOpen == [p \in Producers |-> 0]

\* The rule, applied to the whole log.
Rule(o) ==
    LET later == {m \in Markers(log[o].producer) : m > o}
    IN  IF later = {} THEN (IF HasGap(o, segment) THEN "abort" ELSE "open")
        ELSE IF HasGap(o, log[Min(later)].segment) THEN "abort" ELSE log[Min(later)].kind

----------------------------------------------------------------------------
(* The index of segment s, and what nodes compute from it. *)

IndexedMarkers(s, p) ==
    LET all == {m \in Markers(p) : log[m].segment = s}
        IsMerged(m) == LET later == {x \in all : x > m}
                       IN  log[m].kind = "commit" /\ later # {} /\ log[Min(later)].kind = "commit"
    IN  {m \in all : ~IsMerged(m)}
IndexedOpen(s, p) ==
    LET tail == {o \in Batches : /\ log[o].segment = s /\ log[o].producer = p
                                 /\ \A m \in Markers(p) : log[m].segment = s => m < o}
    IN  IF tail = {} THEN 0 ELSE Min(tail)

\* The serving node believes that segment `last` is open, and gets that index from the leader.
Usable(m) == TRUE
EndsAtGap(s) == s \in gaps
IsLast(s, last) == s = last
RECURSIVE Lookup(_, _, _)
Lookup(o, s, last) ==
    LET later == {m \in IndexedMarkers(IF s = last THEN segment ELSE s, log[o].producer) : m > o /\ Usable(m)}
    IN  IF later # {} THEN log[Min(later)].kind
        ELSE IF EndsAtGap(s) THEN "abort"
        ELSE IF IsLast(s, last) THEN "open"
        ELSE Lookup(o, s + 1, last)

RECURSIVE Merge(_, _, _)
Merge(p, s, first) ==
    IF s = segment THEN first
    ELSE Merge(p, s + 1, IF s \in gaps THEN 0
                         ELSE IF first = 0 \/ IndexedMarkers(s, p) # {} THEN IndexedOpen(s, p) ELSE first)

Unstable == {open[p] : p \in Producers} \cup {c.first : c \in closing}
LSO == Min((Unstable \ {0}) \cup {committed + 1})

----------------------------------------------------------------------------
Init ==
    /\ log = <<>> /\ committed = 0 /\ segment = 1 /\ gaps = {} /\ stableBefore = 1
    /\ loaded = TRUE /\ open = NoneOpen /\ closing = {}
    /\ owed = [p \in Producers |-> "none"] /\ served = 1 /\ losses = 0

Entry(p, kind) == [producer |-> p, kind |-> kind, segment |-> segment, fate |-> "none"]
Undecided(p) == {o \in Offsets : log[o].producer = p /\ log[o].fate = "none"}

AppendsBatch(p) ==
    /\ loaded /\ Len(log) < MaxEntries /\ owed[p] = "none"
    /\ log' = Append(log, Entry(p, "batch"))
    /\ open' = [open EXCEPT ![p] = IF @ = 0 THEN Len(log') ELSE @]
    /\ UNCHANGED <<committed, segment, gaps, stableBefore, loaded, closing, owed, served, losses>>

AppendsMarker(p, outcome) ==
    /\ loaded /\ Len(log) < MaxEntries
    /\ owed[p] = outcome \/ (owed[p] = "none" /\ Undecided(p) # {})
    /\ \A m \in Markers(p) : m <= committed
    /\ LET new == Append(log, Entry(p, outcome))
       IN  log' = [o \in 1..Len(new) |-> IF o \in Undecided(p) \cup {Len(new)} THEN [new[o] EXCEPT !.fate = outcome]
                                         ELSE new[o]]
    /\ owed' = [owed EXCEPT ![p] = outcome]
    /\ open' = [open EXCEPT ![p] = 0]
    /\ closing' = closing \cup {[first |-> open[p], marker |-> Len(log')]}
    /\ UNCHANGED <<committed, segment, gaps, stableBefore, loaded, served, losses>>

Commits ==
    /\ committed < Len(log) /\ committed' = committed + 1
    /\ closing' = {c \in closing : c.marker > committed'}
    /\ owed' = IF log[committed'].kind \in Outcomes THEN [owed EXCEPT ![log[committed'].producer] = "none"] ELSE owed
    /\ UNCHANGED <<log, segment, gaps, stableBefore, loaded, open, served, losses>>

Opens ==
    /\ segment < MaxSegments /\ segment' = segment + 1
    /\ committed' = Len(log')
    /\ served' = IF loaded THEN LSO ELSE served
    /\ loaded' = FALSE /\ open' = NoneOpen /\ closing' = {}
    /\ UNCHANGED owed

Recorded == IF loaded THEN LSO ELSE stableBefore
RollsOver ==
    /\ committed = Len(log) /\ stableBefore' = Recorded
    /\ UNCHANGED <<log, gaps, losses>> /\ Opens

AfterRecovery == stableBefore
Recovers ==
    /\ \E end \in committed..Len(log) : log' = SubSeq(log, 1, end)
    /\ stableBefore' = AfterRecovery
    /\ UNCHANGED <<gaps, losses>> /\ Opens

\* Segment s loses its records from some offset on. It can lose none, if the loss is only suspected.
Loses(s) ==
    /\ losses < MaxLosses /\ losses' = losses + 1 /\ gaps' = gaps \cup {s}
    /\ \E from \in {o \in Offsets : log[o].segment = s} \cup {Len(log) + 1} :
        log' = [o \in Offsets |-> IF log[o].segment = s /\ o >= from THEN [log[o] EXCEPT !.kind = "lost"] ELSE log[o]]
RecoversWithLoss == Loses(segment) /\ Opens /\ UNCHANGED stableBefore

\* Repair records the loss of a sealed segment's last records. The leader's open transactions stay as they are.
OpenAfterLoss(s) == open
RecordsLoss(s) ==
    /\ Loses(s) /\ open' = OpenAfterLoss(s)
    /\ UNCHANGED <<committed, segment, stableBefore, loaded, closing, owed, served>>

Loads ==
    /\ ~loaded /\ loaded' = TRUE
    /\ open' = [p \in Producers |->
                    Merge(p, IF stableBefore \in Offsets THEN log[stableBefore].segment ELSE segment, 0)]
    /\ UNCHANGED <<log, committed, segment, gaps, stableBefore, closing, owed, served, losses>>

Next ==
    \/ Commits \/ RollsOver \/ Recovers \/ RecoversWithLoss \/ Loads
    \/ \E s \in 1..(segment - 1) : RecordsLoss(s)
    \/ \E p \in Producers : AppendsBatch(p) \/ \E outcome \in Outcomes : AppendsMarker(p, outcome)
Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
Readable == IF loaded THEN {o \in Batches : o < LSO} ELSE {}
Found(o) == Lookup(o, log[o].segment, segment)

\* A Fetch response from offset `from` lists the first offset in it of each aborted transaction. A Kafka client then
\* drops that producer's batches up to its next abort marker.
Listed(from, p) ==
    LET own == {o \in Readable : o >= from /\ log[o].producer = p}
    IN  {o \in own : (\A x \in own : x < o => \E m \in Markers(p) : x < m /\ m < o) /\ Found(o) = "abort"}
IsDropped(from, o) ==
    \E first \in Listed(from, log[o].producer) :
        first <= o /\ ~\E m \in Markers(log[o].producer) : first < m /\ m < o /\ log[m].kind = "abort"
\* A response never crosses a gap.
Starts(o) == {from \in 1..o : ~HasGap(from, log[o].segment)}

\* A consumer sees exactly the committed records, from any offset.
ExactlyCommitted ==
    \A o \in Readable : /\ Found(o) = Rule(o) /\ Rule(o) # "open"
                        /\ losses = 0 => Rule(o) = log[o].fate
                        /\ \A from \in Starts(o) : IsDropped(from, o) <=> Rule(o) = "abort"

\* The leader answers a request for its index only if the request names the open segment.
Answers(last) == last = segment
\* No aborted record is read, not after a loss, and not on a node with old metadata.
NoAbortedRead ==
    \A o \in Readable : \A last \in log[o].segment..segment :
        Answers(last) /\ Lookup(o, log[o].segment, last) = "commit" => log[o].fate = "commit"

\* The LSO never goes back, within a segment or from one leader to the next.
Monotonic == [][loaded' => LSO' >= IF loaded THEN LSO ELSE served]_vars

\* A leader knows every open transaction.
FindsOpen == loaded => \A o \in Batches : Rule(o) = "open" => open[log[o].producer] \in 1..o

\* The LSO reaches the high watermark once the coordinator has ended every transaction.
NeverStuck == loaded /\ (\A p \in Producers : Undecided(p) = {} /\ owed[p] = "none") => LSO = committed + 1

\* Deliberately false: a gap aborts a readable batch whose transaction was committed.
ReachAbortedByGap == ~\E o \in Readable : log[o].fate = "commit" /\ Found(o) = "abort"
\* Deliberately false: the index has only an uncommitted marker for a readable batch.
ReachMergedCommit ==
    ~\E o \in Readable : /\ log[o].segment = segment
                         /\ \A m \in IndexedMarkers(segment, log[o].producer) : m > committed
=============================================================================
