----------------------------- MODULE Producers -----------------------------
(***************************************************************************)
(* HOW A PRODUCER THAT TRIES AGAIN WRITES NOTHING TWICE. One partition, one *)
(* producer that numbers its batches, some of them in flight at a time. It  *)
(* sends a batch again until it is told where it lies, and what was sent    *)
(* once can arrive late.                                                    *)
(*                                                                          *)
(*   producer   1  2  3        3 again                                      *)
(*   leader a  [1][2][3]  ✗                                                 *)
(*   leader b  [1][2]           reads in the log that 2 was the last: takes 3 *)
(*                                                                          *)
(* A leader remembers the last batches with their places. That is no state  *)
(* of its own: it reads it in the log before it takes its first batch. Who  *)
(* has led before reads on from where it ended, or all again if a recovery  *)
(* has cut something off there. (How a segment is replicated and where it   *)
(* ends: Replication.tla.)                                                  *)
(*                                                                          *)
(* Retention and DeleteRecords remove a prefix of the log. A node that      *)
(* skips removed batches while reading accepts any later batch, and may     *)
(* store the retry of a removed batch again. Not modelled: eviction, and    *)
(* the DUPLICATE_SEQUENCE_NUMBER reply, which changes neither log nor table.*)
(***************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    Nodes,
    InFlight,       \* batches that a producer has in flight at most, and that a leader remembers
    MaxBatches,     \* bounds: batches ...
    MaxChanges      \*   ... and changes of the leader, or of the segment

VARIABLES
    sent,           \* how many batches were sent for the first time
    told,           \* the place that the producer was told for each batch; 0: none yet
    log,            \* the numbers of the batches in the partition, in order; past `committed` they may be cut off
    committed,      \* how many of them are committed
    removed,        \* how many of them were removed: the log start offset
    maySkip,        \* nodes whose table ends before removed batches that they did not read
    leader,
    knows,          \* nodes whose table is that of the log
    table,          \* what each node remembers: places by batch, the last ones only
    upto,           \* how much of the log each node's table is made of
    owed,           \* answers that wait for a commit: [batch, place]
    changes

vars == <<sent, told, log, committed, removed, maySkip, leader, knows, table, upto, owed, changes>>

Batches == 1..MaxBatches
Max(S) == CHOOSE x \in S : \A y \in S : y <= x

\* Of a set of [batch, place], the last ones. A batch that was stored again replaces itself and its successors.
Later(entries, e) == {f \in entries : f.place > e.place}
Last(entries) == {e \in entries : /\ Cardinality(Later(entries, e)) < InFlight
                                  /\ \A f \in Later(entries, e) : f.batch > e.batch}
Newest(entries) == Max({e.batch : e \in entries})
InLog(first, end) == {[batch |-> log[i], place |-> i] : i \in first..end}

Init ==
    /\ sent = 0 /\ told = [b \in Batches |-> 0]
    /\ log = <<>> /\ committed = 0 /\ removed = 0 /\ maySkip = {}
    /\ leader \in Nodes /\ knows = {leader} /\ table = [n \in Nodes |-> {}] /\ upto = [n \in Nodes |-> 0]
    /\ owed = {} /\ changes = 0

----------------------------------------------------------------------------
Unanswered == {b \in 1..sent : told[b] = 0}

Sends ==
    /\ sent < MaxBatches /\ Cardinality(Unanswered) < InFlight
    /\ sent' = sent + 1
    /\ UNCHANGED <<told, log, committed, leader, knows, table, upto, owed, changes, removed, maySkip>>

IsKnown == leader \in knows
Follows(b) == IF table[leader] = {} THEN TRUE
              ELSE b = Newest(table[leader]) + 1 \/ (leader \in maySkip /\ b > Newest(table[leader]))

\* A batch arrives, for the first time, again, or late.
Takes(b) ==
    /\ b <= sent /\ IsKnown
    /\ \A e \in table[leader] : e.batch # b
    /\ Follows(b)
    /\ log' = Append(log, b)
    /\ LET entry == [batch |-> b, place |-> Len(log')]
       IN  /\ table' = [table EXCEPT ![leader] = Last(@ \cup {entry})]
           /\ owed' = owed \cup {entry}
    /\ upto' = [upto EXCEPT ![leader] = Len(log')]
    /\ maySkip' = maySkip \ {leader}
    /\ UNCHANGED <<sent, told, committed, removed, leader, knows, changes>>

\* It has it already: the answer waits for the same commit as the first one.
Recognises(b) ==
    /\ b <= sent /\ IsKnown
    /\ \E e \in table[leader] : e.batch = b /\ owed' = owed \cup {e}
    /\ UNCHANGED <<sent, told, log, committed, leader, knows, table, upto, changes, removed, maySkip>>

Commits ==
    /\ committed < Len(log)
    /\ committed' = committed + 1
    /\ UNCHANGED <<sent, told, log, leader, knows, table, upto, owed, changes, removed, maySkip>>

MayAnswer(e) == e.place <= committed
Answers ==
    \E e \in owed :
        /\ MayAnswer(e)
        /\ owed' = owed \ {e}
        /\ told' = [told EXCEPT ![e.batch] = IF @ = 0 THEN e.place ELSE @]
        /\ UNCHANGED <<sent, log, committed, leader, knows, table, upto, changes, removed, maySkip>>

\* The segment ends, with all that is committed and perhaps more; another node leads the next one, or the same. That one
\* keeps its table if nothing was cut off: else the batches before those that it remembers are in the log, and not in there.
\* Removal only matters to a node that reads the log, so it is modelled as a part of this step.
KeepsTable(end) == end = Len(log)
Changes(n) ==
    /\ changes < MaxChanges
    /\ changes' = changes + 1
    /\ \E end \in committed..Len(log) :
        /\ log' = SubSeq(log, 1, end) /\ committed' = end /\ removed' \in removed..end
        /\ knows' = IF KeepsTable(end) THEN knows \cap {leader} \cap {n} ELSE {}
        /\ upto' = IF KeepsTable(end) THEN upto ELSE [upto EXCEPT ![leader] = 0]
    /\ leader' = n
    /\ owed' = {}
    /\ UNCHANGED <<sent, told, table, maySkip>>

\* A leader reads in the log what it has to remember, but for what it still does.
SkipsRemoved == upto[leader] < removed
Learns ==
    /\ ~IsKnown
    /\ knows' = {leader}
    /\ table' = [table EXCEPT ![leader] = Last((IF upto[leader] = 0 THEN {} ELSE @)
                                                \cup InLog(Max({upto[leader], removed}) + 1, Len(log)))]
    /\ maySkip' = IF Max({upto[leader], removed}) < Len(log) THEN maySkip \ {leader}
                  ELSE IF SkipsRemoved THEN maySkip \cup {leader} ELSE maySkip
    /\ upto' = [upto EXCEPT ![leader] = Len(log)]
    /\ UNCHANGED <<sent, told, log, committed, removed, leader, owed, changes>>

