//! Who holds the next segment, and who recovers one: what the Raft leader fills into a proposal
//! just before it appends it, because only the Raft leader knows which leases run.

use std::collections::{BTreeMap, BTreeSet};

use walrus_common::types::Rotation;

use crate::rpc::Refused;
use crate::state::{Command, Incarnation, PartitionInfo, Phase, Placement, Replica, SegmentAt, State};

/// Nodes whose lease runs, with the run that holds it.
pub(crate) type Live = BTreeMap<u64, u64>;

/// How many partitions each node leads.
pub(crate) type Led = BTreeMap<u64, usize>;

/// Fills placements and recoverers in. `turn`: any number, by which nodes that lead equally many take turns. `full`: nodes
/// whose disks take no records. `led`: shared by the commands of one entry, since hundreds of segments may end at the same
/// moment, and not all are to go to the node that leads the fewest now.
/// [`Refused::NotLeader`]: this node does not lead well enough yet, because the state is older than a topic that is
/// named. A leader that has just been elected may learn last what is committed.
pub(crate) fn fill_in(
    command: &mut Command,
    state: &State,
    live: &Live,
    full: &BTreeSet<u64>,
    turn: u64,
    led: &mut Option<Led>,
) -> Result<(), Refused> {
    match command {
        Command::CreateTopic { config, placement, others, .. } => {
            let (live, leaders) = candidates(state, live, full, config.replicas);
            let partitions = config.partitions.max(1) as usize;
            let mut in_turn = deal(led.get_or_insert_with(|| led_by(state)), &leaders, turn, partitions);
            *placement = place(state, &live, config.replicas, in_turn.next().unwrap_or_default())?;
            *others = in_turn.map(|leader| place(state, &live, config.replicas, leader)).collect::<Result<_, _>>()?;
        }
        Command::AddPartitions { name, partitions, placements, .. } => {
            let Some(topic) = state.topics.get(name) else { return Ok(()) };
            let replicas = topic.config.replicas;
            let (live, leaders) = candidates(state, live, full, replicas);
            if leaders.is_empty() {
                // Who has just been elected has granted no leases yet.
                return Err(Refused::TooFewNodes { needed: write_quorum(copies(state, replicas)), live: 0 });
            }
            let added = partitions.saturating_sub(topic.config.partitions) as usize;
            let in_turn = deal(led.get_or_insert_with(|| led_by(state)), &leaders, turn, added);
            *placements = in_turn.map(|leader| place(state, &live, replicas, leader)).collect::<Result<_, _>>()?;
        }
        Command::SealAndOpen { closings, .. } => {
            let is_alone = closings.len() == 1;
            for closing in closings {
                let Some(topic) = topic(state, closing.segment)? else { continue };
                let (live, leaders) = candidates(state, live, full, topic.config.replicas);
                let last = topic.last();
                // Who stops, was lost, or got stuck does not go on.
                let may_stay = !closing.hands_over && last.phase == Phase::Open;
                let next = match topic.config.rotation {
                    Rotation::Balance if may_stay => {
                        balanced(led.get_or_insert_with(|| led_by(state)), &leaders, last.leader)
                    }
                    Rotation::Always if is_alone => next_leader(&leaders, last.leader),
                    // What moves together must not end up on one node.
                    _ => another(led.get_or_insert_with(|| led_by(state)), &leaders, last.leader),
                };
                closing.next = place(state, &live, topic.config.replicas, next.unwrap_or_default())?;
            }
        }
        Command::BeginSeal { segments, recoverers } => {
            for at in &*segments {
                topic(state, *at)?;
            }
            *recoverers = segments
                .iter()
                .map(|at| recoverer(state, live, *at))
                .collect::<Option<_>>()
                .ok_or(Refused::TooFewNodes { needed: 1, live: 0 })?;
        }
        _ => {}
    }
    Ok(())
}

fn next_leader(leaders: &BTreeSet<u64>, after: u64) -> Option<u64> {
    leaders.range(after + 1..).chain(leaders.range(..=after)).next().copied()
}

