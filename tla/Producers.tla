----------------------------- MODULE Producers -----------------------------
(********************************************************************************************************)
(* Idempotent producers: a retry never stores a batch twice.                                            *)
(*                                                                                                      *)
(* There is one partition and one producer, which gives its batches sequence numbers and has several in *)
(* flight. It resends a batch until it is acknowledged, and any earlier send may arrive late.           *)
(*                                                                                                      *)
(*   producer   1  2  3        retries 3                                                                *)
(*   leader a  [1][2][3]  x                                                                             *)
(*   leader b  [1][2]          finds in the log that 2 was the last batch, and accepts 3                *)
(*                                                                                                      *)
(* A leader keeps a table of the last batches and their offsets. It derives the table from the log      *)
(* before it accepts its first batch. A node that has led before continues reading where it stopped, or *)
(* starts over if a recovery truncated the log there. Replication.tla covers how a segment is           *)
(* replicated and sealed.                                                                               *)
(*                                                                                                      *)
(* The producer may have an old route to a former leader, which forwards one batch at a time. Its next  *)
(* batch can take the new route and arrive first. A leader that cannot tell whether a batch leaves a    *)
(* gap waits for the forwarded one, but only until a timeout.                                           *)
(*                                                                                                      *)
(* Retention and DeleteRecords remove a prefix of the log. A node that skips removed batches while      *)
(* reading accepts any later batch, and may store the retry of a removed batch again. Not modelled:     *)
(* eviction, and the DUPLICATE_SEQUENCE_NUMBER reply, which changes neither log nor table.              *)
(********************************************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    Nodes,
    InFlight,       \* maximum batches in flight, and the size of a leader's table
    MaxBatches,     \* bound on batches
    MaxChanges      \* bound on changes of leader or segment

VARIABLES
    sent,           \* how many batches were sent for the first time
    acked,          \* the acknowledged offset of each batch; 0: none yet
    log,            \* sequence numbers of the stored batches; those past `committed` may be truncated
    committed,      \* how many of them are committed
    removed,        \* how many of them were removed: the log start offset
    maySkip,        \* nodes whose table ends before removed batches that they did not read
    leader,
    knows,          \* nodes whose table is up to date with the log
    table,          \* each node's last batches, with their offsets
    upto,           \* length of the log prefix that each node's table reflects
    pending,        \* responses that wait for a commit: [batch, offset]
    changes,
    forwarded,      \* the batch that a former leader is forwarding; 0: none
    isLate          \* the leader has waited for that batch unsuccessfully

oldRoute == <<forwarded, isLate>>
vars == <<sent, acked, log, committed, removed, maySkip, leader, knows, table, upto, pending, changes, oldRoute>>

Batches == 1..MaxBatches
Max(S) == CHOOSE x \in S : \A y \in S : y <= x

\* The last of a set of [batch, offset]. A batch that was stored again replaces itself and its successors.
Later(entries, e) == {f \in entries : f.offset > e.offset}
Last(entries) == {e \in entries : /\ Cardinality(Later(entries, e)) < InFlight
                                  /\ \A f \in Later(entries, e) : f.batch > e.batch}
Newest(entries) == Max({e.batch : e \in entries})
InLog(first, end) == {[batch |-> log[i], offset |-> i] : i \in first..end}

Init ==
    /\ sent = 0 /\ acked = [b \in Batches |-> 0]
    /\ log = <<>> /\ committed = 0 /\ removed = 0 /\ maySkip = {}
    /\ leader \in Nodes /\ knows = {leader} /\ table = [n \in Nodes |-> {}] /\ upto = [n \in Nodes |-> 0]
    /\ pending = {} /\ changes = 0
    /\ forwarded = 0 /\ isLate = FALSE

----------------------------------------------------------------------------
Unanswered == {b \in 1..sent : acked[b] = 0}

Sends ==
    /\ sent < MaxBatches /\ Cardinality(Unanswered) < InFlight
    /\ sent' = sent + 1
    /\ forwarded' \in IF forwarded = 0 /\ changes > 0 THEN {0, sent'} ELSE {forwarded}
    /\ UNCHANGED <<acked, log, committed, leader, knows, table, upto, pending, changes, removed, maySkip, isLate>>

\* The forward takes longer than the leader waits, or the former leader gives it up. A copy may still arrive, like any
\* earlier send.
Delays ==
    /\ forwarded > 0
    /\ isLate' \in BOOLEAN
    /\ forwarded' = IF isLate' THEN forwarded ELSE 0
    /\ UNCHANGED <<sent, acked, log, committed, leader, knows, table, upto, pending, changes, removed, maySkip>>

IsKnown == leader \in knows
Follows(b) == IF table[leader] = {} THEN TRUE
              ELSE b = Newest(table[leader]) + 1 \/ (leader \in maySkip /\ b > Newest(table[leader]))

\* The leader does not see what is being forwarded. Waiting for the timeout has the same effect as this condition.
AwaitsForwarded(b) == forwarded \in 1..b - 1 /\ ~isLate