Next == Sends \/ Commits \/ Answers \/ Learns \/ (\E b \in Batches : Takes(b) \/ Recognises(b)) \/ (\E n \in Nodes : Changes(n))
Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
TypeOK == committed <= Len(log) /\ sent <= MaxBatches /\ \A i \in DOMAIN log : log[i] \in Batches

\* However the leader built its table, it has the last batches that are still in the log, and nothing that was never there.
Remembers == IsKnown => /\ Last(InLog(removed + 1, Len(log))) \subseteq table[leader]
                        /\ table[leader] \subseteq InLog(1, Len(log))

\* The batch after the last one in the log is accepted, also if that one was removed.
Continues == IsKnown /\ log # <<>> /\ log[Len(log)] = Max({log[i] : i \in DOMAIN log}) => Follows(log[Len(log)] + 1)

\* An acknowledged batch is committed at the acknowledged place, and the remaining log has it at most once.
Once == \A b \in Batches : told[b] > 0 => /\ told[b] <= committed /\ log[told[b]] = b
                                          /\ Cardinality({i \in removed + 1..committed : log[i] = b}) <= 1

\* The remaining log has no duplicates, and is in the order in which it was sent.
Order == \A i, j \in removed + 1..committed : i < j => log[i] < log[j]

\* Bounds the model: removed batches can be stored again any number of times.
Bounded == Len(log) <= MaxBatches + 1

\* Deliberately false: a batch is cut off with its leader, and the producer's next attempt is taken.
ReachTakenAgain == [][~(\E b \in Batches : Takes(b) /\ changes > 0 /\ leader' = leader /\ b < sent /\ told[b] = 0)]_vars
=============================================================================
