---------------------------- MODULE Replication ----------------------------
(********************************************************************************************************)
(* One segment of a partition: how its records reach the replicas, and how it is sealed at the right    *)
(* length despite faults.                                                                               *)
(*                                                                                                      *)
(* The leader assigns indices 1, 2, 3, ... to records and sends them to the replica set, itself         *)
(* included. It acknowledges a record once W replicas have stored it. A segment ends in one of two      *)
(* ways:                                                                                                *)
(*                                                                                                      *)
(*   rollover  The leader stops assigning, waits for the records in flight, and proposes SealAndOpen    *)
(*             to the metadata (Raft).                                                                  *)
(*   failover  A node proposes BeginSeal, which starts a new epoch and names a recoverer. The recoverer *)
(*             fences the replicas (they reject older epochs and report their lengths), takes the       *)
(*             longest length as the end, writes the tail back until W nodes have it, and proposes      *)
(*             SealAndOpen.                                                                             *)
(*                                                                                                      *)
(* Both may happen at once, several recoverers may be active, and each may be deposed without knowing   *)
(* it.                                                                                                  *)
(*                                                                                                      *)
(* Reading guide. `Next`, near the end, lists the possible steps, and TLC tries every order of them. x' *)
(* is the value of x after a step. Pauses need no step, because no actor is forced to move.             *)
(*                                                                                                      *)
(* Network. A message can be delivered late, repeatedly, out of order or never. So messages are sets    *)
(* that only grow (`sent`, `replies`, `props`), and `acks` is the highest length that each replica ever *)
(* reported.                                                                                            *)
(*                                                                                                      *)
(* SegmentChain.tla covers leadership and the chain of segments, and Lease.tla covers leases. Nothing   *)
(* here relies on a lease: BeginSeal may happen at any time.                                            *)
(********************************************************************************************************)
EXTENDS Integers, Sequences, FiniteSets, TLC

CONSTANTS
    Node,           \* all nodes
    ReplicaSet,     \* the segment's replica set; fixed until the seal
    Leader,         \* the one of them that writes
    W,              \* how many of the set must store a record before it is acknowledged
    Synced,         \* TRUE: synced durability; FALSE: page-cache durability
    MaxRecords,     \* bound on records
    MaxEpoch,       \* bound on epochs: 1 is the leader's, and each BeginSeal adds one
    Reader,         \* nodes that serve readers
    Crasher,        \* nodes whose process may crash alone
    MaxCrashes,     \* bound on process crashes, plus machine crashes if Synced
    MaxLosses,      \* bound on lost replicas: lost disks, plus machine crashes unless Synced
    LateFaults      \* TRUE: faults strike after the seal too

ASSUME Leader \in ReplicaSet /\ ReplicaSet \subseteq Node
ASSUME W = (Cardinality(ReplicaSet) \div 2) + 1 \/ W = Cardinality(ReplicaSet)

VARIABLES
  \* --- metadata: the segment's entries in the Raft log. A node's view is always some prefix of it.
    hist,           \* Open(1), then any number of Sealing(e), then at most one Sealed
    props,          \* SealAndOpen proposals ever sent; each may be applied late, or never
  \* --- each node's disk and page cache
    log,            \* log[n]: its records of this segment, each represented by the incarnation that wrote it
    fsynced,        \* fsynced[n]: how many of them survive a machine crash (0 unless Synced)
    fenceEpoch,     \* fenceEpoch[n]: it rejects older epochs; always durable
    suspect,        \* suspect[n]: the durable flag that acknowledged records may be missing
    wiped,          \* wiped[n]: its disk id differs from the one in the replica set
    rebooted,       \* rebooted[n]: the boot id on its disk differs from the kernel's
  \* --- each node's process
    up,             \* up[n]: it runs and serves
    mode,           \* the leader: "writing", "proposed" (it has sent SealAndOpen) or "gone" (its process died)
    incarnation,    \* of the leader's process. 1: the one that opened the segment; 2: a later one
  \* --- messages
    sent,           \* Append messages: [at, incarnation]
    acks,           \* acks[n]: the highest stored length that n ever reported to the leader
    replies,        \* answers to recoverers: [epoch, node, kind, len]
  \* --- what clients have observed
    acked,          \* the leader has acknowledged records 1..acked: the high watermark
    seen,           \* some reader has seen records 1..seen
  \* --- bookkeeping of the faults
    crashes,
    losses,         \* losses ever
    lost            \* nodes whose replica is currently lost

metadata == <<hist, props>>
disks    == <<log, fsynced, fenceEpoch, suspect, wiped, rebooted>>
process  == <<up, mode, incarnation>>
messages == <<sent, acks, replies>>
clients  == <<acked, seen>>
faults   == <<crashes, losses, lost>>
vars     == <<metadata, disks, process, messages, clients, faults>>

----------------------------------------------------------------------------
\* Definitions

Max(numbers) == CHOOSE x \in numbers : \A y \in numbers : y <= x
Larger(a, b) == IF a > b THEN a ELSE b
Smaller(a, b) == IF a < b THEN a ELSE b

Now      == hist[Len(hist)]                       \* what the metadata says now
Sealed   == Now.st = "Sealed"

\* The high watermark: the acknowledged length, or the segment's count once it is sealed.
Committed == IF Sealed THEN Now.count ELSE acked

\* The highest index that the leader's current incarnation has assigned.
Assigned == LET mine == {m.at : m \in {x \in sent : x.incarnation = incarnation}}
            IN  IF mine = {} THEN Len(log[Leader]) ELSE Max(mine)

\* The number of exact answers that a recovery needs, so that every write quorum includes one of them.
NeedExact == Cardinality(ReplicaSet) - W + 1

----------------------------------------------------------------------------
\* The start: the segment is open, and empty everywhere.

OpenEntry == [st |-> "Open", epoch |-> 1, count |-> 0, replicas |-> ReplicaSet, loss |-> FALSE]

Init ==
    /\ hist = <<OpenEntry>>
    /\ props = {}
    /\ log = [n \in Node |-> <<>>]
    /\ fsynced = [n \in Node |-> 0]
    /\ fenceEpoch = [n \in Node |-> 1]
    /\ suspect = [n \in Node |-> FALSE]
    /\ wiped = [n \in Node |-> FALSE]
    /\ rebooted = [n \in Node |-> FALSE]
    /\ up = [n \in Node |-> TRUE]
    /\ mode = "writing"
    /\ incarnation = 1
    /\ sent = {}
    /\ acks = [n \in Node |-> 0]
    /\ replies = {}
    /\ acked = 0
    /\ seen = 0
    /\ crashes = 0
    /\ losses = 0
    /\ lost = {}

----------------------------------------------------------------------------
\* The data path

\* The leader assigns the next index to a record and sends it to the whole set at once. The write to its own disk is a
\* message like any other, so a follower may store the record first.
LeaderAssigns ==
    /\ up[Leader]
    /\ mode = "writing"
    /\ Assigned < MaxRecords
    /\ sent' = sent \cup {[at |-> Assigned + 1, incarnation |-> incarnation]}
    /\ UNCHANGED <<metadata, disks, process, acks, replies, clients, faults>>

\* A replica stores the next record, unless it is fenced at an epoch newer than the leader's (1) or has a new disk. With
\* page-cache durability it acknowledges as soon as the write returns. The code also rejects appends to a segment that
\* its metadata shows as sealed. A view may be stale and safety does not need that check, so it is omitted here;
\* ReplicaAppliesSeal truncates the extra records.
ReplicaAppends(n) ==
    /\ n \in ReplicaSet
    /\ up[n]
    /\ ~wiped[n]
    /\ fenceEpoch[n] <= 1
    /\ \E m \in sent :
         /\ m.at = Len(log[n]) + 1
         /\ log' = [log EXCEPT ![n] = Append(@, m.incarnation)]
    /\ acks' = IF Synced THEN acks ELSE [acks EXCEPT ![n] = Larger(@, Len(log'[n]))]
    /\ UNCHANGED <<metadata, fsynced, fenceEpoch, suspect, wiped, rebooted, process, sent, replies, clients, faults>>

