//! Plans the crash tests of the `survival` workload: which systems crash, in which way and when.

use std::hash::{BuildHasher, RandomState};

use serde::Deserialize;
use walrus_drivers::registry;
use walrus_drivers::walrus::BASELINE;

use super::MODEL;
use super::profile::needs_warm_up;
use crate::results::survival::{Crash, Event, Setting, Trial};

/// Systems that are never crashed, because they use a server that is already tested.
const LEFT_OUT: [&str; 3] = ["kafka-java", "walrus-kafka", BASELINE];
/// Maximum number of nodes, over all systems, that write at the same time. Two cores sustain the load of three.
const NODES_MAX: u32 = 3;
/// Seconds of writing before a crash whose outcome does not depend on its time.
const EARLY_S: f64 = 3.0;

/// The `[survival]` table of a profile.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Table {
    crash: Vec<CrashTable>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct CrashTable {
    systems: Vec<String>,
    event: Event,
    setting: Setting,
    /// The earliest and the latest time of the crash, in seconds after writing starts.
    after_s: [f64; 2],
    nodes: Option<u32>,
    /// Whether only one node of a cluster crashes.
    #[serde(default)]
    one_node: bool,
    rounds: Option<u32>,
}

/// Systems that go through the same crash. They write at the same time, and restart one after the other.
#[derive(Debug, Clone, PartialEq)]
pub struct Round {
    pub systems: Vec<String>,
    pub trial: Trial,
}

/// Returns the rounds for the `wanted` systems, or for all if it is empty. A wanted system that the table does not list
/// joins Kafka's rounds on one node.
pub fn rounds(table: &Table, wanted: &[String]) -> Vec<Round> {
    let is_listed = |system: &String| table.crash.iter().any(|crash| crash.systems.contains(system));
    let mut rounds = Vec::new();
    for crash in &table.crash {
        let nodes = crash.nodes.unwrap_or(1);
        let [earliest_s, latest_s] = crash.after_s;
        let mut systems = crash.systems.clone();
        if nodes == 1 && systems.iter().any(|system| system == MODEL) {
            systems.extend(wanted.iter().filter(|system| !is_listed(system)).cloned());
        }
        systems.retain(|system| (wanted.is_empty() || wanted.contains(system)) && is_crashed(system));
        let together = (NODES_MAX / nodes.max(1)).max(1) as usize;
        for round in 1..=crash.rounds.unwrap_or(1) {
            // A fixed time would always hit the same phase of a system's fsync interval.
            let fraction = RandomState::new().hash_one(round) as f64 / u64::MAX as f64;
            let trial = Trial {
                setting: crash.setting,
                crash: Crash { event: crash.event, after_s: earliest_s },
                delay_s: fraction * (latest_s - earliest_s).max(0.0),
                nodes,
                nodes_cut: if crash.one_node { 1 } else { nodes },
                round,
            };
            rounds.extend(systems.chunks(together).map(|systems| Round { systems: systems.to_vec(), trial }));
        }
    }
    rounds
}

fn is_crashed(system: &str) -> bool {
    let is_ceiling = registry::driver(system).is_some_and(|driver| driver.ceiling().is_some());
    !is_ceiling && !LEFT_OUT.contains(&system)
}

/// Removes the systems that cannot run here, and adds the control experiment: a power cut on a disk that ignores
/// flushes. One control is enough to show that the power cuts can detect data loss.
pub fn choose(rounds: &mut Vec<Round>, can_run: impl Fn(&str, Setting) -> bool) {
    rounds.retain_mut(|round| {
        round.systems.retain(|system| can_run(system, round.trial.setting));
        !round.systems.is_empty()
    });
    let is_durable = |round: &&Round| round.trial.setting == Setting::Durable && round.trial.is_power_cut();
    if let Some(round) = rounds.iter().find(is_durable) {
        rounds.push(Round { systems: round.systems[..1].to_vec(), trial: early(Setting::Durable, Event::LyingDisk) });
    }
}

/// Removes the power cuts. If no round is left, the first one gets SIGKILL instead, which still yields a restart time.
pub fn without_power_cuts(rounds: &mut Vec<Round>) {
    let kill = rounds.first().map(|round| Round { trial: early(round.trial.setting, Event::Kill), ..round.clone() });
    rounds.retain(|round| !round.trial.is_power_cut());
    if rounds.is_empty() {
        rounds.extend(kill);
    }
}

fn early(setting: Setting, event: Event) -> Trial {
    Trial { setting, crash: Crash { event, after_s: EARLY_S }, delay_s: 0.0, nodes: 1, nodes_cut: 1, round: 1 }
}

/// Estimates the total duration in seconds.
pub fn seconds(rounds: &[Round]) -> f64 {
    // A JVM's start and restart take far longer than those of the other systems.
    let overhead_s = |system: &String, nodes| if needs_warm_up(system) { 13.0 + 9.0 * f64::from(nodes) } else { 1.5 };
    let of = |Round { systems, trial }: &Round| {
        trial.at_s() + systems.iter().map(|system| overhead_s(system, trial.nodes)).sum::<f64>()
    };
    rounds.iter().map(of).sum()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::plan::profile;

    fn of(profile: &str, wanted: &[&str]) -> Vec<Round> {
        let wanted: Vec<String> = wanted.iter().map(|&name| name.to_owned()).collect();
        rounds(&profile::find(profile).unwrap().survival.unwrap(), &wanted)
    }

    #[test]
    fn the_first_durable_system_that_can_run_is_the_control() {
        let mut rounds = of("quick", &["walrus", "raw", "mine"]);
        choose(&mut rounds, |system, _| system != "walrus");
        assert!(rounds.iter().all(|round| round.systems == ["mine"]), "{rounds:?}");
        assert_eq!(rounds.last().unwrap().trial, early(Setting::Durable, Event::LyingDisk));
    }

    #[test]
    fn a_cluster_does_not_share_the_machine_with_another_system() {
        let rounds = of("reference", &[]);
        let sizes = |nodes| rounds.iter().filter(move |round| round.trial.nodes == nodes).map(|r| r.systems.len());
        assert_eq!((sizes(1).max(), sizes(3).max()), (Some(3), Some(1)));
    }

    #[test]
    fn reference_cuts_one_and_all_nodes_at_random_times_after_the_first_minute() {
        let cuts = |system| of("reference", &[system]).into_iter().map(|round| round.trial).filter(Trial::is_power_cut);
        assert!(cuts("kafka").all(|trial| trial.at_s() >= 60.0) && cuts("redis").all(|trial| trial.at_s() < 60.0));
        assert!(cuts("walrus").ne(cuts("walrus")), "the times differ between runs");
        for cut in [(1, 1), (3, 1), (3, 3)] {
            assert!(cuts("kafka").any(|trial| (trial.nodes, trial.nodes_cut) == cut), "{cut:?}");
        }
    }
}
