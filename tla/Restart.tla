------------------------------ MODULE Restart ------------------------------
(********************************************************************************************************)
(* When a restarted process may trust its own disk.                                                     *)
(*                                                                                                      *)
(* There is one node with one replica of a segment, with page-cache durability: acknowledged records    *)
(* may exist only in the page cache, which survives a process crash but not a power failure.            *)
(*                                                                                                      *)
(*   incarnation 1   OK, OK, OK   killed                                                                *)
(*   page cache         [1 2 3] ------------------ power failure                                        *)
(*   disk               [1] ------------------------- [1]                                               *)
(*   incarnation 2                 starts, stops         |                                              *)
(*   incarnation 3                                       starts: were 2 and 3 acknowledged?             *)
(*                                                                                                      *)
(* store.json records the boot in which the last incarnation started, whether it stopped with           *)
(* everything fsynced (the clean marker), and how often the machine went down without that marker. A    *)
(* replica that was last known to be complete at a lower crash count is suspect: it reports its length  *)
(* as a lower bound, never as exact. Replication.tla shows what a wrong exact answer does.              *)
(*                                                                                                      *)
(* A volume that fails and is mounted again loses data like a power failure, so `boot` stands for the   *)
(* boot id and the mount id together. It may also change without any loss, as in a new container.       *)
(*                                                                                                      *)
(* The replica's durable index limit bounds what it may have lost. The gap in the offsets ends there.   *)
(********************************************************************************************************)
EXTENDS Integers

CONSTANTS
    MaxRecords,     \* bound on records
    MaxBoots        \* bound on boots of the machine

VARIABLES
    acked,          \* how many records this replica has ever acknowledged
    written,        \* how many it has, in the page cache or on disk
    fsynced,        \* how many of them are on the disk
    boot,           \* which boot of the machine this is
    running,        \* a process is running
    dirty,          \* that process has written records that it has not fsynced
    storeJson,      \* store.json: [boot, clean, crashes]
    completeAt,     \* the crash count at which the replica was last known to be complete; always durable
    limit           \* the index limit; always durable

vars == <<acked, written, fsynced, boot, running, dirty, storeJson, completeAt, limit>>

Init ==
    /\ acked = 0 /\ written = 0 /\ fsynced = 0
    /\ boot = 1 /\ running = FALSE /\ dirty = FALSE
    /\ storeJson = [boot |-> 1, clean |-> TRUE, crashes |-> 0]
    /\ completeAt = 0 /\ limit = 1

Suspect == completeAt < storeJson.crashes

----------------------------------------------------------------------------
\* A process starts. One write counts the previous crash, records the boot and removes the clean marker.
Starts ==
    /\ ~running
    /\ running' = TRUE
    /\ LET crashed == ~storeJson.clean /\ storeJson.boot # boot
       IN  storeJson' = [boot |-> boot, clean |-> FALSE, crashes |-> storeJson.crashes + (IF crashed THEN 1 ELSE 0)]
    /\ UNCHANGED <<acked, written, fsynced, boot, dirty, completeAt, limit>>

Acknowledges ==
    /\ running /\ written < MaxRecords
    /\ written < limit
    /\ written' = written + 1
    /\ acked' = IF written' > acked THEN written' ELSE acked
    /\ dirty' = TRUE
    /\ UNCHANGED <<fsynced, boot, running, storeJson, completeAt, limit>>

Fsyncs ==
    /\ running /\ fsynced < written
    /\ fsynced' = written
    /\ dirty' = FALSE
    /\ UNCHANGED <<acked, written, boot, running, storeJson, completeAt, limit>>

\* The limit follows the records, and falls when the partition slows down.
LowestLimit == IF Suspect THEN limit ELSE written
RenewsLimit ==
    /\ running
    /\ limit' \in LowestLimit..MaxRecords
    /\ UNCHANGED <<acked, written, fsynced, boot, running, dirty, storeJson, completeAt>>

\* The leader has resent every missing record.
CatchesUp ==
    /\ running /\ Suspect
    /\ written' = acked
    /\ dirty' = TRUE
    /\ completeAt' = storeJson.crashes
    /\ UNCHANGED <<acked, fsynced, boot, running, storeJson, limit>>

\* The process exits gracefully, possibly right after starting (for example, because of an invalid setting). It sets the
\* clean marker in store.json only if the whole directory is fsynced, including data that earlier incarnations left in
\* the page cache.
MayMarkClean == fsynced = written
Ends ==
    /\ running
    /\ running' = FALSE
    /\ storeJson' = [storeJson EXCEPT !.clean = MayMarkClean]
    /\ UNCHANGED <<acked, written, fsynced, boot, dirty, completeAt, limit>>

IsKilled ==
    /\ running
    /\ running' = FALSE /\ dirty' = FALSE
    /\ UNCHANGED <<acked, written, fsynced, boot, storeJson, completeAt, limit>>

PowerCut ==
    /\ boot < MaxBoots
    /\ boot' = boot + 1
    /\ running' = FALSE /\ dirty' = FALSE
    /\ written' \in fsynced..written
    /\ UNCHANGED <<acked, fsynced, storeJson, completeAt, limit>>

Next == Starts \/ Acknowledges \/ Fsyncs \/ RenewsLimit \/ CatchesUp \/ Ends \/ IsKilled \/ PowerCut
Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
TypeOK == fsynced <= written /\ written <= acked /\ acked <= MaxRecords /\ completeAt <= storeJson.crashes

\* A replica that is not suspect has every record that it ever acknowledged.
NoSilentLoss == (running /\ ~Suspect) => written = acked

\* No offset is reused if the log continues at the limit.
NoOffsetReused == acked <= limit

\* Deliberately false: the power fails after a clean shutdown, so the replica will not become suspect.
ReachCleanShutdown == [][~(boot' > boot /\ acked > 0 /\ storeJson.clean)]_vars
=============================================================================