\* Synced durability: an fsync returns, and the replica acknowledges everything that it covered.
ReplicaFsyncs(n) ==
    /\ Synced
    /\ up[n]
    /\ fsynced[n] < Len(log[n])
    /\ fsynced' = [fsynced EXCEPT ![n] = Len(log[n])]
    /\ acks' = [acks EXCEPT ![n] = Larger(@, Len(log[n]))]
    /\ UNCHANGED <<metadata, log, fenceEpoch, suspect, wiped, rebooted, process, sent, replies, clients, faults>>

\* The leader acknowledges the next record once W replicas have stored it. It does not consult the metadata, and may
\* have been deposed long ago.
LeaderAcks ==
    /\ up[Leader]
    /\ mode = "writing"
    /\ acked < Assigned
    /\ Cardinality({n \in ReplicaSet : acks[n] > acked}) >= W
    /\ acked' = acked + 1
    /\ UNCHANGED <<metadata, disks, process, messages, seen, faults>>

\* A reader at any node sees records up to the high watermark or the node's local end, whichever is lower. (A node with
\* a stale high watermark shows fewer records, which is harmless.)
ReaderReads(n) ==
    /\ n \in Reader
    /\ up[n]
    /\ LET bound == Smaller(Committed, Len(log[n]))
       IN  /\ bound > seen
           /\ seen' = bound
    /\ UNCHANGED <<metadata, disks, process, messages, acked, faults>>