/// The leaders of so many new partitions, one round of them: whoever applies the command begins again after the last.
/// (Ten thousand placements would be too large for one.) Who leads the fewest comes first. `led` follows.
fn deal(led: &mut Led, leaders: &BTreeSet<u64>, turn: u64, partitions: usize) -> impl Iterator<Item = u64> + use<> {
    let first = turn as usize % leaders.len().max(1);
    let mut order: Vec<u64> = leaders.iter().copied().cycle().skip(first).take(leaders.len()).collect();
    order.sort_by_key(|node_id| led.get(node_id).copied().unwrap_or_default());
    order.iter().cycle().take(partitions).for_each(|node_id| *led.entry(*node_id).or_default() += 1);
    order.into_iter().take(partitions)
}

fn led_by(state: &State) -> Led {
    let mut led = Led::new();
    state.topics.values().for_each(|topic| *led.entry(topic.last().leader).or_default() += 1);
    led
}

/// The node that leads, if it still may, or one that leads at least two partitions fewer. Clients that remember leaders
/// hear of a change late, so it has to be worth it. `led` follows the choice.
fn balanced(led: &mut Led, leaders: &BTreeSet<u64>, leader: u64) -> Option<u64> {
    let count = |node_id: &u64| led.get(node_id).copied().unwrap_or_default();
    let idlest = leaders.iter().copied().min_by_key(count)?;
    if leaders.contains(&leader) && count(&leader) < count(&idlest) + 2 {
        return Some(leader);
    }
    // The same request may come twice.
    led.entry(leader).and_modify(|led| *led = led.saturating_sub(1));
    *led.entry(idlest).or_default() += 1;
    Some(idlest)
}

/// Another node than the one that leads, if there is one: of those that lead the fewest partitions the next in the ring.
/// `led` follows the choice.
fn another(led: &mut Led, leaders: &BTreeSet<u64>, leader: u64) -> Option<u64> {
    let count = |node_id: &u64| led.get(node_id).copied().unwrap_or_default();
    let others = leaders.range(leader + 1..).chain(leaders.range(..leader)).copied();
    let Some(next) = others.min_by_key(count) else { return next_leader(leaders, leader) };
    led.entry(leader).and_modify(|led| *led = led.saturating_sub(1));
    *led.entry(next).or_default() += 1;
    Some(next)
}

/// The topic of a segment. `None`: it is gone, which makes the command stale, so nothing needs to be filled in.
fn topic(state: &State, at: SegmentAt) -> Result<Option<&PartitionInfo>, Refused> {
    match state.partition_by_id(at.uid.partition_id) {
        Some((_, topic)) => Ok(Some(topic)),
        // Its id is the number of the command that creates it.
        None if at.uid.partition_id > state.commands => Err(Refused::NotLeader),
        None => Ok(None),
    }
}

/// Live nodes that are not to leave.
fn stayers(state: &State, live: &Live) -> Live {
    live.iter().filter(|(node_id, _)| !state.leaving.contains(node_id)).map(|(id, run)| (*id, *run)).collect()
}

/// Who may hold a new segment, and who of them may lead it. If too few can store, somebody leads whose
/// disk is full: that node refuses records, and so says why, where another one would wait for copies
/// that never come.
fn candidates(state: &State, live: &Live, full: &BTreeSet<u64>, asked: u32) -> (Live, BTreeSet<u64>) {
    let (staying, needed) = (stayers(state, live), write_quorum(copies(state, asked)));
    // While too few others live, a node that is to leave goes on. What it holds is copied before it goes.
    let mut live = if staying.len() < needed { live.clone() } else { staying };
    if live.keys().filter(|node_id| !full.contains(node_id)).count() >= needed {
        live.retain(|node_id, _| !full.contains(node_id));
        let leaders = live.keys().copied().collect();
        return (live, leaders);
    }
    let refusing: BTreeSet<u64> = live.keys().copied().filter(|node_id| full.contains(node_id)).collect();
    let leaders = if refusing.is_empty() { live.keys().copied().collect() } else { refusing };
    (live, leaders)
}

