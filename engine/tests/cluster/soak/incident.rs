//! Injects an incident and undoes it.

use std::thread::sleep;

use walrus_faults::{DiskStall, FullDisk};
use walrus_testkit::cluster::{Cluster, Network};

use super::plan::{Fault, Incident, NodeFault};

/// A guard that keeps a disk faulty until it is dropped.
enum BadDisk<'a> {
    Stalled(#[expect(dead_code, reason = "held")] DiskStall<'a>),
    Full(#[expect(dead_code, reason = "held")] FullDisk<'a>),
}

/// Injects the incident and returns once its faults have ended. The cluster may still be recovering.
pub fn inject(incident: &Incident, cluster: &mut Cluster, network: &Network) {
    match incident {
        Incident::Join(node) => cluster.start_node(*node),
        Incident::Leave(node) => cluster.leave(*node),
        Incident::Faults { hits, apart, hold } => {
            let mut bad_disks = Vec::new();
            for hit in hits {
                bad_disks.extend(begin(*hit, cluster, network));
                sleep(*apart);
            }
            sleep(*hold);
            // Release the disks first, because a process that is blocked on a disk cannot exit.
            drop(bad_disks);
            network.heal();
            // If another node has lost power too, the cluster may wait for the lost disk until an operator acts.
            let (given_up, others): (Vec<NodeFault>, Vec<NodeFault>) =
                hits.iter().partition(|hit| hit.fault == Fault::DiskLost && incident.lossy() > 1);
            for hit in others {
                end(hit, cluster);
            }
            for hit in given_up {
                cluster.give_up_disk(hit.node);
            }
        }
    }
}

fn begin<'a>(hit: NodeFault, cluster: &'a Cluster, network: &Network) -> Option<BadDisk<'a>> {
    let node = cluster.node(hit.node);
    match hit.fault {
        Fault::Killed | Fault::DiskLost => node.begin_kill(),
        Fault::Paused => node.pause(),
        Fault::CutOff => network.isolate(hit.node),
        Fault::Mute => network.mute(hit.node),
        Fault::PowerCut(cache) => cluster.power_off(&[hit.node], cache),
        Fault::ClockWrong(seconds) => node.machine().set_clock(seconds).expect("the clock can be set"),
        Fault::DiskFull => return Some(BadDisk::Full(node.machine().fill().expect("the disk can be filled"))),
        Fault::DiskStalled => return Some(BadDisk::Stalled(node.machine().stall().expect("the disk stalls"))),
    }
    None
}

fn end(hit: NodeFault, cluster: &mut Cluster) {
    match hit.fault {
        Fault::Paused => return cluster.node(hit.node).resume(),
        Fault::CutOff | Fault::Mute | Fault::DiskFull | Fault::DiskStalled => return,
        Fault::ClockWrong(_) => return cluster.node(hit.node).machine().set_clock(0).expect("the clock can be set"),
        Fault::PowerCut(_) => cluster.power_on(hit.node),
        Fault::Killed => _ = cluster.node_mut(hit.node).wait(),
        Fault::DiskLost => {
            cluster.node_mut(hit.node).wait();
            cluster.node_mut(hit.node).wipe();
        }
    }
    cluster.start_node(hit.node);
}