----------------------------------------------------------------------------
\* The metadata: a register that changes only by compare-and-set

\* Any node may propose BeginSeal at any time: the Raft leader when a lease expires, the leader when its writes do not
\* commit, or a restarted process that finds its own segment open. Each BeginSeal starts a new epoch with a new
\* recoverer. The replica set stays frozen until the seal.
BeginSeal ==
    /\ ~Sealed
    /\ Now.epoch < MaxEpoch
    /\ hist' = Append(hist, [Now EXCEPT !.st = "Sealing", !.epoch = @ + 1])
    /\ UNCHANGED <<props, disks, process, messages, clients, faults>>

\* A SealAndOpen proposal reaches the Raft log, possibly long after its sender timed out. It takes effect only if it has
\* the newest epoch and the segment is not sealed yet.
SealAndOpenApplies ==
    \E p \in props :
        /\ ~Sealed /\ p.epoch = Now.epoch       \* the compare of compare-and-set
        /\ hist' = Append(hist, [st |-> "Sealed", epoch |-> p.epoch, count |-> p.count,
                                 replicas |-> p.replicas, loss |-> p.loss])
        /\ UNCHANGED <<props, disks, process, messages, clients, faults>>

----------------------------------------------------------------------------
\* Rollover

\* Once every assigned record is committed, the leader proposes to seal the segment at that length. From then on it
\* neither assigns nor acknowledges, with or without a response. It only repeats the identical proposal, which is why
\* `props` needs it only once.
LeaderProposesSealAndOpen ==
    /\ up[Leader]
    /\ mode = "writing"
    /\ acked = Assigned                         \* nothing is in flight
    /\ props' = props \cup {[epoch |-> 1, count |-> Assigned, replicas |-> ReplicaSet, loss |-> FALSE]}
    /\ mode' = "proposed"
    /\ UNCHANGED <<hist, disks, up, incarnation, messages, clients, faults>>

----------------------------------------------------------------------------
\* Failover. The recoverer of epoch e is a separate actor. Its only state is the answers to its own messages, and it may
\* act on any subset of them, which models a recoverer that is slow, misled by old answers, or dead. Recoverers are
\* omitted after the seal, when they can only raise fence epochs, write back identical records, and send proposals that
\* the compare-and-set rejects.

\* What a replica reports about its length. "Exact" requires the disk that the replica set names, with no acknowledged
\* record possibly missing. Only a replaced disk answers "Unknown". A replica that is temporarily unreadable does not
\* answer.
Answer(n) == IF wiped[n] THEN "Unknown"
             ELSE IF suspect[n] THEN "AtLeast"
             ELSE "Exact"

\* Node n handles the Fence message of recovery e in one step, under the append lock. It fsyncs its records (if Synced:
\* an unsynced record must not be acknowledged after this answer), persists the fence epoch, and reports its length.
ReplicaFences(e, n) ==
    /\ ~Sealed /\ e <= Now.epoch
    /\ n \in ReplicaSet
    /\ up[n]
    /\ fenceEpoch[n] <= e                       \* an older recovery is rejected
    /\ fenceEpoch' = [fenceEpoch EXCEPT ![n] = e] \* the fence
    /\ fsynced' = IF Synced THEN [fsynced EXCEPT ![n] = Len(log[n])] ELSE fsynced
    /\ replies' = replies \cup {[epoch |-> e, node |-> n, kind |-> Answer(n),
                                 len |-> IF wiped[n] THEN 0 ELSE Len(log[n])]}
    /\ UNCHANGED <<metadata, log, suspect, wiped, rebooted, process, sent, acks, clients, faults>>