/// Are there enough live nodes that take records for a segment of so many copies?
pub(crate) fn can_store(state: &State, live: &Live, full: &BTreeSet<u64>, asked: u32) -> bool {
    let able = live.keys().filter(|node_id| !full.contains(node_id) && !state.leaving.contains(node_id));
    able.count() >= write_quorum(copies(state, asked))
}

fn copies(state: &State, asked: u32) -> usize {
    (asked as usize).min(state.members()).max(1)
}

fn write_quorum(copies: usize) -> usize {
    copies / 2 + 1
}

/// The set for an opening: `leader` and the live nodes after it, R of them if there are so many,
/// and never fewer than the write quorum of R.
fn place(state: &State, live: &Live, asked: u32, leader: u64) -> Result<Placement, Refused> {
    let copies = copies(state, asked);
    let write_quorum = write_quorum(copies);
    let ring = live.range(leader..).chain(live.range(..leader));
    let replicas: Vec<Replica> = ring
        .filter_map(|(node_id, _)| {
            let disk_id = state.nodes.get(node_id)?.disk_id.clone();
            Some(Replica { node_id: *node_id, disk_id })
        })
        .take(copies)
        .collect();
    match live.get(&leader) {
        Some(leader_incarnation) if replicas.len() >= write_quorum => Ok(Placement {
            leader,
            leader_incarnation: *leader_incarnation,
            replicas,
            write_quorum: write_quorum as u32,
        }),
        _ => Err(Refused::TooFewNodes { needed: write_quorum, live: replicas.len() }),
    }
}

/// A live node of the segment's set, not its leader if another one lives. `None`: no node of the
/// set lives, and one may come back. A segment that is not there any more makes the command stale, whoever is named.
pub(crate) fn recoverer(state: &State, live: &Live, at: SegmentAt) -> Option<Incarnation> {
    let Some((_, topic)) = state.partition_by_id(at.uid.partition_id) else { return Some(Incarnation::default()) };
    let segment = topic.last();
    let alive = |node_id: u64| {
        live.get(&node_id).map(|incarnation_id| Incarnation { node_id, incarnation_id: *incarnation_id })
    };
    let others: Vec<Incarnation> = segment
        .replicas
        .iter()
        .filter(|replica| replica.node_id != segment.leader)
        .filter_map(|replica| alive(replica.node_id))
        .collect();
    let chosen = others.get(at.uid.partition_id as usize % others.len().max(1)).copied();
    let is_lost = |replica: &Replica| state.declared_dead.contains(&replica.node_id);
    let anybody = || {
        live.first_key_value()
            .map(|(node_id, incarnation_id)| Incarnation { node_id: *node_id, incarnation_id: *incarnation_id })
    };
    // Of a set that is lost for good nobody can answer. Any node may find that out, and close the segment.
    chosen.or_else(|| alive(segment.leader)).or_else(|| anybody().filter(|_| segment.replicas.iter().all(is_lost)))
}

#[cfg(test)]
mod tests {
    use walrus_common::types::{AckPolicy, Durability, SegmentUid};

    use super::*;
    use crate::state::{Closing, NodeInfo, TopicConfig};

    /// A command that has an entry for itself.
    fn fill_in(
        command: &mut Command,
        state: &State,
        live: &Live,
        full: &BTreeSet<u64>,
        turn: u64,
    ) -> Result<(), Refused> {
        super::fill_in(command, state, live, full, turn, &mut None)
    }

    fn state(nodes: u64) -> State {
        let mut state = State::default();
        for node_id in 1..=nodes {
            let info = NodeInfo {
                generation: 0,
                disk_id: format!("disk {node_id}"),
                incarnation_id: 10 * node_id,
                peer_address: String::new(),
                client_address: String::new(),
            };
            state.apply(&Command::RegisterNode { node_id, info });
        }
        state
    }

