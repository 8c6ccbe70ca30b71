use proptest::prelude::*;
use walrus_metadata::state::fixtures::cluster_in_racks;

use super::probes::{REPORT_LIFETIME, first_success};
use super::*;

fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn choose(links: &[(u64, u64)], leader: u64) -> BTreeSet<NodeId> {
    let links = links.iter().map(|(from, to)| (NodeId(*from), NodeId(*to))).collect();
    choice::choose(&links, &BTreeSet::new(), Some(NodeId(leader)), |_| choice::Cost::default(), |_| true)
}

#[test]
fn the_node_that_all_failing_links_share_is_excluded_even_if_it_leads() {
    assert_eq!(choose(&[], 1), ids(&[]));
    assert_eq!(choose(&[(2, 1), (3, 1)], 1), ids(&[1]));
    assert_eq!(choose(&[(1, 2), (1, 3)], 1), ids(&[1]));
    // The greedy algorithm alone would start with 5, and then need two more.
    assert_eq!(choose(&[(1, 5), (1, 3), (2, 5), (2, 4)], 3), ids(&[1, 2]));
}

#[test]
fn of_a_single_link_the_leader_stays_and_otherwise_the_caller() {
    assert_eq!([1, 2, 3].map(|leader| choose(&[(1, 2)], leader)), [ids(&[2]), ids(&[1]), ids(&[2])]);
    assert_eq!(choose(&[(1, 2), (3, 5)], 5), ids(&[2, 3]));
}

#[test]
fn the_end_with_a_sole_replica_stays_then_a_voter_then_the_one_with_more_data() {
    let ascending = [(0, 0, 1), (0, 0, 9), (0, 1, 0), (1, 0, 0)].map(|(sole_holders, voters, replicas)| choice::Cost {
        sole_holders,
        voters,
        replicas,
    });
    for (pair, cheap) in ascending.windows(2).flat_map(|pair| [(pair, NodeId(1)), (pair, NodeId(2))]) {
        let cost = |nodes: &BTreeSet<NodeId>| pair[usize::from(!nodes.contains(&cheap))];
        let chosen = choice::choose(&[(NodeId(1), NodeId(2))].into(), &BTreeSet::new(), Some(cheap), cost, |_| true);
        assert_eq!(chosen, [cheap].into(), "{pair:?}");
    }
}

proptest! {
    #[test]
    fn two_faulty_nodes_cost_at_most_two_and_no_failing_link_remains(
        faults in proptest::collection::vec((1..=2u64, 3..=7u64, any::<bool>()), 0..12), leader in 1..=7u64,
    ) {
        let links: Vec<_> = faults.iter().map(|&(a, b, is_outbound)| if is_outbound { (a, b) } else { (b, a) }).collect();
        let chosen = choose(&links, leader);
        prop_assert!(chosen.len() <= 2);
        prop_assert!(links.iter().all(|(a, b)| !chosen.is_disjoint(&ids(&[*a, *b]))));
    }
}

/// Node 1 of four, of which the first three vote.
struct Scene {
    state: State,
    links: Links,
}

impl Scene {
    fn new() -> Self {
        Scene { state: cluster_in_racks(&[""; 4]), links: Links::new(REPORT_LIFETIME) }
    }

    fn node(&self, id: u64) -> Incarnation {
        Incarnation { node_id: NodeId(id), incarnation_id: self.state.nodes[&NodeId(id)].incarnation_id }
    }

    /// Probes the other nodes, and returns whether the next round is urgent.
    fn probe(&self, failing: &[u64]) -> bool {
        self.links.record_round((2..=4).map(|id| (self.node(id), !failing.contains(&id)))).1
    }

    fn report(&self, from: u64, failing: &[u64]) -> bool {
        self.links.record_report(self.node(from), failing.iter().map(|id| self.node(*id)).collect())
    }

    fn excluded(&self) -> Vec<u64> {
        self.links.choose(&self.state, NodeId(1), &ids(&[1, 2, 3]), Some(NodeId(1)));
        (1..=4).filter(|id| self.links.excludes(NodeId(*id))).collect()
    }
}

#[test]
fn a_node_is_excluded_after_two_failed_probes_until_it_passes_one_or_restarts() {
    let mut scene = Scene::new();
    assert!(scene.probe(&[3]) && scene.excluded().is_empty());
    assert_eq!(scene.links.in_doubt(ids(&[4])), ids(&[3, 4]));
    assert!(!scene.probe(&[3]) && scene.excluded() == [3]);
    assert!(!scene.probe(&[]) && scene.excluded().is_empty());
    assert!(scene.probe(&[3]) && !scene.probe(&[3]) && scene.excluded() == [3]);
    scene.state.nodes.get_mut(&NodeId(3)).expect("exists").incarnation_id += 1;
    assert!(scene.excluded().is_empty());
}