\* The answers to recovery e. A node that crashed in between may have given two different answers. The recoverer cannot
\* tell which is newer, so it may use either, but never both.
Answers(e) == {r \in replies : r.epoch = e /\ r.kind # "Stored"}

\* The ends that recovery e may choose. With a single writer all logs are prefixes of each other, so `r.len` is a valid
\* end if enough nodes reported an exact length no greater. An "AtLeast" replica can be a source of records, but does
\* not count towards NeedExact.
Ends(e) ==
    LET answers == Answers(e)
        Exact(r) == {x.node : x \in {y \in answers : y.kind = "Exact" /\ y.len <= r.len /\ (y.node = r.node => y = r)}}
    IN  {r.len : r \in {x \in answers : x.kind # "Unknown" /\ Cardinality(Exact(x)) >= NeedExact}}

\* The ends after too many losses: every replica has answered, and too few answers are exact (a superseded answer does
\* not count). The longest remaining length becomes the end, and the seal reports possible data loss.
LossEnds(e) ==
    LET answers == Answers(e)
        OnlyExact == {n \in ReplicaSet : \A r \in answers : r.node = n => r.kind = "Exact"}
        MayBeLongest(r) == \A n \in ReplicaSet : \E x \in answers : x.node = n /\ x.len <= r.len
    IN  IF Cardinality(answers) < Cardinality(ReplicaSet) \/ Cardinality(OnlyExact) >= NeedExact THEN {}
        ELSE {r.len : r \in {x \in answers : MayBeLongest(x)}}

\* The nodes that reported at least `end` records to recovery e. "Unknown" has length 0, so it counts only for an empty
\* segment.
Holders(e, end) == {r.node : r \in {x \in replies : x.epoch = e /\ x.len >= end}}

\* Write-back: node n, a member of the set or a substitute (such as a wiped node), stores its next record from a source
\* that answered this recovery. It persists the recovery's epoch first, and replies once the record is stored.
ReplicaStoresWriteBack(e, n) ==
    /\ ~Sealed
    /\ up[n]
    /\ fenceEpoch[n] <= e
    /\ \E source \in {s \in Node : up[s] /\ Len(log[s]) > Len(log[n])} :
         /\ \E r \in replies : r.epoch = e /\ r.node = source /\ r.len > Len(log[n])
         /\ \E end \in Ends(e) \cup LossEnds(e) : Len(log[n]) < end
         /\ log' = [log EXCEPT ![n] = Append(@, log[source][Len(@) + 1])]
    /\ fenceEpoch' = [fenceEpoch EXCEPT ![n] = e]
    /\ fsynced' = [fsynced EXCEPT ![n] = IF Synced THEN Len(log'[n]) ELSE @]
    /\ replies' = replies \cup {[epoch |-> e, node |-> n, kind |-> "Stored", len |-> Len(log'[n])]}
    /\ UNCHANGED <<metadata, suspect, wiped, rebooted, process, sent, acks, clients, faults>>

\* Once W nodes hold every record up to the end, the recoverer proposes to seal there. It decides only once.
RecovererProposesSealAndOpen(e) ==
    /\ ~Sealed
    /\ \A p \in props : p.epoch # e
    /\ \E loss \in BOOLEAN : \E end \in (IF loss THEN LossEnds(e) ELSE Ends(e)) :
         /\ Cardinality(Holders(e, end)) >= W
         /\ props' = props \cup {[epoch |-> e, count |-> end, replicas |-> Holders(e, end), loss |-> loss]}
    /\ UNCHANGED <<hist, disks, process, messages, clients, faults>>

\* A node truncates the records past the end only after its view shows the segment as sealed.
ReplicaAppliesSeal(n) ==
    /\ Sealed
    /\ up[n]
    /\ Len(log[n]) > Now.count
    /\ log' = [log EXCEPT ![n] = SubSeq(@, 1, Now.count)]
    /\ fsynced' = [fsynced EXCEPT ![n] = Smaller(@, Now.count)]
    /\ UNCHANGED <<metadata, fenceEpoch, suspect, wiped, rebooted, process, messages, clients, faults>>

----------------------------------------------------------------------------
\* Faults and restarts