    fn live(nodes: &[u64]) -> Live {
        nodes.iter().map(|node_id| (*node_id, 10 * node_id)).collect()
    }

    fn create(replicas: u32) -> Command {
        let config = TopicConfig {
            partitions: 1,
            rotation: Rotation::Always,
            compact: false,
            replicas,
            durability: Durability::PageCache,
            acks: AckPolicy::Quorum,
            segment_entries: 10,
            segment_bytes: 1000,
            retention_bytes: None,
            retention_ms: None,
        };
        Command::CreateTopic { name: "t".into(), config, placement: Placement::default(), others: Vec::new(), at_ms: 0 }
    }

    fn created(nodes: u64, alive: &[u64], replicas: u32, turn: u64) -> Result<Placement, Refused> {
        created_with_full_disks(nodes, alive, &[], replicas, turn)
    }

    fn created_with_full_disks(
        nodes: u64,
        alive: &[u64],
        full: &[u64],
        replicas: u32,
        turn: u64,
    ) -> Result<Placement, Refused> {
        let mut command = create(replicas);
        fill_in(&mut command, &state(nodes), &live(alive), &full.iter().copied().collect(), turn)?;
        let Command::CreateTopic { placement, .. } = command else { panic!("the command stays what it is") };
        Ok(placement)
    }

    #[test]
    fn nodes_with_full_disks_hold_nothing_new_while_enough_others_can() {
        for turn in 0..3 {
            let placement = created_with_full_disks(3, &[1, 2, 3], &[2], 3, turn).expect("is placed");
            assert_eq!((placement.replicas.len(), placement.write_quorum), (2, 2));
            assert!(!nodes_of(&placement).contains(&2));
        }
    }

    #[test]
    fn if_too_few_can_store_somebody_leads_who_says_so() {
        for turn in 0..3 {
            let placement = created_with_full_disks(3, &[1, 2, 3], &[2, 3], 3, turn).expect("is placed");
            assert_eq!(placement.replicas.len(), 3);
            assert!([2, 3].contains(&placement.leader), "node 1 would wait for copies that never come");
        }
        let alone = created_with_full_disks(1, &[1], &[1], 3, 0).expect("is placed");
        assert_eq!(alone.leader, 1);
    }

    fn nodes_of(placement: &Placement) -> Vec<u64> {
        placement.replicas.iter().map(|replica| replica.node_id).collect()
    }

    #[test]
    fn the_set_is_as_large_as_asked_but_no_larger_than_the_cluster() {
        let one = created(1, &[1], 3, 0).expect("is placed");
        assert_eq!((nodes_of(&one), one.write_quorum, one.leader_incarnation), (vec![1], 1, 10));
        let three = created(5, &[1, 2, 3, 4, 5], 3, 3).expect("is placed");
        assert_eq!((three.leader, nodes_of(&three), three.write_quorum), (4, vec![4, 5, 1], 2));
    }

    #[test]
    fn the_quorum_counts_registered_nodes_not_live_ones() {
        let two = created(3, &[1, 3], 3, 1).expect("is placed");
        assert_eq!((two.leader, nodes_of(&two), two.write_quorum), (3, vec![3, 1], 2));
        assert_eq!(created(3, &[2], 3, 0), Err(Refused::TooFewNodes { needed: 2, live: 1 }));
        assert_eq!(created(3, &[], 3, 0), Err(Refused::TooFewNodes { needed: 2, live: 0 }));
    }

    #[test]
    fn a_node_that_is_to_leave_gets_no_segments_and_is_not_counted() {
        let mut state = state(3);
        state.apply(&Command::LeaveNode { node_id: 2, generation: 0, lost: false });
        for turn in 0..3 {
            let mut command = create(3);
            fill_in(&mut command, &state, &live(&[1, 2, 3]), &BTreeSet::new(), turn).expect("is placed");
            let Command::CreateTopic { placement, .. } = command else { panic!("the command stays what it is") };
            assert_eq!((placement.replicas.len(), placement.write_quorum), (2, 2));
            assert!(!nodes_of(&placement).contains(&2));
        }
    }