#[test]
fn nobody_is_excluded_unless_a_majority_of_the_voters_is_known_to_work() {
    let scene = Scene::new();
    scene.report(3, &[1, 2]);
    assert!(scene.excluded().is_empty(), "node 2 has not been probed");
    scene.probe(&[]);
    assert_eq!(scene.excluded(), [3]);
    (0..FAILED_PROBES).for_each(|_| _ = scene.probe(&[2]));
    assert!(scene.excluded().is_empty(), "node 2 is needed, and so is node 3");
}

#[test]
fn links_that_all_fail_exclude_no_node_but_are_named_once_that_lasts() {
    let scene = Scene::new();
    for _ in 0..LASTING_PROBES {
        assert_eq!(scene.links.lasting_failures(), []);
        scene.probe(&[2, 3]);
    }
    assert!(scene.excluded().is_empty());
    assert_eq!(scene.links.lasting_failures(), [NodeId(2), NodeId(3)]);

    scene.probe(&[3]);
    assert_eq!(scene.links.lasting_failures(), [NodeId(3)]);
}

#[test]
fn dead_nodes_are_excluded_even_if_fewer_nodes_report_them() {
    let scene = Scene { state: cluster_in_racks(&[""; 9]), ..Scene::new() };
    let probe = |ids: &[u64]| scene.links.record_round(ids.iter().map(|id| (scene.node(*id), id % 3 != 0)));
    let excluded = || {
        scene.links.choose(&scene.state, NodeId(1), &ids(&[1, 2, 3, 4, 5]), Some(NodeId(2)));
        (1..=9).filter(|id| scene.links.excludes(NodeId(*id))).collect::<Vec<_>>()
    };
    probe(&[2, 3, 4, 5]);
    scene.report(7, &[3, 6, 9]);
    assert_eq!(excluded(), [3], "nodes 6 and 9 have not been probed");
    for _ in 0..FAILED_PROBES {
        probe(&[2, 3, 4, 5, 6, 7, 9]);
        assert_eq!(excluded(), [3, 6, 9]);
    }
}

#[test]
fn a_learner_excludes_nobody() {
    let scene = Scene::new();
    (0..FAILED_PROBES).for_each(|_| _ = scene.probe(&[4]));
    scene.links.choose(&scene.state, NodeId(1), &ids(&[2, 3, 4]), None);
    assert!(!scene.links.excludes(NodeId(4)) && !scene.links.excludes(NodeId(1)));
}

#[tokio::test(start_paused = true)]
async fn a_node_is_half_broken_only_if_it_runs_and_a_report_expires() {
    let scene = Scene::new();
    scene.probe(&[]);
    assert!(!scene.report(2, &[4]) && scene.excluded() == [4]);
    assert_eq!(scene.links.in_doubt(ids(&[])), ids(&[2, 4]));
    assert_eq!(scene.links.without_reporters(ids(&[2, 4])), ids(&[4]));
    assert!(scene.links.half_broken().is_empty(), "it may be dead");
    let restarted = Incarnation { incarnation_id: scene.node(4).incarnation_id + 1, ..scene.node(4) };
    assert!(scene.links.refuses(restarted) && scene.links.half_broken().is_empty(), "it was dead");
    assert!(scene.report(4, &[]) && scene.excluded() == [4]);
    assert_eq!(scene.links.half_broken(), [NodeId(4)]);
    tokio::time::advance(REPORT_LIFETIME).await;
    assert!(scene.excluded().is_empty() && !scene.links.refuses(scene.node(4)));
}

#[test]
fn a_new_node_that_cannot_reach_a_voter_is_excluded_and_both_ends_are_named() {
    let scene = Scene::new();
    scene.probe(&[]);
    scene.report(4, &[3]);
    assert_eq!(scene.excluded(), [4]);
    assert_eq!(scene.links.failing_links(), [], "it may have stopped since");
    scene.report(4, &[3]);
    assert_eq!(scene.links.failing_links(), [(NodeId(4), NodeId(3))]);
}

/// Probes a link on which the first `lost` attempts time out after a second. Returns whether the probe has passed, the
/// number of its attempts, and the milliseconds that it took.
async fn probe_lossy_link(lost: u32) -> (bool, u32, u128) {
    let attempts = std::cell::Cell::new(0);
    let attempt = || async {
        let is_lost = attempts.replace(attempts.get() + 1) < lost;
        if is_lost {
            sleep(Duration::from_secs(1)).await;
            return None;
        }
        Some(())
    };

    let began = Instant::now();
    let has_passed = first_success(attempt).await.is_some();
    (has_passed, attempts.get(), began.elapsed().as_millis())
}

#[tokio::test(start_paused = true)]
async fn a_probe_fails_only_if_four_overlapping_attempts_do() {
    assert_eq!(probe_lossy_link(0).await, (true, 1, 0));
    assert_eq!(probe_lossy_link(3).await, (true, 4, 300));
    assert_eq!(probe_lossy_link(u32::MAX).await, (false, 4, 1300));
}