\* When the leader's process ends, its assignments and acknowledgement counts are lost for good.
LeaderIncarnationEnds(n) ==
    /\ mode' = IF n = Leader THEN "gone" ELSE mode
    /\ incarnation' = IF n = Leader THEN 2 ELSE incarnation

\* The process dies. What was written is still in the kernel's page cache.
ProcessCrashes(n) ==
    /\ LateFaults \/ ~Sealed
    /\ n \in Crasher
    /\ crashes < MaxCrashes
    /\ up[n]
    /\ crashes' = crashes + 1
    /\ up' = [up EXCEPT ![n] = FALSE]
    /\ LeaderIncarnationEnds(n)
    /\ UNCHANGED <<metadata, log, fsynced, fenceEpoch, suspect, wiped, rebooted, messages, clients, losses, lost>>

\* The machine crashes, and any record that was not fsynced may be lost. Start-up ends the log at the first missing
\* record, so a prefix that includes every fsynced record remains. With page-cache durability this counts as a lost
\* replica.
MachineCrashes(n) ==
    /\ LateFaults \/ ~Sealed
    /\ IF Synced THEN crashes < MaxCrashes ELSE losses < MaxLosses
    /\ IF Synced THEN crashes' = crashes + 1 /\ UNCHANGED <<losses, lost>>
                 ELSE losses' = losses + 1 /\ lost' = lost \cup {n} /\ UNCHANGED crashes
    /\ \E left \in fsynced[n]..Len(log[n]) : log' = [log EXCEPT ![n] = SubSeq(@, 1, left)]
    /\ fenceEpoch' = fenceEpoch                 \* fences are durable before they are answered
    /\ rebooted' = [rebooted EXCEPT ![n] = ~Synced /\ ~wiped[n]]
    /\ up' = [up EXCEPT ![n] = FALSE]
    /\ LeaderIncarnationEnds(n)
    /\ UNCHANGED <<metadata, fsynced, suspect, wiped, messages, clients>>

\* The disk is lost, including its fence epoch. The node will come back with an empty disk.
DiskIsLost(n) ==
    /\ LateFaults \/ ~Sealed
    /\ losses < MaxLosses
    /\ losses' = losses + 1
    /\ lost' = lost \cup {n}
    /\ log' = [log EXCEPT ![n] = <<>>]
    /\ fsynced' = [fsynced EXCEPT ![n] = 0]
    /\ fenceEpoch' = [fenceEpoch EXCEPT ![n] = 0]
    /\ suspect' = [suspect EXCEPT ![n] = FALSE]
    /\ wiped' = [wiped EXCEPT ![n] = TRUE]
    /\ rebooted' = [rebooted EXCEPT ![n] = FALSE]
    /\ up' = [up EXCEPT ![n] = FALSE]
    /\ LeaderIncarnationEnds(n)
    /\ UNCHANGED <<metadata, messages, clients, crashes>>

\* Restart with page-cache durability and a changed boot id. The node durably marks the open segment as suspect before
\* it records the new boot id, so a crash in between finds the old id again. With synced durability a reboot loses no
\* acknowledged record and sets no flag; otherwise one power failure would leave no replica able to answer "Exact".
NodeMarksSuspect(n) ==
    /\ ~up[n] /\ rebooted[n] /\ ~suspect[n]
    /\ suspect' = [suspect EXCEPT ![n] = TRUE]
    /\ UNCHANGED <<metadata, log, fsynced, fenceEpoch, wiped, rebooted, process, messages, clients, faults>>

\* The node fsyncs what it recovered, records the boot id, and serves again. The leader's node returns only as a
\* follower: a new incarnation never appends to a segment that an earlier one opened, and proposes BeginSeal instead.
NodeStarts(n) ==
    /\ ~up[n]
    /\ rebooted[n] => suspect[n]                \* the suspect flag comes first
    /\ rebooted' = [rebooted EXCEPT ![n] = FALSE]
    /\ up' = [up EXCEPT ![n] = TRUE]
    /\ fsynced' = [fsynced EXCEPT ![n] = IF Synced THEN Len(log[n]) ELSE @]
    /\ mode' = mode                             \* the leader's stays "gone"
    /\ UNCHANGED <<metadata, log, fenceEpoch, suspect, wiped, incarnation, messages, clients, faults>>

