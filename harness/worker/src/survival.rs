//! The trials and results of the `survival` workload, as they pass between the harness and a worker.

use serde::{Deserialize, Serialize};
use walrus_drivers::{Deployment, Durability};

/// How a system is configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Setting {
    /// The system's default settings.
    Defaults,
    /// The settings with which its vendor guarantees that acknowledged records survive a power cut.
    Durable,
}

impl Setting {
    /// Returns the durability to request from the driver.
    pub fn durability(self) -> Durability {
        match self {
            Setting::Defaults => Durability::PageCache,
            Setting::Durable => Durability::Synced,
        }
    }

    /// Returns the label for tables and charts.
    pub fn label(self) -> &'static str {
        match self {
            Setting::Defaults => "default settings",
            Setting::Durable => "durable settings",
        }
    }
}

/// The kind of crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Event {
    /// SIGKILL to the process that holds the data.
    Kill,
    /// The machine loses power.
    PowerCut,
    /// A power cut on a disk that ignores flushes. This is the control experiment, so it must lose records.
    LyingDisk,
}

impl Event {
    /// Returns the label for tables and charts.
    pub fn label(self) -> &'static str {
        match self {
            Event::Kill => "SIGKILL",
            Event::PowerCut => "power cut",
            Event::LyingDisk => "power cut with flushes ignored",
        }
    }
}

/// A planned crash.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Crash {
    pub event: Event,
    /// The earliest time of the crash, in seconds after writing began.
    pub after_s: f64,
}

/// A crash and the conditions under which it happens.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Trial {
    pub setting: Setting,
    pub crash: Crash,
    /// Random seconds that are added to the crash's earliest time.
    pub delay_s: f64,
    pub nodes: u32,
    /// Number of nodes that crash: one or all.
    pub nodes_cut: u32,
    /// Number of the round, from 1.
    pub round: u32,
}

impl Trial {
    /// Returns the time of the crash in seconds after writing began.
    pub fn at_s(&self) -> f64 {
        self.crash.after_s + self.delay_s
    }

    /// Returns true if the crash needs simulated disks.
    pub fn is_power_cut(&self) -> bool {
        self.crash.event != Event::Kill
    }
}

/// One row of `survival.csv`: one crash.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SurvivalRow {
    pub system: String,
    pub deployment: Deployment,
    pub setting: Setting,
    pub event: Event,
    /// The earliest time that the profile allows for the crash, in seconds after writing started.
    pub planned_s: f64,
    /// Actual time of the crash in seconds after writing started.
    pub after_s: f64,
    /// Records acknowledged by then.
    pub records_acked: u64,
    /// Acknowledged records that are missing after the restart.
    pub lost: u64,
    /// Lost records that are followed by a surviving record of the same producer. 0 means that a prefix survived.
    pub holes: u64,
    /// Records whose contents changed.
    pub altered: u64,
    /// Records that were never sent.
    pub invented: u64,
    /// Whether the system restarted without manual help. `None` if the test failed before the crash.
    pub starts: Option<bool>,
    /// Seconds from the start of the program until every topic had acknowledged a new record.
    pub serves_after_s: Option<f64>,
    /// The data loss that the system reports to clients, if any.
    pub reported_loss: String,
    /// Why there is no result; empty if there is one.
    pub error: String,
    /// The value of [`SurvivalRow::lost_s`], for readers of the file.
    pub lost_s: Option<f64>,
    pub nodes: u32,
    /// Number of nodes that crashed.
    pub nodes_cut: u32,
    pub round: u32,
}

impl SurvivalRow {
    /// Returns a row without results.
    pub fn blank(system: &str, deployment: Deployment, setting: Setting, crash: Crash) -> SurvivalRow {
        SurvivalRow {
            system: system.to_owned(),
            deployment,
            setting,
            event: crash.event,
            planned_s: crash.after_s,
            after_s: 0.0,
            records_acked: 0,
            lost: 0,
            holes: 0,
            altered: 0,
            invented: 0,
            starts: None,
            serves_after_s: None,
            reported_loss: String::new(),
            error: String::new(),
            lost_s: None,
            nodes: 1,
            nodes_cut: 1,
            round: 1,
        }
    }

    /// Returns the row of a trial, without results.
    pub fn of(system: &str, deployment: Deployment, trial: &Trial) -> SurvivalRow {
        let Trial { setting, crash, nodes, nodes_cut, round, .. } = *trial;
        SurvivalRow { nodes, nodes_cut, round, ..SurvivalRow::blank(system, deployment, setting, crash) }
    }

    /// Returns true if this is the row of `system` in `trial`.
    pub fn is_of(&self, system: &str, trial: &Trial) -> bool {
        let crash = Crash { event: self.event, after_s: self.planned_s };
        (self.system.as_str(), self.setting, crash) == (system, trial.setting, trial.crash)
            && (self.nodes, self.nodes_cut, self.round) == (trial.nodes, trial.nodes_cut, trial.round)
    }

    /// Returns true if no record survived. A later crash could have lost more, so the loss is then a lower bound.
    pub fn lost_everything(&self) -> bool {
        self.is_dead() || (self.lost > 0 && self.lost == self.records_acked)
    }

    /// Returns true if the system did not recover from the crash, which counts as losing every record.
    pub fn is_dead(&self) -> bool {
        self.starts == Some(false)
    }

    /// Returns the percentage of acknowledged records that were lost, or `None` if the test has no result.
    pub fn lost_pct(&self) -> Option<f64> {
        if self.is_dead() {
            return Some(100.0);
        }
        let is_known = self.error.is_empty() && self.records_acked > 0;
        is_known.then(|| self.lost as f64 * 100.0 / self.records_acked as f64)
    }

    /// Returns the loss in seconds of acknowledged writes.
    pub fn lost_s(&self) -> Option<f64> {
        self.lost_pct().map(|pct| pct / 100.0 * self.after_s)
    }
}