    #[test]
    fn a_node_that_is_to_leave_goes_on_while_too_few_others_live() {
        let mut state = state(3);
        state.apply(&Command::LeaveNode { node_id: 2, generation: 0, lost: false });
        let mut command = create(3);
        fill_in(&mut command, &state, &live(&[1, 2]), &BTreeSet::new(), 0).expect("is placed");
        let Command::CreateTopic { placement, .. } = command else { panic!("the command stays what it is") };
        assert_eq!((nodes_of(&placement).len(), placement.write_quorum), (2, 2));
    }

    fn with_topic(leader_turn: u64) -> (State, SegmentAt) {
        let mut state = state(3);
        let mut command = create(3);
        fill_in(&mut command, &state, &live(&[1, 2, 3]), &BTreeSet::new(), leader_turn).expect("is placed");
        state.apply(&command);
        (state, first_of(4))
    }

    /// Else the topic would wait for ever, and the node could never leave.
    #[test]
    fn anybody_recovers_a_segment_whose_disks_are_all_lost() {
        let (mut state, at) = with_topic(0);
        state.declared_dead.extend([1, 2]);
        assert_eq!(recoverer(&state, &live(&[4]), at), None, "node 3 may come back");
        state.declared_dead.insert(3);
        assert_eq!(recoverer(&state, &live(&[4]), at), Some(Incarnation { node_id: 4, incarnation_id: 40 }));
    }

    fn closing(segment: SegmentAt) -> Closing {
        Closing {
            segment,
            count: 1,
            bytes: 1,
            possible_loss: false,
            holders: None,
            next: Placement::default(),
            cursors: Vec::new(),
            hands_over: false,
            ahead_ms: None,
            short: Vec::new(),
        }
    }

    fn first_of(partition_id: u64) -> SegmentAt {
        SegmentAt { uid: SegmentUid { partition_id, number: 1 }, epoch: 1 }
    }

    /// Who leads after these closings, which share a command.
    fn next_leaders(state: &State, closings: Vec<Closing>, alive: &[u64], led: &mut Option<Led>) -> Vec<u64> {
        let mut command = Command::SealAndOpen { closings, at_ms: 0 };
        super::fill_in(&mut command, state, &live(alive), &BTreeSet::new(), 0, led).expect("is placed");
        let Command::SealAndOpen { closings, .. } = command else { panic!("the command stays what it is") };
        closings.iter().map(|closing| closing.next.leader).collect()
    }

    #[test]
    fn the_next_leader_is_the_next_live_node() {
        let next = |turn, alive: &[u64]| {
            let (state, segment) = with_topic(turn);
            next_leaders(&state, vec![closing(segment)], alive, &mut None)[0]
        };
        assert_eq!([next(0, &[1, 2, 3]), next(1, &[1, 2, 3]), next(2, &[1, 2, 3])], [2, 3, 1]);
        assert_eq!([next(0, &[1, 3]), next(2, &[2, 3])], [3, 2]);
    }

    #[test]
    fn partitions_are_dealt_out_and_keep_their_leaders_while_nobody_is_idle() {
        let mut state = state(3);
        let mut create = create(3);
        if let Command::CreateTopic { config, .. } = &mut create {
            (config.partitions, config.rotation) = (7, Rotation::Balance);
        }
        fill_in(&mut create, &state, &live(&[1, 2, 3]), &BTreeSet::new(), 1).expect("is placed");
        state.apply(&create);
        let led = |state: &State| state.topics.values().map(|topic| topic.last().leader).collect::<Vec<_>>();
        assert_eq!(led(&state), [2, 3, 1, 2, 3, 1, 2]);
        let next = |state: &State, partition_id: u64, alive: &[u64], hands_over: bool| {
            next_leaders(state, vec![Closing { hands_over, ..closing(first_of(partition_id)) }], alive, &mut None)[0]
        };
        assert_eq!(next(&state, 4, &[1, 2, 3], false), 2, "three partitions against two");
        assert_eq!(next(&state, 4, &[1, 2, 3], true), 3, "it wants to stop");
        assert_eq!(next(&state, 4, &[1, 3], false), 1, "it is gone");
    }