\* The original leader has resent to a suspect replica everything that the replica ever acknowledged, so the flag is
\* cleared, even while new records keep arriving. (The code waits for everything that the leader had sent when the
\* replica returned, which is at least as much.) This is one step here. The code must tie the message to the replica's
\* boot id, so that a delayed message cannot clear a newer flag.
SuspectIsCleared(n) ==
    /\ mode # "gone"
    /\ up[n] /\ suspect[n]
    /\ fenceEpoch[n] <= 1
    /\ Len(log[n]) >= acks[n]
    /\ suspect' = [suspect EXCEPT ![n] = FALSE]
    /\ lost' = lost \ {n}
    /\ UNCHANGED <<metadata, log, fsynced, fenceEpoch, wiped, rebooted, process, messages, clients, crashes, losses>>

----------------------------------------------------------------------------
Next ==
    \/ LeaderAssigns
    \/ LeaderAcks
    \/ LeaderProposesSealAndOpen
    \/ BeginSeal
    \/ SealAndOpenApplies
    \/ \E n \in Node :
         \/ ReplicaAppends(n)
         \/ ReplicaFsyncs(n)
         \/ ReplicaAppliesSeal(n)
         \/ ReaderReads(n)
         \/ ProcessCrashes(n)
         \/ MachineCrashes(n)
         \/ DiskIsLost(n)
         \/ NodeMarksSuspect(n)
         \/ NodeStarts(n)
         \/ SuspectIsCleared(n)
         \/ \E e \in 2..MaxEpoch :
              \/ ReplicaFences(e, n)
              \/ ReplicaStoresWriteBack(e, n)
    \/ \E e \in 2..MaxEpoch : RecovererProposesSealAndOpen(e)

Spec == Init /\ [][Next]_vars

\* Symmetry: followers are interchangeable, and so are nodes outside the set. Unsound for liveness checks.
Mirror == Permutations(ReplicaSet \ {Leader}) \cup Permutations(Node \ ReplicaSet)

----------------------------------------------------------------------------
\* Fairness, needed only for liveness. Weak fairness (WF) means that a step that stays enabled is eventually taken.

Newest == Now.epoch

