//! The progress bar of the commands that work through whole topics.

use std::sync::atomic::Ordering;

use indicatif::{ProgressBar, ProgressStyle};
use walrus_client::ClientConfig;

use crate::failure::Failure;
use crate::session::Session;

/// A progress bar on stderr, if that is a terminal.
pub(super) struct Progress<'a> {
    bar: ProgressBar,
    session: &'a Session,
}

impl<'a> Progress<'a> {
    pub(super) fn new(session: &'a Session, action: &'static str, records: u64) -> Self {
        Self::with_unit(session, action, records, "records")
    }

    /// Like [`Progress::new`], for work that is counted in another `unit`, which is a plural.
    pub(super) fn with_unit(session: &'a Session, action: &'static str, total: u64, unit: &'static str) -> Self {
        let bar = if session.output.is_json() { ProgressBar::hidden() } else { ProgressBar::new(total) };
        let style = ProgressStyle::with_template("{prefix} {wide_bar} {human_pos}/{human_len} {msg}, {eta} left");
        let bar = bar.with_style(style.expect("the template is valid")).with_prefix(action).with_message(unit);
        Progress { bar, session }
    }

    /// Counts finished work. Fails if Ctrl-C was pressed in the shell.
    pub(super) fn advance(&self, units: u64) -> Result<(), Failure> {
        self.bar.inc(units);
        if self.session.interrupted.load(Ordering::Relaxed) {
            Err(Failure::Refused("interrupted".into()))
        } else {
            Ok(())
        }
    }

    /// Adds work to the total.
    pub(super) fn extend(&self, units: u64) {
        self.bar.inc_length(units);
    }

    /// Prints a message above the bar.
    pub(super) fn note(&self, text: &str) {
        self.bar.suspend(|| self.session.output.note(text));
    }

    /// Returns how the command connects to the cluster.
    pub(super) fn config(&self) -> &ClientConfig {
        &self.session.config
    }
}

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
