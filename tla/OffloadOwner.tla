---------------------------- MODULE OffloadOwner ----------------------------
(********************************************************************************************************)
(* A cluster and a copy of it share a bucket, and neither deletes an object that the other needs.       *)
(*                                                                                                      *)
(* The copy is made from the original's data directories at any time, and starts at any later time.     *)
(* Each cluster has one partition, whose manifest stands for all its objects. A sweep has these steps:  *)
(*                                                                                                      *)
(*   observe ─▶ check ─▶ commit a token ─▶ write it ─▶ wait ─▶ check ─▶ delete                          *)
(*                                                                                                      *)
(* The one assumption about time is that a cluster that runs when a token is written completes a check  *)
(* during the wait. A copy that starts later may already have lost objects, but then no check of its    *)
(* own ever passes. The code is in `log/tiering/offload/cluster_token.rs`.                              *)
(********************************************************************************************************)
EXTENDS Integers

CONSTANTS
    MaxRenewals,    \* bound on new tokens, in both clusters together
    MaxOffloads     \* bound on new manifests, likewise

Cluster == {"original", "copy"}
Other(c) == CHOOSE d \in Cluster : d # c

VARIABLES
    copy,           \* "none", "made" or "running"
    tokens,         \* in each cluster's metadata: [current, previous]
    manifest,       \* in each cluster's metadata
    folder,         \* in the bucket: the tokens
    conflict,       \* in the bucket: the object `conflict` exists
    objects,        \* in the bucket: the manifests
    listing,        \* what each cluster's periodic check has listed: [folder, conflict], or NotListed
    accepted,       \* the clusters of which a check has ever passed; a pass may start any time after its check
    sweeper,        \* [phase, observed, due]
    awaited,        \* what the other cluster has yet to do during the wait: "list", "judge" or "nothing"
    used            \* [renewals, offloads]

vars == <<copy, tokens, manifest, folder, conflict, objects, listing, accepted, sweeper, awaited, used>>

\* Tokens and manifests have a number, and a random part that differs between the clusters.
Numbered(n, c) == [number |-> n, by |-> c]
NotListed == [folder |-> {}, conflict |-> FALSE]
Idle == [phase |-> "idle", observed |-> Numbered(0, "original"), due |-> Numbered(0, "original")]
Runs(c) == c = "original" \/ copy = "running"
Own(c) == {tokens[c].current, tokens[c].previous}

Init ==
    /\ copy = "none" /\ conflict = FALSE /\ accepted = {"original"}
    /\ tokens = [c \in Cluster |-> [current |-> Numbered(2, "original"), previous |-> Numbered(1, "original")]]
    /\ manifest = [c \in Cluster |-> Numbered(1, "original")]
    /\ folder = Own("original") /\ objects = {manifest["original"]}
    /\ listing = [c \in Cluster |-> NotListed] /\ sweeper = [c \in Cluster |-> Idle]
    /\ awaited = [c \in Cluster |-> "nothing"] /\ used = [renewals |-> 0, offloads |-> 0]

----------------------------------------------------------------------------
\* `owner::judge`.
HasForeign(listed, own) == \E t \in listed \ own : \E mine \in own : t.number >= mine.number
Passes(listed, hasConflict, own) == ~hasConflict /\ ~HasForeign(listed, own) /\ listed \cap own # {}
PassesNow(c) == Passes(folder, conflict, Own(c))

Lists(c) ==
    /\ listing[c] = NotListed
    /\ listing' = [listing EXCEPT ![c] = [folder |-> folder, conflict |-> conflict]]
    /\ awaited' = [awaited EXCEPT ![Other(c)] = IF @ = "list" THEN "judge" ELSE @]
    /\ UNCHANGED <<copy, tokens, manifest, folder, conflict, objects, accepted, sweeper, used>>

\* The node catches up with its metadata only now, after the listing.
Judges(c) ==
    /\ listing[c] # NotListed /\ listing' = [listing EXCEPT ![c] = NotListed]
    /\ LET listed == listing[c].folder  own == Own(c)
       IN  /\ conflict' = (conflict \/ HasForeign(listed, own))
           /\ accepted' = IF Passes(listed, listing[c].conflict, own) THEN accepted \cup {c} ELSE accepted
    /\ awaited' = [awaited EXCEPT ![Other(c)] = IF @ = "judge" THEN "nothing" ELSE @]
    /\ UNCHANGED <<copy, tokens, manifest, folder, objects, sweeper, used>>

Offloads(c) ==
    /\ c \in accepted /\ used.offloads < MaxOffloads /\ used' = [used EXCEPT !.offloads = @ + 1]
    /\ manifest' = [manifest EXCEPT ![c] = Numbered(@.number + 1, c)]
    /\ objects' = objects \cup {manifest'[c]}
    /\ UNCHANGED <<copy, tokens, folder, conflict, listing, accepted, sweeper, awaited>>

