----------------------------- MODULE Assignment -----------------------------
(********************************************************************************************************)
(* In a consumer group of the incremental protocol (KIP-848), no partition has two owners, across       *)
(* coordinator changes and delayed heartbeats. This is the design; no trace of the code is checked.     *)
(*                                                                                                      *)
(*   a                    coordinator                    b                                              *)
(*   |-- owns p ------------->|  the target moves p to b |                                              *)
(*   |<-- assignment {} ------|  a is revoking p         |                                              *)
(*   |-- owns nothing ------->|  p is free               |                                              *)
(*   |                        |<-- heartbeat ------------|                                              *)
(*   |                        |--- assignment {p} ------>|  once all of this is committed               *)
(*                                                                                                      *)
(* A member is assumed to stop consuming before its session expires. The assignor is arbitrary.         *)
(********************************************************************************************************)
EXTENDS Integers, Sequences

CONSTANTS
    Members, Partitions,
    MaxEpoch,       \* bound on target assignments
    MaxReconnects,  \* bound on connections that members abandon with a heartbeat in flight
    MaxExpiries,    \* bound on expired sessions
    MaxChanges      \* bound on coordinator changes

VARIABLES
    stored,     \* the group as of the last committed entry: [epoch, target, members]
    tail,       \* the group as of each later entry
    newest,     \* in memory, per member: the oldest connection that may acknowledge a revocation
    clients,    \* per member: [epoch, assignment, owns, connection]; connections are numbered as they are accepted
    responses,  \* responses that wait until `after` more entries are committed
    delayed,    \* heartbeats on abandoned connections
    used        \* counts the faults

vars == <<stored, tail, newest, clients, responses, delayed, used>>

Uses(fault, bound) == used[fault] < bound /\ used' = [used EXCEPT ![fault] = @ + 1]
Group == IF tail = <<>> THEN stored ELSE tail[Len(tail)]
Absent == [epoch |-> 0, previous |-> 0, assigned |-> {}, revoking |-> {}]
Joining(connection) == [epoch |-> 0, assignment |-> {}, owns |-> {}, connection |-> connection]
Stores(group) == tail' = IF group = Group THEN tail ELSE Append(tail, group)

Init ==
    /\ stored = [epoch |-> 1, target |-> [p \in Partitions |-> CHOOSE m \in Members : TRUE],
                 members |-> [m \in Members |-> Absent]]
    /\ tail = <<>> /\ newest = [m \in Members |-> 0] /\ clients = [m \in Members |-> Joining(1)]
    /\ responses = {} /\ delayed = {} /\ used = [reconnects |-> 0, expiries |-> 0, changes |-> 0]

----------------------------------------------------------------------------
Heartbeat(m) ==
    [member |-> m, epoch |-> clients[m].epoch, owns |-> clients[m].owns, connection |-> clients[m].connection]
Others(m) == {r \in responses : r.member # m}

\* Epoch 0 joins. The previous epoch means that a response was lost.
IsAccepted(h) ==
    LET member == Group.members[h.member]
    IN  h.epoch \in {0, member.epoch} \/ (h.epoch = member.previous /\ h.owns \subseteq member.assigned)
Acknowledges(h) == LET revoking == Group.members[h.member].revoking IN revoking # {} /\ h.owns \cap revoking = {}
IsOutdated(h) == Acknowledges(h) /\ h.connection < newest[h.member]

Held(member) == member.assigned \cup member.revoking
Reconciled(h) ==
    LET member == Group.members[h.member]
        target == {p \in Partitions : Group.target[p] = h.member}
        free == {p \in target : \A m \in Members \ {h.member} : p \notin Held(Group.members[m])}
    IN  IF member.revoking # {} /\ ~Acknowledges(h) THEN member
        ELSE IF member.assigned \ target # {}
             THEN [member EXCEPT !.assigned = @ \cap target, !.revoking = member.assigned \ target]
        ELSE [epoch |-> Group.epoch, previous |-> IF member.epoch = Group.epoch THEN member.previous ELSE member.epoch,
              assigned |-> free, revoking |-> {}]

Handles(h) ==
    /\ Stores(IF IsAccepted(h) THEN [Group EXCEPT !.members[h.member] = Reconciled(h)] ELSE Group)
    /\ newest' = [newest EXCEPT ![h.member] = IF h.connection > @ THEN h.connection ELSE @]

Waits == Len(tail')
Heartbeats(m) ==
    /\ Others(m) = responses
    /\ LET h == Heartbeat(m)
           member == IF IsAccepted(h) THEN Reconciled(h) ELSE Absent
       IN  IF IsOutdated(h)
           THEN clients' = [clients EXCEPT ![m].connection = @ + 1] /\ UNCHANGED <<tail, newest, responses>>
           ELSE /\ Handles(h) /\ UNCHANGED clients
                /\ responses' = responses \cup {[member |-> m, epoch |-> member.epoch, assignment |-> member.assigned,
                                                 after |-> Waits]}
    /\ UNCHANGED <<stored, delayed, used>>

