----------------------------- MODULE Compaction -----------------------------
(********************************************************************************************************)
(* Compacting a partition loses no key, revives none, exposes no aborted record and blocks no producer. *)
(* This is the design; no trace of the code is checked.                                                 *)
(*                                                                                                      *)
(* A pass maps each key to its newest offset. It then replaces the sealed segments, oldest first: it    *)
(* writes an output, waits until W replicas have fsynced it, and swaps it into the chain. A pass can    *)
(* end after any step.                                                                                  *)
(*                                                                                                      *)
(*   before   k=1    k=2 (transactional)  abort  k=3                                                    *)
(*   after    empty  empty                empty  k=3                                                    *)
(*                                                                                                      *)
(* Every segment holds one batch of one record, so a swap can separate any two records. Merging         *)
(* segments only makes several such swaps atomic. A tombstone expires as soon as a pass has mapped it.  *)
(********************************************************************************************************)
EXTENDS Integers, Sequences

CONSTANTS
    Keys,
    Writers,        \* some of "plain", "idempotent" and "transactional": one producer of each kind
    Kinds,          \* some of "value" and "tombstone"
    MaxEntries,     \* bound on the length of the log
    MaxLosses,      \* bound on segments that a power cut erases
    MaxFailovers    \* bound on failovers; without any, an entry is committed when it is appended

VARIABLES
    log,            \* the chain: one entry [kind, key, writer] per segment; a gap has the kind "lost"
    history,        \* the chain as it would be without compaction
    committed,      \* number of committed entries
    synced,         \* the segments that W replicas have fsynced
    pass,           \* [left, end, map, listed, isSynced]; `left` are the segments that it has yet to replace
    cleaned,        \* in the metadata: the end of the last complete pass
    reading,        \* an aborted batch that a reader has fetched and not looked up yet; 0: none
    losses, failovers

vars == <<log, history, committed, synced, pass, cleaned, reading, losses, failovers>>

Max(S) == CHOOSE x \in S \cup {0} : \A y \in S : y <= x
Min(S) == CHOOSE x \in S : \A y \in S : x <= y
Keyless(kind, writer) == [kind |-> kind, key |-> "none", writer |-> writer]
Idle == [left |-> {}, end |-> 0, map |-> [k \in Keys |-> 0], listed |-> 0, isSynced |-> FALSE]
IsRecord(entry) == entry.kind \in {"value", "tombstone"}

\* The marker or gap that ends the transaction of offset o; 0: none.
NextEnd(chain, o) ==
    LET ends == {x \in (o + 1)..Len(chain) : chain[x].kind \in {"commit", "abort", "lost"}}
    IN  IF ends = {} THEN 0 ELSE Min(ends)
EndOf(chain, o) == IF chain[o].writer = "transactional" THEN NextEnd(chain, o) ELSE o
Commit(chain, end) == end \in 1..committed /\ chain[end].kind \notin {"abort", "lost"}
Visible(chain) == {o \in 1..committed : IsRecord(chain[o]) /\ Commit(chain, EndOf(chain, o))}

Init ==
    /\ log = <<>> /\ history = <<>> /\ committed = 0 /\ synced = {}
    /\ pass = Idle /\ cleaned = 0 /\ reading = 0 /\ losses = 0 /\ failovers = 0

----------------------------------------------------------------------------
Appends(entry) ==
    /\ Len(log) < MaxEntries
    /\ log' = Append(log, entry) /\ history' = Append(history, entry)
    /\ committed' = IF MaxFailovers = 0 THEN Len(log') ELSE committed
    /\ UNCHANGED <<synced, pass, cleaned, reading, losses, failovers>>
Produces == \E kind \in Kinds, k \in Keys, w \in Writers : Appends([kind |-> kind, key |-> k, writer |-> w])
EndsTransaction ==
    /\ \E o \in 1..Len(log) : EndOf(log, o) = 0
    /\ \E outcome \in {"commit", "abort"} : Appends(Keyless(outcome, "plain"))

Commits ==
    /\ committed < Len(log) /\ committed' = committed + 1
    /\ UNCHANGED <<log, history, synced, pass, cleaned, reading, losses, failovers>>

\* A pass goes on when another node becomes the leader.
FailsOver ==
    /\ failovers < MaxFailovers /\ failovers' = failovers + 1 /\ committed < Len(log)
    /\ log' = SubSeq(log, 1, committed) /\ history' = SubSeq(history, 1, committed)
    /\ UNCHANGED <<committed, synced, pass, cleaned, reading, losses>>

\* Segments have different replicas, so they are fsynced in any order.
Syncs(o) ==
    /\ synced' = synced \cup {o}
    /\ UNCHANGED <<log, history, committed, pass, cleaned, reading, losses, failovers>>

\* The loss is recorded, so the next swap fails and ends the pass. Until then the segment just cannot be fsynced.
Loses(o) ==
    /\ losses < MaxLosses /\ losses' = losses + 1
    /\ log' = [log EXCEPT ![o] = Keyless("lost", "plain")]
    /\ history' = [history EXCEPT ![o] = Keyless("lost", "plain")]
    /\ synced' = synced \cup {o} /\ pass' = Idle
    /\ UNCHANGED <<committed, cleaned, reading, failovers>>