----------------------------------------------------------------------------
Goes(c, from, to) == sweeper[c].phase = from /\ sweeper' = [sweeper EXCEPT ![c].phase = to]

\* A new sweeper starts here, whatever its predecessor was doing. An earlier observation would only delete less.
Observes(c) ==
    /\ used.renewals < MaxRenewals /\ PassesNow(c)
    /\ sweeper' = [sweeper EXCEPT ![c] = [Idle EXCEPT !.phase = "checked", !.observed = manifest[c]]]
    /\ folder' = folder \cup {tokens[c].current}
    /\ awaited' = [awaited EXCEPT ![c] = "nothing"]
    /\ UNCHANGED <<copy, tokens, manifest, conflict, objects, listing, accepted, used>>

Commits(c) ==
    /\ Goes(c, "checked", "committed") /\ used.renewals < MaxRenewals /\ used' = [used EXCEPT !.renewals = @ + 1]
    /\ tokens' = [tokens EXCEPT ![c] = [current |-> Numbered(@.current.number + 1, c), previous |-> @.current]]
    /\ UNCHANGED <<copy, manifest, folder, conflict, objects, listing, accepted, awaited>>

\* Also deletes the outdated tokens.
Writes(c) ==
    /\ sweeper[c].phase = "committed"
    /\ sweeper' = [sweeper EXCEPT ![c] = [Idle EXCEPT !.phase = "waiting", !.due = sweeper[c].observed]]
    /\ folder' = {t \in folder : t.number >= tokens[c].previous.number} \cup {tokens[c].current}
    /\ awaited' = [awaited EXCEPT ![c] = IF Runs(Other(c)) THEN "list" ELSE "nothing"]
    /\ UNCHANGED <<copy, tokens, manifest, conflict, objects, listing, accepted, used>>

ChecksAgain(c) ==
    /\ Goes(c, "waiting", "deleting") /\ awaited[c] = "nothing" /\ PassesNow(c)
    /\ UNCHANGED <<copy, tokens, manifest, folder, conflict, objects, listing, accepted, awaited, used>>

Deletes(c) ==
    /\ sweeper[c].phase = "deleting" /\ sweeper' = [sweeper EXCEPT ![c] = Idle]
    /\ objects' = {o \in objects : o = sweeper[c].due \/ o.number > sweeper[c].due.number}
    /\ UNCHANGED <<copy, tokens, manifest, folder, conflict, listing, accepted, awaited, used>>

----------------------------------------------------------------------------
Copies ==
    /\ copy = "none" /\ copy' = "made"
    /\ tokens' = [c \in Cluster |-> tokens["original"]] /\ manifest' = [c \in Cluster |-> manifest["original"]]
    /\ UNCHANGED <<folder, conflict, objects, listing, accepted, sweeper, awaited, used>>

Starts ==
    /\ copy = "made" /\ copy' = "running"
    /\ UNCHANGED <<tokens, manifest, folder, conflict, objects, listing, accepted, sweeper, awaited, used>>

Acts(c) == Lists(c) \/ Judges(c) \/ Offloads(c) \/ Observes(c) \/ Commits(c) \/ Writes(c) \/ ChecksAgain(c) \/ Deletes(c)
Next == Copies \/ Starts \/ \E c \in Cluster : Runs(c) /\ Acts(c)
Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
\* B2, for the original, and for a copy that has ever been allowed to use the bucket.
NamedExist == \A c \in accepted : manifest[c] \in objects

\* A cluster without a running copy is never stopped.
NoFalseConflict == copy # "running" => ~conflict
FindsItsToken == copy # "running" => PassesNow("original")

\* Deliberately false; see reach/.
ReachBothOffload == ~(conflict /\ \A c \in Cluster : manifest[c] = Numbered(2, c))
ReachDeletesBesideCopy == ~("copy" \in accepted /\ Numbered(1, "original") \notin objects)
=============================================================================
