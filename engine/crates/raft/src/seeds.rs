//! Finds or founds a cluster through the seed list, which is the same on every node at every start.
//!
//! Only a node with an empty metadata directory runs this. It asks each seed for its node id and cluster id, and
//! repeats that until it may act.
//!
//! **Invariant:** no second cluster is founded after the loss of any one disk, nor while a seed that has joined the
//! cluster keeps its disk. Three rules ensure it:
//!
//! 1. A node founds a cluster only if *every* seed has answered that it has none. A majority is not enough, because the
//!    seeds that answer may have lost their disks. No timeout replaces an answer.
//! 2. Only the seed with the lowest node id founds. Unlike a position in the list, that does not depend on its order.
//! 3. A node that is not a seed joins only a cluster that two seeds belong to. Otherwise the founder and such nodes
//!    could form a majority that no other seed knows of, and the founder could then lose its disk.
//!
//! If all seeds have lost their disks and no other member reaches them, they cannot distinguish that from a first
//! start, and may found a second cluster. The seeds should therefore be a majority of the nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::{Member, NodeId};
use walrus_peer::handshake::fingerprint;
use walrus_peer::{Claim, Peers};

use crate::controller::membership::{Applicant, ask_to_join, needs_operator};
use crate::rpc::Joined;

/// Delay between two rounds of questions.
const RETRY: Duration = Duration::from_millis(100);