    /// A command has a largest size.
    #[test]
    fn many_partitions_need_no_more_placements_than_there_are_leaders() {
        let mut state = state(3);
        let mut create = create(3);
        if let Command::CreateTopic { config, .. } = &mut create {
            config.partitions = 3000;
        }
        fill_in(&mut create, &state, &live(&[1, 2, 3]), &BTreeSet::new(), 0).expect("is placed");
        assert!(matches!(&create, Command::CreateTopic { others, .. } if others.len() == 2));
        state.apply(&create);
        assert_eq!(led_by(&state), Led::from([(1, 1000), (2, 1000), (3, 1000)]));
    }

    /// A node that stops, or is lost, would else leave everything to the next one in the ring.
    #[test]
    fn what_moves_together_is_spread() {
        let mut state = state(3);
        for name in ["a", "b", "c", "d"] {
            let mut create = create(3);
            if let Command::CreateTopic { name: is, .. } = &mut create {
                *is = name.into();
            }
            fill_in(&mut create, &state, &live(&[1, 2, 3]), &BTreeSet::new(), 0).expect("is placed");
            if let Command::CreateTopic { placement, .. } = &mut create {
                placement.leader = 1;
            }
            state.apply(&create);
        }
        let topics = state.topics.values();
        let closings = topics.map(|topic| Closing { hands_over: true, ..closing(first_of(topic.id)) }).collect();
        assert_eq!(next_leaders(&state, closings, &[1, 2, 3], &mut None), [2, 3, 2, 3]);
    }

    /// They end at the same moment, as when all have come to their age, and each asks for itself.
    #[test]
    fn segments_that_end_together_do_not_all_go_to_the_node_that_leads_the_fewest() {
        let mut state = state(3);
        let mut create = create(3);
        if let Command::CreateTopic { config, .. } = &mut create {
            (config.partitions, config.rotation) = (30, Rotation::Balance);
        }
        fill_in(&mut create, &state, &live(&[1, 2]), &BTreeSet::new(), 0).expect("is placed");
        state.apply(&create);
        let (mut led, mut leaders) = (None, Led::new());
        for topic in state.topics.values() {
            let next = next_leaders(&state, vec![closing(first_of(topic.id))], &[1, 2, 3], &mut led);
            *leaders.entry(next[0]).or_default() += 1;
        }
        assert!(leaders.values().all(|led| (9..=11).contains(led)), "{leaders:?}");
    }

    /// Placed without knowing it, its next segment would belong to nobody for good.
    #[test]
    fn a_topic_that_the_leader_does_not_know_yet_is_not_placed() {
        let (mut known, segment) = with_topic(0);
        let begin_seal = || Command::BeginSeal { segments: vec![segment], recoverers: Vec::new() };
        let filled = |state: &State| fill_in(&mut begin_seal(), state, &live(&[1, 2, 3]), &BTreeSet::new(), 0);
        assert_eq!(filled(&state(3)), Err(Refused::NotLeader));
        assert_eq!(filled(&known), Ok(()));
        known.apply(&Command::DeleteTopic { name: "t".into(), id: segment.uid.partition_id });
        assert_eq!(filled(&known), Ok(()), "it is gone, and the command will be stale");
    }

    #[test]
    fn a_recoverer_is_alive_and_not_the_one_that_was_lost() {
        let (state, at) = with_topic(0);
        assert_eq!(recoverer(&state, &live(&[2, 3]), at).map(|run| run.node_id), Some(2));
        assert_eq!(recoverer(&state, &live(&[1, 3]), at), Some(Incarnation { node_id: 3, incarnation_id: 30 }));
        assert_eq!(recoverer(&state, &live(&[1]), at), Some(Incarnation { node_id: 1, incarnation_id: 10 }));
        assert_eq!(recoverer(&state, &live(&[]), at), None);
    }
}