\* The member gives up on a response, or on a heartbeat that has not arrived yet.
Reconnects(m) ==
    /\ Uses("reconnects", MaxReconnects)
    /\ delayed' = IF Others(m) = responses THEN delayed \cup {Heartbeat(m)} ELSE delayed
    /\ responses' = Others(m)
    /\ clients' = [clients EXCEPT ![m].connection = @ + 1]
    /\ UNCHANGED <<stored, tail, newest>>

ArrivesLate(h) ==
    /\ ~IsOutdated(h) /\ Handles(h) /\ delayed' = delayed \ {h}
    /\ UNCHANGED <<stored, clients, responses, used>>

\* A response with epoch 0 fences the member, which drops its partitions and joins again.
Responds(r) ==
    /\ r.after = 0 /\ responses' = responses \ {r}
    /\ clients' = [clients EXCEPT ![r.member] =
                       IF r.epoch = 0 THEN Joining(@.connection)
                       ELSE [epoch |-> r.epoch, assignment |-> r.assignment, owns |-> @.owns \cup r.assignment,
                             connection |-> @.connection]]
    /\ UNCHANGED <<stored, tail, newest, delayed, used>>

Releases(m) ==
    /\ clients' = [clients EXCEPT ![m].owns = clients[m].assignment]
    /\ UNCHANGED <<stored, tail, newest, responses, delayed, used>>

Retargets ==
    /\ Group.epoch < MaxEpoch
    /\ \E target \in [Partitions -> Members] \ {Group.target} :
        Stores([Group EXCEPT !.epoch = @ + 1, !.target = target])
    /\ UNCHANGED <<stored, newest, clients, responses, delayed, used>>

Expires(m) ==
    /\ Group.members[m] # Absent /\ Uses("expiries", MaxExpiries)
    /\ Stores([Group EXCEPT !.members[m] = Absent])
    /\ newest' = [newest EXCEPT ![m] = 0]
    /\ clients' = [clients EXCEPT ![m] = Joining(@.connection + 1)] /\ responses' = Others(m)
    /\ UNCHANGED <<stored, delayed>>

Commits ==
    /\ tail # <<>> /\ stored' = Head(tail) /\ tail' = Tail(tail)
    /\ responses' = {[r EXCEPT !.after = IF @ = 0 THEN 0 ELSE @ - 1] : r \in responses}
    /\ UNCHANGED <<newest, clients, delayed, used>>

\* The entries that are not committed are lost. A response that was sent before can still arrive.
AfterLoad(m) == clients[m].connection + 1
Changes ==
    /\ Uses("changes", MaxChanges)
    /\ tail' = <<>> /\ responses' = {r \in responses : r.after = 0}
    /\ newest' = [m \in Members |-> AfterLoad(m)]
    /\ UNCHANGED <<stored, clients, delayed>>

Next ==
    \/ Retargets \/ Commits \/ Changes
    \/ \E m \in Members : Heartbeats(m) \/ Reconnects(m) \/ Releases(m) \/ Expires(m)
    \/ \E h \in delayed : ArrivesLate(h)
    \/ \E r \in responses : Responds(r)
Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
OneOwner == \A a, b \in Members : a # b => clients[a].owns \cap clients[b].owns = {}

\* Deliberately false: a partition moves from one member to another, and the coordinator has changed.
ReachHandOver ==
    ~\E a, b \in Members :
        a # b /\ used.changes > 0 /\ clients[a].epoch = 1 /\ clients[b].epoch > 1 /\ clients[b].owns # {}
=============================================================================