/// The answer of one seed.
#[derive(Debug, Clone, Copy)]
struct Seed {
    node_id: NodeId,
    /// The answer came from this process.
    is_local: bool,
    /// The fingerprint of its cluster id, or `None` if the seed has not joined a cluster.
    cluster_id: Option<u128>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Found,
    Join,
    Wait(&'static str),
}

/// Joins the cluster of the seeds. Returns `None` if this node is to found it. `foreign` reports a cluster that lists
/// this node, and `last` is the cluster of the local records.
pub(crate) async fn join(
    peers: &Peers,
    addresses: &[String],
    applicant: Applicant<'_>,
    last: Option<&Member>,
    foreign: &watch::Receiver<Option<Claim>>,
) -> Option<Joined> {
    let mut logged = String::new();
    loop {
        let (answers, seeds) = ask(peers, addresses, applicant.info.incarnation_id).await;
        let is_member = |(_, seed): &(&String, &Option<Seed>)| seed.is_some_and(|seed| seed.cluster_id.is_some());
        let members: Vec<String> = addresses.iter().zip(&answers).filter(is_member).map(|(it, _)| it.clone()).collect();
        let caller = foreign.borrow().as_ref().map(|claim| claim.member.clone());

        let (candidates, mut reason) = match (decide(&answers), caller) {
            (Decision::Join, _) => (members, String::new()),
            // No reachable seed belongs to a cluster, but a member of one has contacted this node. That cluster has
            // survived the loss of the seeds' disks, so rejoin it instead of founding another.
            (_, Some(caller)) if members.is_empty() => (vec![caller], String::new()),
            (Decision::Wait(reason), _) => (Vec::new(), reason.to_owned()),
            (Decision::Found, _) => {
                tracing::info!(seeds, "no seed belongs to a cluster; founding one");
                return None;
            }
        };

        for address in candidates {
            match ask_to_join(peers, &address, applicant, last).await {
                Ok(joined) => return Some(joined),
                Err(_) if needs_operator(&reason) => {}
                Err(problem) => reason = format!("{address}: {problem}"),
            }
        }

        let status = format!("{reason} {seeds}");
        if status != logged {
            if needs_operator(&reason) {
                tracing::error!(reason, "failed to join");
            } else {
                tracing::info!(reason, seeds, "not joined yet");
            }
            logged = status;
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Returns the answer of each seed, or `None` for one that is unreachable, and a description of them for the log.
async fn ask(peers: &Peers, addresses: &[String], incarnation_id: u64) -> (Vec<Option<Seed>>, String) {
    let mut answers = Vec::new();
    let mut findings = Vec::new();
    for address in addresses {
        let answer = peers.probe(address).await.map(|reply| Seed {
            node_id: reply.node_id,
            is_local: reply.incarnation_id == incarnation_id,
            cluster_id: Some(fingerprint(reply.membership.cluster_id)).filter(|id| *id != 0),
        });
        findings.push(match &answer {
            Ok(Seed { node_id, cluster_id: Some(id), .. }) => format!("{address}: node {node_id} of {:08x}", id >> 96),
            Ok(Seed { node_id, cluster_id: None, .. }) => format!("{address}: node {node_id}, empty"),
            Err(error) => format!("{address}: {}", error.reason()),
        });
        answers.push(answer.ok());
    }
    (answers, findings.join("; "))
}

/// Decides what an empty node does, given the answer of each seed, or `None` for one that is unreachable.
fn decide(answers: &[Option<Seed>]) -> Decision {
    let seeds = || answers.iter().flatten();
    let clusters: BTreeSet<u128> = seeds().filter_map(|seed| seed.cluster_id).collect_ordered();
    if clusters.len() > 1 {
        return Decision::Wait("the seeds belong to different clusters; stop the nodes of the wrong one");
    }
    if clusters.len() == 1 {
        let members: BTreeSet<NodeId> =
            seeds().filter_map(|seed| seed.cluster_id.map(|_| seed.node_id)).collect_ordered();
        if members.len() >= 2 || seeds().any(|seed| seed.is_local) {
            return Decision::Join;
        }
        return Decision::Wait("this node is not a seed, so it joins once two seeds are members; or add --join");
    }
    if answers.iter().any(Option::is_none) {
        return Decision::Wait("a new cluster is founded only when all seeds are reachable");
    }
    if seeds().map(|seed| seed.node_id).collect_ordered::<BTreeSet<_>>().len() < answers.len() {
        return Decision::Wait("two seeds have the same node id; check --seeds and --node-id");
    }
    if seeds().min_by_key(|seed| seed.node_id).is_some_and(|seed| seed.is_local) {
        return Decision::Found;
    }
    Decision::Wait("the seed with the lowest node id founds the cluster; check that it has the same --seeds")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NODES: usize = 5;
    const SEEDS: usize = 3;
    const ALL_REACHABLE: u8 = u8::MAX;

    /// The cluster id on each node's disk.
    type Disks = [Option<u128>; NODES];

    /// Lets an empty node ask the seeds whose bit is set in `reachable`, and act on their answers.
    fn step(disks: &mut Disks, node: usize, reachable: u8, new_id: u128) {
        if disks[node].is_some() {
            return;
        }
        let answer = |seed: usize| {
            let answer = Seed { node_id: NodeId(seed as u64 + 1), is_local: seed == node, cluster_id: disks[seed] };
            (reachable >> seed & 1 == 1).then_some(answer)
        };
        // Each node lists the seeds in another order.
        let answers: Vec<Option<Seed>> = (0..SEEDS).map(|index| answer((index + node) % SEEDS)).collect();
        disks[node] = match decide(&answers) {
            Decision::Found => {
                assert_eq!(*disks, [None; NODES], "node {node} founds a second cluster");
                assert_eq!(node, 0, "two nodes could found at the same time");
                Some(new_id)
            }
            Decision::Join => answers.iter().flatten().find_map(|seed| seed.cluster_id),
            Decision::Wait(_) => None,
        };
    }

    /// Draws a node, the seeds that it can reach, and whether it loses its disk instead of asking them.
    fn event() -> impl Strategy<Value = (usize, u8, bool)> {
        (0..NODES, prop_oneof![Just(ALL_REACHABLE), 0..8u8], prop::bool::weighted(0.2))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn no_start_order_partition_or_tolerated_disk_loss_founds_a_second_cluster(
            events in prop::collection::vec(event(), 0..40),
        ) {
            let (mut disks, mut has_lost_disk) = ([None; NODES], false);
            for (new_id, (node, reachable, loses_disk)) in (1..).zip(events) {
                let a_seed_remains = (0..SEEDS).any(|seed| seed != node && disks[seed].is_some());
                if loses_disk && (!has_lost_disk || a_seed_remains) {
                    has_lost_disk |= disks[node].take().is_some();
                } else {
                    step(&mut disks, node, reachable, new_id);
                }
            }
            (0..NODES).for_each(|node| step(&mut disks, node, ALL_REACHABLE, 100));
            prop_assert!(disks[0].is_some() && disks == [disks[0]; NODES], "{disks:?}");
        }
    }

    #[test]
    fn a_node_waits_if_the_seeds_contradict_each_other() {
        let seed = |id, is_local, cluster_id| Some(Seed { node_id: NodeId(id), is_local, cluster_id });
        let same_node_id = [seed(1, true, None), seed(1, false, None), seed(2, false, None)];
        let listed_twice = [seed(1, true, None), seed(1, true, None)];
        let two_clusters = [seed(1, true, None), seed(2, false, Some(7)), seed(3, false, Some(8))];
        for answers in [&same_node_id[..], &listed_twice, &two_clusters] {
            assert!(matches!(decide(answers), Decision::Wait(_)), "{answers:?}");
        }
    }
}
