use proptest::prelude::*;
use walrus_metadata::state::fixtures::cluster_in_racks;
use walrus_metadata::state::{Command, NodeInfo};

use super::choice::VOTERS_MAX;
use super::*;
use crate::raft::types::{LeaderId, LogId, StoredMembership};

fn set(ids: &[RaftId]) -> BTreeSet<RaftId> {
    ids.iter().copied().collect()
}

fn elect(ids: &[RaftId]) -> Step {
    Step::Change(ChangeMembers::ReplaceAllVoters(set(ids)))
}

/// What node 1 knows as the Raft leader.
struct Scene {
    state: State,
    members: BTreeMap<RaftId, BasicNode>,
    configs: Vec<BTreeSet<RaftId>>,
    down: Vec<u64>,
    has_waited: bool,
    behind: Vec<RaftId>,
    full: BTreeSet<NodeId>,
}

impl Scene {
    fn new(racks: &[&str], voters: &[RaftId]) -> Self {
        let mut state = cluster_in_racks(racks);
        state.level = walrus_common::level::Levels::SUPPORTED.min;
        Scene {
            members: addresses(&state),
            state,
            configs: vec![set(voters)],
            down: Vec::new(),
            has_waited: false,
            behind: Vec::new(),
            full: BTreeSet::new(),
        }
    }

    fn leave(&mut self, id: u64) {
        self.state.apply(&Command::LeaveNode { node_id: NodeId(id), generation: 0, lost: false });
    }

    fn rejoin(&mut self, id: u64) -> RaftId {
        let levels = walrus_common::level::Levels::SUPPORTED;
        let info = NodeInfo { generation: 1, levels, ..self.state.nodes[&NodeId(id)].clone() };
        self.state.apply(&Command::RegisterNode { node_id: NodeId(id), info });
        self.members.extend(addresses(&self.state));
        raft_id(1, NodeId(id))
    }

    fn group(&self) -> Group {
        Membership::new(self.configs.clone(), self.members.clone()).expect("every voter is a node")
    }

    fn is_ready(&self, id: RaftId) -> bool {
        has_final_role(&self.state, &self.group(), id)
    }

    fn step(&self) -> Option<Step> {
        let mut metrics = Metrics::new_initial(1);
        metrics.membership_config = Arc::new(StoredMembership::new(None, self.group()));
        let progress =
            |id: &RaftId| (*id, (!self.behind.contains(id)).then(|| LogId::new(LeaderId { term: 0, node_id: 0 }, 0)));
        metrics.replication = Some(self.members.keys().map(progress).collect());
        let live = self.state.nodes.keys().filter(|id| !self.down.contains(&id.0)).map(|id| (*id, 0)).collect();
        plan(&self.state, &metrics, &Leases { live, full: self.full.clone(), ..Leases::default() }, |_| self.has_waited)
    }
}

#[test]
fn a_registered_node_becomes_a_learner_and_votes_once_it_has_caught_up() {
    let mut scene = Scene::new(&[""; 2], &[1]);
    let new = scene.members.split_off(&2);
    assert_eq!(scene.step(), Some(Step::Change(ChangeMembers::AddNodes(new.clone()))));
    scene.members.extend(new);
    assert_eq!(scene.step(), Some(elect(&[1, 2])));
    scene.behind = vec![2];
    assert_eq!(scene.step(), None);
}

#[test]
fn at_most_five_nodes_vote() {
    assert_eq!([1, 2, 3, 4, 5, 6, 45].map(voter_seats), [1, 2, 3, 3, 5, 5, 5]);
    let mut scene = Scene::new(&["a", "a", "a", "b", "b", "b", "c"], &[1, 2, 3, 4, 5, 6]);
    scene.down = vec![2];
    assert_eq!(scene.step(), Some(elect(&[1, 3, 4, 5, 7])));
}

