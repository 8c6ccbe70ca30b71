//! What the simulation notes as the metadata change: for its own checks, and for the specifications.

pub mod replicas;
mod steps;

use crate::state::{Command, Outcome, State};

/// A node has applied a command, which has led to this state.
pub(crate) fn applied(state: &State, command: &Command, outcome: &Outcome) {
    steps::applied(state, command, outcome);
    replicas::applied(state, command, outcome);
}