\* Every segment up to a transaction's end is fsynced, not only the one with its marker.
IsSettled(o) == EndOf(log, o) # 0 /\ o..EndOf(log, o) \subseteq synced
Mapped(end) == (cleaned + 1)..end
\* The producer state lists the producer's last batch. It stands for the last five, and covers committed ones only.
Listed == Max({o \in 1..committed : log[o].writer = "idempotent"})
CleanedAtStart(end) == cleaned
Begins(end) ==
    /\ pass = Idle /\ end >= cleaned /\ \A o \in 1..end : IsSettled(o)
    /\ pass' = [left |-> 1..end, end |-> end, listed |-> Listed, isSynced |-> FALSE,
                map |-> [k \in Keys |-> Max({o \in Mapped(end) \cap Visible(log) : log[o].key = k})]]
    /\ cleaned' = CleanedAtStart(end)
    /\ UNCHANGED <<log, history, committed, synced, reading, losses, failovers>>

\* A pass keeps a tombstone at its last offset.
IsLast(o) == o = pass.end
\* A batch keeps its producer id, and its header if it is removed, only if the producer state lists it.
Survives(o) ==
    o \in Visible(log) /\ pass.map[log[o].key] <= o /\ (log[o].kind = "tombstone" => o > cleaned \/ IsLast(o))
Output(o) ==
    LET writer == IF o = pass.listed THEN "idempotent" ELSE "plain"
    IN  IF log[o].kind = "lost" THEN log[o]
        ELSE IF Survives(o) THEN [log[o] EXCEPT !.writer = writer] ELSE Keyless("empty", writer)

SyncsOutput ==
    /\ pass # Idle /\ pass' = [pass EXCEPT !.isSynced = TRUE]
    /\ UNCHANGED <<log, history, committed, synced, cleaned, reading, losses, failovers>>

\* A read names the files of one chain, and starts over if one of them is gone.
ReadingAfter(o) == IF o >= reading THEN 0 ELSE reading
MaySwap == pass.isSynced
Swaps ==
    /\ pass # Idle /\ MaySwap
    /\ LET o == Min(pass.left)
       IN  /\ log' = [log EXCEPT ![o] = Output(o)]
           /\ synced' = IF pass.isSynced THEN synced ELSE synced \ {o}
           /\ pass' = IF pass.left = {o} THEN Idle ELSE [pass EXCEPT !.left = @ \ {o}, !.isSynced = FALSE]
           /\ cleaned' = IF pass.left = {o} THEN pass.end ELSE cleaned
           /\ reading' = ReadingAfter(o)
    /\ UNCHANGED <<history, committed, losses, failovers>>

\* The node restarts, loses its lease or runs out of disk space.
Abandons == pass' = Idle /\ UNCHANGED <<log, history, committed, synced, cleaned, reading, losses, failovers>>

Reads(o) ==
    /\ reading = 0 /\ IsRecord(log[o]) /\ EndOf(log, o) # 0 /\ o \notin Visible(log) /\ reading' = o
    /\ UNCHANGED <<log, history, committed, synced, pass, cleaned, losses, failovers>>

Next ==
    \/ Produces \/ EndsTransaction \/ Commits \/ FailsOver \/ SyncsOutput \/ Swaps \/ Abandons
    \/ \E o \in 1..committed : Begins(o) \/ Reads(o)
    \/ \E o \in (1..committed) \ synced : Syncs(o) \/ Loses(o)
Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
Newest(k) == Max({o \in Visible(log) : log[o].key = k})
Durable(k) == Max({o \in Visible(history) : history[o].key = k /\ o..EndOf(history, o) \subseteq synced})

\* Each key keeps a value at least as new as its last fsynced, committed one.
KeepsValue == \A k \in Keys : LET o == Durable(k) IN o # 0 /\ history[o].kind = "value" => Newest(k) >= o

\* A deleted key never returns.
StaysDeleted == \A k \in Keys : Newest(k) = 0 \/ Newest(k) >= Durable(k)

\* No aborted record is read, not even during a swap.
NoAbortedRead == Visible(log) \subseteq Visible(history) /\ (reading # 0 => ~Commit(log, NextEnd(log, reading)))

\* A producer's next batch is accepted after a failover: the new leader knows its last batch, or none. That leader can
\* have led before, up to any offset, and then replays only the rest (Producers.tla).
Continues ==
    LET Own(chain, offsets) == {o \in offsets : chain[o].writer = "idempotent"}
    IN  losses = 0 => \A upto \in 0..committed :
            Max(Own(history, 1..upto) \cup Own(log, (upto + 1)..Len(log))) \in {0, Max(Own(history, 1..Len(log)))}

\* Every output in the chain has W fsynced replicas.
OutputsSynced == \A o \in 1..Len(log) : log[o] # history[o] => o \in synced

\* A record at the end of the log stays, so a fetch ends with a marker only if the log did.
KeepsLastRecord == Len(log) > 0 /\ IsRecord(history[Len(log)]) => log[Len(log)].kind # "empty"

\* Deliberately false: a tombstone and the value that it deleted are both gone.
ReachTombstoneRemoved ==
    ~(Len(log) > 1 /\ history[1].kind = "value" /\ history[2].kind = "tombstone" /\ history[1].key = history[2].key
      /\ log[1].kind = "empty" /\ log[2].kind = "empty")
\* Deliberately false: an aborted record and its marker are both gone.
ReachAbortRemoved == ~\E o \in 1..Len(log) : history[o].kind = "abort" /\ log[o].kind = "empty"
=============================================================================
