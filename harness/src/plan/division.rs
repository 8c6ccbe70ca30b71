//! Divides a case among the client hosts.
//!
//! **Invariant:** a topic's producers and consumers are all in one worker. Its latencies therefore use one clock, and
//! its back pressure and verification need no messages between hosts.
//!
//! The shares are equal, so that each partition and each client has the load that it would have on one host.

use walrus_drivers::Setup;
use walrus_worker::protocol::Load;

use crate::results::case::{Case, Kind};

/// How a case is divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Division {
    hosts: u32,
    /// The number of topics that each topic of the case becomes.
    split: u32,
}

impl Default for Division {
    fn default() -> Division {
        Division { hosts: 1, split: 1 }
    }
}

impl Division {
    /// Divides `case` among as many of the `available` hosts as it can.
    pub fn of(case: &Case, available: u32) -> Division {
        (2..=available).rev().find_map(|hosts| Division::among(case, hosts).ok()).unwrap_or_default()
    }

    /// Returns a note if `case` cannot use all `available` hosts.
    pub fn shortfall(case: &Case, available: u32) -> Option<String> {
        let reason = Division::among(case, available).err()?;
        let hosts = Division::of(case, available).hosts;
        Some(format!("this case runs from {hosts} of the {available} client hosts, because {reason}"))
    }

    fn among(case: &Case, hosts: u32) -> Result<Division, String> {
        if hosts == 1 {
            return Ok(Division::default());
        }
        if matches!(case.kind, Kind::Queue | Kind::Compaction | Kind::Transactions) {
            return Err("its `kind` needs one topic".into());
        }

        let split = (1..hosts).find(|split| (case.topics * split).is_multiple_of(hosts)).unwrap_or(hosts);
        let undivided = if !case.producers.is_multiple_of(hosts) {
            "`producers`"
        } else if case.groups > 0 && !case.members.is_multiple_of(hosts) {
            "`members`"
        } else if split > 1 && case.key_skew().is_some() {
            // Fewer partitions in a topic would change the skew of the keys.
            "`topics`"
        } else if !case.partitions.is_multiple_of(split) {
            "`topics` times `partitions`"
        } else {
            return Ok(Division { hosts, split });
        };
        Err(format!("{undivided} is not a multiple of {hosts}"))
    }

    /// Returns the number of hosts that get a share.
    pub fn hosts(self) -> u32 {
        self.hosts
    }

    /// Returns the number of topics of all hosts together, and the partitions of each.
    pub fn topics_and_partitions(self, case: &Case) -> (u32, u32) {
        (case.topics * self.split, case.partitions / self.split)
    }

    /// Returns each host's share of a run whose topics are those of [`Division::topics_and_partitions`].
    pub fn shares(self, setup: &Setup, load: &Load) -> Vec<(Setup, Load)> {
        let quiet = u32::from(load.quiet_per_s.is_some());
        let topics = (setup.topics.len() as u32 - quiet) / self.hosts;
        let producers = (setup.producers - quiet) / self.hosts;

        let share = |host: u32| {
            // The quiet topic and its producer are the last ones.
            let is_last = host + 1 == self.hosts;
            let quiet = if is_last { quiet } else { 0 };
            let first = host * topics;
            let setup = Setup {
                topics: setup.topics[first as usize..(first + topics + quiet) as usize].to_vec(),
                first_partition: first * setup.partitions,
                producers: producers + quiet,
                ..setup.clone()
            };
            let load = Load {
                payload_bytes: load.payload_bytes.map(|bytes| bytes / u64::from(self.hosts)),
                rate_per_s: load.rate_per_s.map(|rate| rate / f64::from(self.hosts)),
                members: load.members.div_ceil(self.hosts),
                quiet_per_s: if is_last { load.quiet_per_s } else { None },
                ..load.clone()
            };
            (setup, load)
        };
        (0..self.hosts).map(share).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::case::Keys;

    fn case(topics: u32, partitions: u32, producers: u32) -> Case {
        Case { topics, partitions, producers, ..Case::default() }
    }

    /// Returns the hosts that are used, all topics, and the partitions of each.
    fn shape(case: &Case, available: u32) -> (u32, (u32, u32)) {
        let division = Division::of(case, available);
        (division.hosts(), division.topics_and_partitions(case))
    }

    #[test]
    fn topics_are_split_only_as_far_as_equal_shares_need() {
        assert_eq!(shape(&case(10, 4, 10), 1), (1, (10, 4)));
        assert_eq!(shape(&case(10, 4, 10), 2), (2, (10, 4)));
        assert_eq!(shape(&case(1, 16, 4), 4), (4, (4, 4)));
        assert_eq!(shape(&case(2, 16, 4), 4), (4, (4, 8)));
        assert_eq!(shape(&case(2, 6, 3), 3), (3, (6, 2)));
        assert_eq!(Division::shortfall(&case(2, 6, 3), 3), None);
        assert_eq!(Division::shortfall(&Case { kind: Kind::Queue, ..case(1, 1, 1) }, 1), None);
    }

    #[test]
    fn a_case_without_equal_shares_uses_fewer_hosts_and_says_why() {
        let wide = case(1, 12, 12);
        for (case, hosts, reason) in [
            (case(1, 1, 12), 1, "`partitions`"),
            (case(1, 16, 12), 2, "`partitions`"),
            (case(12, 1, 1), 1, "`producers`"),
            (Case { groups: 3, members: 2, ..wide.clone() }, 2, "`members`"),
            (Case { keys: Some(Keys::Count(100)), ..wide.clone() }, 1, "`topics` is"),
            (Case { kind: Kind::Transactions, ..wide.clone() }, 1, "`kind`"),
        ] {
            assert_eq!(Division::of(&case, 3).hosts(), hosts, "{reason}");
            let note = Division::shortfall(&case, 3).unwrap_or_default();
            assert!(note.contains(&format!("from {hosts} of the 3")) && note.contains(reason), "{note}");
        }
    }

    #[test]
    fn the_shares_add_up_to_the_run_and_have_no_topic_in_common() {
        let topics = ["a", "b", "c", "d", "quiet"].map(String::from).to_vec();
        let setup = Setup { topics, partitions: 3, producers: 7, ..Setup::default() };
        let load = Load {
            payload_bytes: Some(1000),
            rate_per_s: Some(50.0),
            members: 4,
            quiet_per_s: Some(1.0),
            ..Load::default()
        };
        let shares = Division::of(&case(4, 3, 6), 2).shares(&setup, &load);

        let layout = |(setup, load): &(Setup, Load)| {
            (setup.topics.join(" "), setup.first_partition, setup.producers, load.quiet_per_s.is_some())
        };
        let expected = [("a b".to_owned(), 0, 3, false), ("c d quiet".to_owned(), 6, 4, true)];
        assert_eq!(shares.iter().map(layout).collect::<Vec<_>>(), expected);
        for (_, load) in shares {
            assert_eq!((load.payload_bytes, load.rate_per_s, load.members), (Some(500), Some(25.0), 2));
        }

        let whole = Division::default().shares(&setup, &load);
        assert_eq!(format!("{whole:?}"), format!("{:?}", [(setup, load)]));
    }
}
