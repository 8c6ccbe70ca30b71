---------------------------- MODULE Coordinator ----------------------------
(********************************************************************************************************)
(* Committed offsets of a consumer group survive a change of coordinator.                               *)
(*                                                                                                      *)
(* The coordinator is the leader of an internal partition. Its state is the last entry of each key in   *)
(* that partition's log, so the next leader rebuilds the state by reading the log. To bound the log,    *)
(* the coordinator periodically rewrites every key, interleaved with new entries, and then trims the    *)
(* prefix.                                                                                              *)
(*                                                                                                      *)
(*   log     k1=1  k2=1  k1=2 | k1=2  k2=1                                                              *)
(*           may be trimmed   | rewritten, one key at a time                                            *)
(********************************************************************************************************)
EXTENDS Integers, Sequences

CONSTANTS
    Keys,
    MaxValue,       \* bound on a key's value, which only increases
    MaxEntries,     \* bound on the length of the log
    MaxChanges      \* bound on leader changes

VARIABLES
    log,            \* entries [key, value]
    first,          \* index of the first entry that is not trimmed
    committed,      \* number of committed entries; later ones may be truncated
    state,          \* the coordinator's value for each key; 0: none
    acked,          \* the newest acknowledged value of each key
    pending,        \* responses that wait for a commit: [key, value, offset]
    rewrite,        \* the rewrite in progress: [from, left, end]
    changes

vars == <<log, first, committed, state, acked, pending, rewrite, changes>>

Max(a, b) == IF a > b THEN a ELSE b
Nothing == [k \in Keys |-> 0]
Idle == [from |-> 0, left |-> {}, end |-> 0]

RECURSIVE Read(_, _, _)
Read(entries, from, found) ==
    IF from > Len(entries) THEN found
    ELSE Read(entries, from + 1, [found EXCEPT ![entries[from].key] = entries[from].value])

Init ==
    /\ log = <<>> /\ first = 1 /\ committed = 0
    /\ state = Nothing /\ acked = Nothing /\ pending = {} /\ rewrite = Idle /\ changes = 0

----------------------------------------------------------------------------
Stores(k) ==
    /\ state[k] < MaxValue /\ Len(log) < MaxEntries
    /\ LET entry == [key |-> k, value |-> state[k] + 1]
       IN  /\ log' = Append(log, entry)
           /\ state' = [state EXCEPT ![k] = entry.value]
           /\ pending' = pending \cup {[key |-> k, value |-> entry.value, offset |-> Len(log')]}
    /\ UNCHANGED <<first, committed, acked, rewrite, changes>>

Commits ==
    /\ committed < Len(log)
    /\ committed' = committed + 1
    /\ UNCHANGED <<log, first, state, acked, pending, rewrite, changes>>

Answers ==
    \E o \in pending :
        /\ o.offset <= committed
        /\ pending' = pending \ {o}
        /\ acked' = [acked EXCEPT ![o.key] = Max(@, o.value)]
        /\ UNCHANGED <<log, first, committed, state, rewrite, changes>>

BeginsRewrite ==
    /\ rewrite = Idle /\ Len(log) > 0
    /\ rewrite' = [from |-> Len(log) + 1, left |-> Keys, end |-> 0]
    /\ UNCHANGED <<log, first, committed, state, acked, pending, changes>>

\* The value is read and appended in one step, so a rewritten entry is never older than the entries before it.
Piece(k) == state[k]
Rewrites(k) ==
    /\ k \in rewrite.left /\ Len(log) < MaxEntries
    /\ log' = Append(log, [key |-> k, value |-> Piece(k)])
    /\ rewrite' = [rewrite EXCEPT !.left = @ \ {k}, !.end = Len(log')]
    /\ UNCHANGED <<first, committed, state, acked, pending, changes>>

MayTrim == rewrite.left = {} /\ committed >= rewrite.end
Trims ==
    /\ rewrite # Idle /\ MayTrim
    /\ first' = rewrite.from
    /\ rewrite' = Idle
    /\ UNCHANGED <<log, committed, state, acked, pending, changes>>

\* Another node leads the next segment and rebuilds the state from the log.
Changes ==
    /\ changes < MaxChanges
    /\ changes' = changes + 1
    /\ \E end \in committed..Len(log) :
        /\ log' = SubSeq(log, 1, end) /\ committed' = end
        /\ state' = Read(SubSeq(log, 1, end), first, Nothing)
    /\ pending' = {} /\ rewrite' = Idle
    /\ UNCHANGED <<first, acked>>

Next == Commits \/ Answers \/ BeginsRewrite \/ Trims \/ Changes \/ (\E k \in Keys : Stores(k) \/ Rewrites(k))
Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
TypeOK == committed <= Len(log) /\ Len(log) <= MaxEntries

\* Every later coordinator has every acknowledged value.
Remembers == \A k \in Keys : acked[k] <= state[k]

\* Deliberately false: a new coordinator reads a trimmed log and finds a rewritten value.
ReachTrimmed == [][~(changes' > changes /\ first > 1 /\ \E k \in Keys : acked[k] > 0 /\ state'[k] = acked[k])]_vars
=============================================================================
