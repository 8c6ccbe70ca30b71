//! The workload `survival`: what is left of acknowledged records when a system is killed, and when the machine loses
//! its power.
//!
//! ```text
//!  harness ── Job::Crash ──▶ a worker with mounts of its own, and a machine that can lose its power (faults/)
//!  plan.rs: who, how often       │  server, and a client that writes at a fixed rate ──acks──▶ a file elsewhere
//!  campaign.rs: one by one       │  SIGKILL, or the power goes; then it is started again
//!                                │  a client that writes one more record to each topic, and reads all
//!  survival.csv ◀── a row a crash┘  trial.rs
//! ```
//!
//! Every system gets the same records at the same pace, so that what is lost can also be told in seconds.

use serde::{Deserialize, Serialize};
use walrus_drivers::{Deployment, Durability};

pub use crate::results::survival_outcome::{Outcome, outcomes};

/// Name of the workload.
pub const NAME: &str = "survival";
/// Name of the file with a row for each crash.
pub const FILE: &str = "survival.csv";

/// How a system is set up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Setting {
    /// As a newcomer gets it.
    Shipped,
    /// So that its makers promise that an acknowledged record survives a power cut.
    Durable,
}

impl Setting {
    /// What drivers call it.
    pub fn durability(self) -> Durability {
        match self {
            Setting::Shipped => Durability::PageCache,
            Setting::Durable => Durability::Synced,
        }
    }

    /// In tables and charts.
    pub fn words(self) -> &'static str {
        match self {
            Setting::Shipped => "as shipped",
            Setting::Durable => "durable setting",
        }
    }

    /// In sentences.
    pub fn place(self) -> &'static str {
        match self {
            Setting::Shipped => "as shipped",
            Setting::Durable => "in durable settings",
        }
    }
}

/// What happens to a system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Event {
    /// SIGKILL to the process that holds the data.
    Kill,
    /// The machine loses its power.
    PowerCut,
    /// The same, but its disk has only said that it flushed: the control, which must show losses.
    LyingDisk,
}

impl Event {
    /// In tables and charts.
    pub fn words(self) -> &'static str {
        match self {
            Event::Kill => "SIGKILL",
            Event::PowerCut => "power cut",
            Event::LyingDisk => "power cut, and the disk had lied about flushes",
        }
    }
}

/// An event, and when it comes.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Crash {
    /// What happens.
    pub event: Event,
    /// Seconds after writing began.
    pub after_s: f64,
}

/// What one system in one setting goes through, on one machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Trial {
    /// How it is set up.
    pub setting: Setting,
    /// One after the other, each with new topics.
    pub crashes: Vec<Crash>,
}

/// One row of `survival.csv`: one crash.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SurvivalRow {
    /// Name of the system.
    pub system: String,
    /// In process or through a socket.
    pub deployment: Deployment,
    /// How it was set up.
    pub setting: Setting,
    /// What happened.
    pub event: Event,
    /// When it was planned, in seconds after writing began: with the columns before it, the row's key.
    pub planned_s: f64,
    /// When it happened.
    pub after_s: f64,
    /// Records acknowledged by then.
    pub records_acked: u64,
    /// Acknowledged, and gone.
    pub lost: u64,
    /// Lost records that have later ones of the same producer behind them. 0: what is left is a clean beginning.
    pub holes: u64,
    /// There, but changed.
    pub altered: u64,
    /// There, but never sent.
    pub invented: u64,
    /// Did it start again without help? Empty: it did not come so far.
    pub starts: Option<bool>,
    /// Seconds from the start of the program until every topic had acknowledged a new record.
    pub serves_after_s: Option<f64>,
    /// What the system says to clients about lost records; empty: nothing.
    pub reported_loss: String,
    /// Why there is no result; empty if there is one.
    pub error: String,
}

impl SurvivalRow {
    /// Before anything is known.
    pub(crate) fn blank(system: &str, deployment: Deployment, setting: Setting, crash: Crash) -> SurvivalRow {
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
        }
    }

    /// Was it struck, and did not serve again? Then nobody gets a record.
    pub fn is_dead(&self) -> bool {
        self.starts == Some(false)
    }

    /// Percent of the acknowledged records; `None` without a result.
    pub fn lost_pct(&self) -> Option<f64> {
        if self.is_dead() {
            return Some(100.0);
        }
        let is_known = self.error.is_empty() && self.records_acked > 0;
        is_known.then(|| self.lost as f64 * 100.0 / self.records_acked as f64)
    }

    /// How many seconds of writing are lost.
    pub fn lost_s(&self) -> Option<f64> {
        self.lost_pct().map(|pct| pct / 100.0 * self.after_s)
    }
}