#[test]
fn the_votes_of_a_failed_rack_move_after_a_delay_and_return_with_it() {
    let mut scene = Scene::new(&["a", "b", "c", "a", "b", "c", "a", "b", "c"], &[1, 2, 3, 4, 5]);
    scene.down = vec![2, 5, 8];
    assert_eq!(scene.step(), None);
    scene.has_waited = true;
    assert_eq!(scene.step(), Some(elect(&[1, 3, 4, 6, 7])));
    scene.configs = vec![set(&[1, 3, 4, 6, 7])];
    scene.down.clear();
    scene.full.insert(NodeId(2));
    assert_eq!(scene.step(), Some(elect(&[1, 3, 4, 5, 6])));
}

#[test]
fn the_old_and_new_raft_ids_of_a_rejoined_node_swap_in_one_step() {
    let mut scene = Scene::new(&[""; 5], &[1, 2, 3, 4, 5]);
    let [four, five] = [4, 5].map(|id| scene.rejoin(id));
    scene.behind = vec![four, five];
    assert_eq!(scene.step(), None);
    scene.behind = vec![five];
    assert_eq!(scene.step(), Some(elect(&[1, 2, 3, four, 5])));
    scene.configs = vec![set(&[1, 2, 3, four, 5])];
    assert_eq!(scene.step(), Some(Step::Change(ChangeMembers::RemoveNodes(set(&[4])))));
}

#[test]
fn an_interrupted_joint_configuration_is_completed() {
    let mut scene = Scene::new(&[""; 4], &[1, 2, 3]);
    scene.configs.push(set(&[1, 2, 4]));
    assert_eq!(scene.step(), Some(elect(&[1, 2, 4])));
}

#[test]
fn a_leaving_node_keeps_its_vote_while_the_others_need_it() {
    for (nodes, others) in [(3, &[1, 3][..]), (4, &[1, 3, 4])] {
        let mut scene = Scene::new(&vec![""; nodes], &[1, 2, 3]);
        scene.leave(2);
        assert_eq!(scene.step(), Some(elect(others)));
        scene.down = vec![nodes as u64];
        assert_eq!(scene.step(), None);
    }
}

#[test]
fn a_leaving_leader_promotes_its_successors_and_then_transfers_leadership() {
    let mut scene = Scene::new(&[""; 10], &[1, 2, 3, 4, 5]);
    (1..=5).for_each(|id| scene.leave(id));
    assert_eq!(scene.step(), Some(elect(&[1, 6, 7, 8, 9])));
    scene.configs = vec![set(&[1, 6, 7, 8, 9])];
    assert_eq!(scene.step(), Some(Step::TransferLeadership(set(&[6, 7, 8, 9]))));
}

#[test]
fn a_learner_is_ready_once_every_seat_is_taken_by_another_node() {
    assert!(!Scene::new(&[""; 6], &[1, 2, 3, 4]).is_ready(6));
    let mut scene = Scene::new(&[""; 4], &[1, 2, 3]);
    let rejoined = scene.rejoin(3);
    assert_eq!([1, 4, rejoined, 9].map(|id| scene.is_ready(id)), [true, true, false, false]);
    scene.configs.push(set(&[1, 2, 4]));
    assert_eq!([4, rejoined].map(|id| scene.is_ready(id)), [true, false]);
    scene.configs.remove(0);
    assert!(scene.is_ready(rejoined));
}

#[test]
fn a_rack_is_critical_if_the_other_voters_are_no_majority() {
    let state = cluster_in_racks(&["a", "b", "c", "b", "b", "", ""]);
    assert_eq!(critical_rack(&state, &set(&[1, 2, 3])), None);
    assert_eq!(critical_rack(&state, &set(&[1, 2, 3, 4])), Some("b"));
    assert_eq!(critical_rack(&state, &set(&[1, 6, 7])), None);
}

