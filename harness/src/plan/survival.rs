//! Plans the crash tests of the `survival` workload: which systems crash, in which way and when.

use serde::Deserialize;
use walrus_drivers::Deployment;
use walrus_drivers::walrus::BASELINE;

use crate::plan::profile::natural_deployment;
use crate::results::survival::{Crash, Event, Setting, Trial};

/// Number of producers. Each has its own topic.
pub const PRODUCERS: u32 = 10;

/// Systems that are never crashed: the ceilings store nothing, and the others use a server that is already tested.
const LEFT_OUT: [&str; 4] = ["null", "raw", "kafka-java", BASELINE];

/// The `[survival]` table of a profile.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Table {
    /// Names of the systems.
    pub systems: Vec<String>,
    /// Times of the SIGKILLs, in seconds after writing starts.
    pub kills_s: Vec<f64>,
    /// Times of the power cuts, in seconds after writing starts.
    pub power_cuts_s: Vec<f64>,
    /// Times of additional power cuts with default settings only. With durable settings the time makes little
    /// difference.
    #[serde(default)]
    pub late_power_cuts_s: Vec<f64>,
}

/// A system and the crashes it is put through.
#[derive(Debug, Clone, PartialEq)]
pub struct Subject {
    pub system: String,
    pub deployment: Deployment,
    pub trial: Trial,
}

/// Returns each system with default and with durable settings. A non-empty `wanted` overrides the table's systems.
pub fn subjects(table: &Table, wanted: &[String]) -> Vec<Subject> {
    let names = if wanted.is_empty() { &table.systems } else { wanted };
    let mut subjects = Vec::new();
    for system in names.iter().filter(|name| !LEFT_OUT.contains(&name.as_str())) {
        for setting in [Setting::Defaults, Setting::Durable] {
            let trial = Trial { setting, crashes: crashes(table, setting) };
            subjects.push(Subject { system: system.clone(), deployment: natural_deployment(system), trial });
        }
    }
    subjects
}

/// Removes the subjects that cannot run here, and adds the control experiment to the first remaining durable one: a
/// power cut on a disk that ignores flushes.
pub fn choose(subjects: &mut Vec<Subject>, can_run: impl Fn(&Subject) -> bool) {
    subjects.retain(can_run);
    // One control is enough to show that the power cuts can detect data loss.
    if let Some(control) = subjects.iter_mut().find(|subject| subject.trial.setting == Setting::Durable) {
        let crashes = &mut control.trial.crashes;
        let cut = crashes.iter().find(|crash| crash.event == Event::PowerCut).copied();
        crashes.extend(cut.map(|cut| Crash { event: Event::LyingDisk, ..cut }));
    }
}

fn crashes(table: &Table, setting: Setting) -> Vec<Crash> {
    let all = |event, times: &[f64]| -> Vec<Crash> { times.iter().map(|&after_s| Crash { event, after_s }).collect() };
    let mut crashes = all(Event::Kill, &table.kills_s);
    crashes.extend(all(Event::PowerCut, &table.power_cuts_s));
    if setting == Setting::Defaults {
        crashes.extend(all(Event::PowerCut, &table.late_power_cuts_s));
    }
    crashes
}

/// Estimates the total duration in seconds.
pub fn seconds(subjects: &[Subject]) -> f64 {
    let of = |subject: &Subject| {
        let (start_s, restart_s) = if subject.system.starts_with("kafka") { (7.0, 8.0) } else { (1.0, 1.5) };
        start_s + subject.trial.crashes.iter().map(|crash| crash.after_s + restart_s).sum::<f64>()
    };
    subjects.iter().map(of).sum()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn table() -> Table {
        let text = "systems = ['walrus', 'kafka', 'rocksdb']\nkills_s = [2.0]\n\
                    power_cuts_s = [2.8, 3.0]\nlate_power_cuts_s = [45.0]";
        toml::from_str(text).unwrap()
    }

    #[test]
    fn the_first_durable_setting_that_can_run_is_the_control() {
        for missing in ["", "walrus"] {
            let mut subjects = subjects(&table(), &[]);
            choose(&mut subjects, |subject| subject.system != missing);
            let lies = |subject: &Subject| subject.trial.crashes.iter().any(|crash| crash.event == Event::LyingDisk);
            let controls: Vec<usize> = (0..subjects.len()).filter(|&index| lies(&subjects[index])).collect();
            assert_eq!(controls, [1], "{subjects:?}");
            assert_eq!(subjects[1].trial.setting, Setting::Durable);
        }
    }

    #[test]
    fn only_available_servers_are_crashed_and_late_cuts_use_default_settings() {
        let names = ["kafka", "kafka-java", "raw", "redis"].map(str::to_owned);
        let mut subjects = subjects(&table(), &names);
        choose(&mut subjects, |subject| subject.system != "redis");
        assert!(subjects.len() == 2 && subjects.iter().all(|subject| subject.system == "kafka"));
        for subject in &subjects {
            let is_late = subject.trial.crashes.iter().any(|crash| crash.after_s > 40.0);
            assert_eq!(is_late, subject.trial.setting == Setting::Defaults);
        }
    }
}