\* The leader accepts a batch: a first attempt, a retry, or a delayed send.
Accepts(b) ==
    /\ b <= sent /\ IsKnown
    /\ \A e \in table[leader] : e.batch # b
    /\ Follows(b)
    /\ (table[leader] = {} \/ leader \in maySkip) => ~AwaitsForwarded(b)
    /\ IF forwarded = b THEN forwarded' = 0 /\ isLate' = FALSE ELSE UNCHANGED oldRoute
    /\ log' = Append(log, b)
    /\ LET entry == [batch |-> b, offset |-> Len(log')]
       IN  /\ table' = [table EXCEPT ![leader] = Last(@ \cup {entry})]
           /\ pending' = pending \cup {entry}
    /\ upto' = [upto EXCEPT ![leader] = Len(log')]
    /\ maySkip' = maySkip \ {leader}
    /\ UNCHANGED <<sent, acked, committed, removed, leader, knows, changes>>

\* The leader recognises a duplicate. Its response waits for the same commit as the original's.
Recognises(b) ==
    /\ b <= sent /\ IsKnown
    /\ \E e \in table[leader] : e.batch = b /\ pending' = pending \cup {e}
    /\ UNCHANGED <<sent, acked, log, committed, leader, knows, table, upto, changes, removed, maySkip, oldRoute>>

Commits ==
    /\ committed < Len(log)
    /\ committed' = committed + 1
    /\ UNCHANGED <<sent, acked, log, leader, knows, table, upto, pending, changes, removed, maySkip, oldRoute>>

MayAnswer(e) == e.offset <= committed
Answers ==
    \E e \in pending :
        /\ MayAnswer(e)
        /\ pending' = pending \ {e}
        /\ acked' = [acked EXCEPT ![e.batch] = IF @ = 0 THEN e.offset ELSE @]
        /\ UNCHANGED <<sent, log, committed, leader, knows, table, upto, changes, removed, maySkip, oldRoute>>

\* The segment is sealed at or past the committed length, and node n leads the next one. The old leader keeps its table
\* only if nothing was truncated. The table holds just the last InFlight batches, so after a truncation it would lack
\* the older batches that now end the log. This step may also remove a prefix of the log (retention). That needs no
\* action of its own, because it affects only a leader that rebuilds its table from the log.
KeepsTable(end) == end = Len(log)
Changes(n) ==
    /\ changes < MaxChanges
    /\ changes' = changes + 1
    /\ \E end \in committed..Len(log) :
        /\ log' = SubSeq(log, 1, end) /\ committed' = end /\ removed' \in removed..end
        /\ knows' = IF KeepsTable(end) THEN knows \cap {leader} \cap {n} ELSE {}
        /\ upto' = IF KeepsTable(end) THEN upto ELSE [upto EXCEPT ![leader] = 0]
    /\ leader' = n
    /\ pending' = {}
    /\ UNCHANGED <<sent, acked, table, maySkip, oldRoute>>

\* A leader reads the part of the log that its table does not reflect yet.
SkipsRemoved == upto[leader] < removed
Learns ==
    /\ ~IsKnown
    /\ knows' = {leader}
    /\ table' = [table EXCEPT ![leader] = Last((IF upto[leader] = 0 THEN {} ELSE @)
                                                \cup InLog(Max({upto[leader], removed}) + 1, Len(log)))]
    /\ maySkip' = IF Max({upto[leader], removed}) < Len(log) THEN maySkip \ {leader}
                  ELSE IF SkipsRemoved THEN maySkip \cup {leader} ELSE maySkip
    /\ upto' = [upto EXCEPT ![leader] = Len(log)]
    /\ UNCHANGED <<sent, acked, log, committed, removed, leader, pending, changes, oldRoute>>

Next == Sends \/ Delays \/ Commits \/ Answers \/ Learns
        \/ (\E b \in Batches : Accepts(b) \/ Recognises(b)) \/ (\E n \in Nodes : Changes(n))
Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
TypeOK == committed <= Len(log) /\ sent <= MaxBatches /\ \A i \in DOMAIN log : log[i] \in Batches

\* However the leader built its table, it has the last batches that are still in the log, and nothing that was never there.
Remembers == IsKnown => /\ Last(InLog(removed + 1, Len(log))) \subseteq table[leader]
                        /\ table[leader] \subseteq InLog(1, Len(log))

\* The batch after the last one in the log is accepted, also if that one was removed.
Continues == IsKnown /\ log # <<>> /\ log[Len(log)] = Max({log[i] : i \in DOMAIN log}) => Follows(log[Len(log)] + 1)

\* An acknowledged batch is committed at the acknowledged offset, and the remaining log has it at most once.
Once == \A b \in Batches : acked[b] > 0 => /\ acked[b] <= committed /\ log[acked[b]] = b
                                           /\ Cardinality({i \in removed + 1..committed : log[i] = b}) <= 1

\* The remaining log has no duplicates, and is in the order in which it was sent.
Order == \A i, j \in removed + 1..committed : i < j => log[i] < log[j]

\* No later batch is stored while one is being forwarded, after which the leader would reject that one forever. Only a
\* late forward can be overtaken, and only if the log has no earlier batch of the producer.
NotOvertaken == forwarded > 0 /\ (~isLate \/ (removed = 0 /\ Len(log) > 0 /\ log[1] < forwarded)) =>
                \A i \in DOMAIN log : log[i] < forwarded

\* Bounds the model: removed batches can be stored again any number of times.
Bounded == Len(log) <= MaxBatches + 1

\* Deliberately false: a failover truncates a batch, and the producer's retry is accepted.
ReachRetryAccepted == [][~(\E b \in Batches : Accepts(b) /\ changes > 0 /\ leader' = leader /\ b < sent /\ acked[b] = 0)]_vars
=============================================================================