/// Generates groups that member 1 leads.
fn groups() -> impl Strategy<Value = Vec<Member<'static>>> {
    use Standing::{Failed, Fit, Full, Leaving, Removable};
    let rack = prop::sample::select(vec![None, Some("a"), Some("a"), Some("b"), Some("c")]);
    let standing = prop::sample::select(vec![Fit, Fit, Fit, Fit, Full, Leaving, Failed, Removable]);
    let member = |(id, (rack, standing, is_voter, is_live)): (RaftId, (_, _, bool, bool))| {
        let is_voter = is_voter || id == 1;
        let is_impossible = standing == Full && is_voter || standing == Failed && id == 1;
        let standing = if is_impossible { Fit } else { standing };
        Member { id, rack, standing, is_voter, is_live: id == 1 || is_live && standing != Failed }
    };
    prop::collection::vec((rack, standing, any::<bool>(), prop::bool::weighted(0.8)), 1..12)
        .prop_map(move |drawn| (1..).zip(drawn).map(member).collect())
}

fn count(members: &[Member<'_>], is_counted: impl Fn(&Member<'_>) -> bool) -> usize {
    members.iter().filter(|it| is_counted(it)).count()
}

/// Follows the choices until there are no more, and checks each one. Returns the number of seats.
fn converge(members: &mut [Member<'_>]) -> usize {
    let seats = voter_seats(count(members, |it| it.standing != Standing::Removable));
    let mut leader = 1;
    for _ in 0..6 {
        match choose(members, seats, leader) {
            Choice::Keep => return seats,
            Choice::Successors(successors) => {
                assert_ne!(members[leader as usize - 1].standing, Standing::Fit, "an election without need");
                assert_eq!(count(members, |it| successors.contains(&it.id) && !(it.is_voter && it.is_live)), 0);
                leader = *successors.last().expect("a successor");
            }
            Choice::Voters(chosen) => {
                let stays = |it: &Member<'_>| it.is_voter && it.standing != Standing::Removable;
                let live = count(members, |it| it.is_live && chosen.contains(&it.id));
                assert!(chosen.contains(&leader) && chosen.len() <= VOTERS_MAX && 2 * live > chosen.len());
                assert!(chosen.len() >= seats.min(count(members, stays)), "a failure has shrunk the set");
                assert!(live >= seats.min(count(members, |it| stays(it) && it.is_live)), "fewer voters are live");
                for member in members.iter_mut() {
                    if chosen.contains(&member.id) && !member.is_voter {
                        assert!(member.is_live && member.standing < Standing::Leaving);
                        member.standing = Standing::Fit;
                    }
                    member.is_voter = chosen.contains(&member.id);
                }
            }
        }
    }
    panic!("the voters keep changing");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn no_change_endangers_the_quorum_and_no_unfit_voter_stays_while_a_learner_is_fit(mut members in groups()) {
        let seats = converge(&mut members);
        let is_fit = |it: &Member<'_>| it.is_live && it.standing == Standing::Fit;
        let restarting = count(&members, |it| it.is_voter && !it.is_live && it.standing == Standing::Fit);
        if count(&members, is_fit) >= seats && 2 * restarting < seats {
            prop_assert_eq!(count(&members, |it| it.is_voter), seats);
            prop_assert_eq!(count(&members, |it| it.is_voter && it.standing != Standing::Fit), 0);
        }
    }

    #[test]
    fn a_healthy_cluster_spreads_its_voters_evenly_over_the_racks(members in groups()) {
        let mut members: Vec<_> =
            members.into_iter().map(|it| Member { standing: Standing::Fit, is_live: true, ..it }).collect();
        converge(&mut members);
        let in_rack = |of: &Member<'_>| count(&members, |it| it.is_voter && it.rack.is_some() && it.rack == of.rack);
        let most = members.iter().map(in_rack).max().unwrap_or(0);
        prop_assert_eq!(count(&members, |it| !it.is_voter && in_rack(it) + 1 < most), 0);
    }
}
