//! What a case's events and its own disks and links imply: the size of its cluster, and the best possible result.

use super::case::Case;
use super::events::{Action, Event, Events};

/// The size of a node's disk, unless the case states one.
const DISK_BYTES: u64 = 8_000_000_000;
/// A node's page cache holds what its disk writes in this many seconds, as on a host with 10 GB of memory and a volume
/// of 200 MB/s.
const CACHE_S: u64 = 10;

impl Case {
    pub fn events(&self) -> &[Event] {
        self.events.as_ref().map_or(&[], Events::as_slice)
    }

    /// Returns true if each node has a disk or a link of its own.
    pub fn has_hosts(&self) -> bool {
        self.disk_bytes_per_s.or(self.link_bytes_per_s).is_some()
    }

    /// Returns true if each node has a network namespace of its own.
    pub fn has_links(&self) -> bool {
        self.link_bytes_per_s.is_some() || self.zones.is_some()
    }

    /// Returns true if the last round is verified after SIGKILL. A case that models a cluster has events for that.
    pub fn ends_with_kill(&self) -> bool {
        !self.has_own_cluster() && self.zones.is_none()
    }

    /// Returns true if every run needs new servers, because the case changes them or their hardware.
    pub fn has_own_cluster(&self) -> bool {
        let needs_new_servers = self.kind.is_of_size() || self.kind.is_throttled();
        self.has_hosts() || self.events.is_some() || self.memory_bytes.is_some() || needs_new_servers
    }

    /// Returns true if an event kills or freezes a node, or cuts a zone off.
    pub fn has_outage(&self) -> bool {
        self.events().iter().any(|event| matches!(event.action, Action::Kill(_) | Action::Freeze(_) | Action::Cut(_)))
    }

    /// Returns the number of nodes, with those that events add.
    pub fn all_nodes(&self) -> u32 {
        let added = |event: &Event| if let Action::Add(count) = event.action { count } else { 0 };
        self.nodes + self.events().iter().map(added).sum::<u32>()
    }

    /// Returns the size of each node's disk and the most dirty pages on it, both in bytes.
    pub fn disk_sizes(&self) -> Option<(u64, u64)> {
        Some((self.disk_bytes.unwrap_or(DISK_BYTES), CACHE_S * self.disk_bytes_per_s?))
    }

    /// Returns the mean speed of each node's disk in the measured part, in bytes per second.
    pub fn disk_speeds(&self) -> Option<Vec<u64>> {
        let mut speeds = vec![self.disk_bytes_per_s? as f64; self.all_nodes() as usize];
        let mut means = speeds.clone();
        for event in self.events() {
            if let Action::SlowDisk { node, bytes_per_s } = event.action {
                let before_s = (event.at.as_secs_f64() - f64::from(self.extra_warmup_s)).max(0.0);
                let share_after = self.round_s.map_or(1.0, |round_s| 1.0 - before_s / round_s.0);
                let before = std::mem::replace(speeds.get_mut(node as usize - 1)?, bytes_per_s as f64);
                means[node as usize - 1] += (bytes_per_s as f64 - before) * share_after;
            }
        }
        Some(means.into_iter().map(|mean| mean as u64).collect())
    }

    /// Returns the stored bytes per second that perfect balancing would reach, if all nodes are up and have been added.
    pub fn write_limit(&self) -> Option<f64> {
        [self.disk_limit(), self.link_limit()].into_iter().flatten().reduce(f64::min)
    }

    fn disk_limit(&self) -> Option<f64> {
        let mut speeds = self.disk_speeds()?;
        speeds.sort_unstable();

        // A disk holds at most one replica of a record, so without the n fastest, the others hold all but n of them.
        let without_fastest = |n: u32| {
            let others: u64 = speeds.iter().rev().skip(n as usize).sum();
            others as f64 / f64::from(self.replicas - n)
        };
        (0..self.replicas).map(without_fastest).reduce(f64::min)
    }

    fn link_limit(&self) -> Option<f64> {
        // Every replica receives a record once, and its leader sends it once to each follower.
        let of_all = f64::from(self.all_nodes()) / f64::from(self.replicas);
        let of_leaders = self.all_partitions() as f64 / f64::from(self.replicas.max(2) - 1);
        Some(self.link_bytes_per_s? as f64 * of_all.min(of_leaders))
    }

    /// Returns the bytes per second that the leaders' links can deliver to consumers.
    pub fn read_limit(&self) -> Option<f64> {
        Some((self.link_bytes_per_s? * self.all_partitions().min(self.all_nodes().into())) as f64)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_that_of_the_scarcest_resource() {
        let six = Case { nodes: 6, replicas: 3, disk_bytes_per_s: Some(20), ..Case::default() };
        let three = Case { nodes: 3, ..six.clone() };
        let with = |case: &Case, key, value: &str| case.with(key, &value.into()).unwrap().write_limit();

        assert_eq!(six.write_limit(), Some(40.0));
        assert_eq!(with(&six, "events", "1s: slow disk 6 to 5 B/s"), Some(35.0));
        assert_eq!(with(&three, "events", "1s: slow disk 1 to 5 B/s"), Some(5.0), "it holds every record");
        let timed = three.with("round_s", &10.into()).unwrap();
        assert_eq!(with(&timed, "events", "5s: slow disk 1 to 10 B/s"), Some(15.0), "for half of the time");
        assert_eq!(with(&three, "events", "1s: add 3 nodes"), Some(40.0));
        assert_eq!(with(&six, "link_bytes_per_s", "60 B/s"), Some(30.0), "one leader sends two copies");
        assert_eq!(with(&Case { partitions: 12, ..six }, "link_bytes_per_s", "10 B/s"), Some(20.0));
        assert_eq!(Case::default().write_limit(), None);
    }
}
