//! Simulation hooks that observe metadata changes, for invariant checks and for validating traces against the TLA+
//! specifications.

pub mod replicas;
mod steps;

use crate::state::{Command, Outcome, State};

/// Reports that a node has applied `command`, resulting in `state`.
pub fn applied(state: &State, command: &Command, outcome: &Outcome) {
    steps::applied(state, command, outcome);
    replicas::applied(state, command, outcome);
}