Fairness ==
    \* a node that is down comes back
    /\ \A n \in Node : /\ WF_vars(NodeMarksSuspect(n))
                       /\ WF_vars(NodeStarts(n))
    \* while the leader's incarnation lives, its messages arrive, fsyncs return, and it acknowledges
    /\ \A n \in ReplicaSet : /\ WF_vars(mode # "gone" /\ ReplicaAppends(n))
                             /\ WF_vars(mode # "gone" /\ ReplicaFsyncs(n))
    /\ WF_vars(LeaderAcks)
    \* a full segment is sealed; if its leader is dead or stuck, some node proposes BeginSeal
    /\ WF_vars(Assigned = MaxRecords /\ LeaderProposesSealAndOpen)
    /\ WF_vars(Now.st = "Open" /\ (mode = "gone" \/ (mode = "writing" /\ acked < Assigned)) /\ BeginSeal)
    \* the newest recoverer keeps fencing, writing back and proposing (older ones may stop at any time)
    /\ \A e \in 2..MaxEpoch : /\ \A n \in Node : /\ WF_vars(e = Newest /\ ReplicaFences(e, n))
                                                 /\ WF_vars(e = Newest /\ ReplicaStoresWriteBack(e, n))
                              /\ WF_vars(e = Newest /\ RecovererProposesSealAndOpen(e))
    \* a proposal with the newest epoch is repeated until it commits
    /\ WF_vars(SealAndOpenApplies)
    \* readers keep polling
    /\ \A n \in Node : WF_vars(ReaderReads(n))

FairSpec == Spec /\ Fairness

----------------------------------------------------------------------------
\* Safety. The names are those in docs/correctness.md. `FewLost` means that fewer than W replicas are lost.

FewLost == Cardinality(lost) < W

Holds(n, i) == Len(log[n]) >= i /\ (Synced => fsynced[n] >= i)

TypeOK ==
    /\ \A i \in 1..Len(hist) : hist[i].st \in {"Open", "Sealing", "Sealed"} /\ hist[i].epoch \in 1..MaxEpoch
    /\ \A n \in Node : /\ Len(log[n]) <= MaxRecords
                       /\ fsynced[n] <= Len(log[n])
                       /\ fenceEpoch[n] \in 0..MaxEpoch
    /\ acked \in 0..MaxRecords /\ seen \in 0..MaxRecords
    /\ mode \in {"writing", "proposed", "gone"}

\* S1: every record below the high watermark is on W replicas, counting lost ones.
S1 == FewLost => \A i \in 1..Committed : Cardinality({n \in Now.replicas : Holds(n, i) \/ n \in lost}) >= W

\* S2: the count never changes: there is at most one Sealed entry, it is the last, and the entries only grow.
S2 == \A i \in 1..Len(hist) : hist[i].st = "Sealed" => i = Len(hist)
S2Grows == [][Len(hist') >= Len(hist) /\ SubSeq(hist', 1, Len(hist)) = hist]_vars

\* S3: nothing is acknowledged at or past a sealed end.
S3 == (Sealed /\ FewLost) => acked <= Now.count

\* S5: below the high watermark, an index has the same bytes on every node.
SameUpTo(end) == \A a, b \in Node : \A i \in 1..Smaller(end, Smaller(Len(log[a]), Len(log[b]))) : log[a][i] = log[b][i]
S5 == SameUpTo(Committed)

\* Stronger, and what the recoverer relies on when it takes the longest log: all logs are prefixes of each other.
OneWriter == SameUpTo(MaxRecords)

\* S6: readers see only what is committed, and what was seen once stays.
S6 == FewLost => seen <= Committed

\* S7: a fence epoch never decreases, unless the disk is lost.
S7 == [][\A n \in Node : fenceEpoch'[n] >= fenceEpoch[n] \/ (wiped'[n] /\ losses' > losses)]_vars

\* S8: stale metadata never wins: epochs only increase, and the seal has the newest one.
S8 == \A i \in 2..Len(hist) : /\ hist[i].st = "Sealing" => hist[i].epoch = hist[i - 1].epoch + 1
                              /\ hist[i].st = "Sealed" => hist[i].epoch = hist[i - 1].epoch

\* The replica set does not change before the seal.
Frozen == \A i \in 1..Len(hist) : hist[i].st # "Sealed" => hist[i].replicas = ReplicaSet

\* S11: a seal that drops acknowledged records reports data loss.
S11 == (Sealed /\ acked > Now.count) => Now.loss
\* Data loss is reported only if at least W replicas were lost.
S11NoFalseAlarm == (Sealed /\ Now.loss) => losses >= W

----------------------------------------------------------------------------
\* Liveness, under Fairness.

L1 == (Now.st = "Sealing") ~> Sealed
L2 == \A i \in 1..MaxRecords : (\E m \in sent : m.at = i) ~> (acked >= i \/ Sealed)
L3 == (Assigned = MaxRecords \/ mode # "writing") ~> Sealed
L4 == \A i \in 1..MaxRecords : (Committed >= i) ~> (seen >= i \/ ~FewLost)

----------------------------------------------------------------------------
\* Deliberately false: TLC must violate each of these, which shows that the model reaches the case.

ReachFailover      == ~(Sealed /\ Now.epoch > 1 /\ Now.count > 0)
ReachRepeatedSeal  == ~(Sealed /\ Now.epoch = MaxEpoch /\ Now.count > 0 /\ \E p \in props : p.epoch = MaxEpoch - 1 /\ p.count < Now.count)
ReachLateAck       == [][~(Sealed /\ Now.epoch > 1 /\ acked' > acked)]_vars
ReachLostProposal  == ~(Sealed /\ Now.epoch > 1 /\ \E p \in props : p.epoch = 1)
ReachSubstitute       == ~(Sealed /\ Now.count > 0 /\ \E n \in Now.replicas : wiped[n] \/ n \notin ReplicaSet)
ReachCut           == [][~(Sealed /\ \E n \in Node : up[n] /\ Len(log'[n]) < Len(log[n]) /\ up'[n])]_vars
ReachStaleAnswer   == ~(\E a, b \in replies : a.epoch = b.epoch /\ a.node = b.node /\ a.kind = "Exact" /\ b.kind = "AtLeast" /\ b.len < a.len)
ReachPossibleLoss  == ~(Sealed /\ Now.loss /\ acked > Now.count)
ReachSuspectCleared  == [][~(\E n \in Node : suspect[n] /\ ~suspect'[n] /\ up[n] /\ Len(log[n]) > 0)]_vars
=============================================================================
