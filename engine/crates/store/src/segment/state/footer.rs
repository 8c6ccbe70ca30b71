//! The progress of a sealed segment's footer.

use super::State;

/// The progress of writing a sealed segment's index and footer.
///
/// ```text
/// NotRequested ─▶ Requested ─▶ Written or Skipped
///                   ▲   │
///                   │   ▼
///                   Failed
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum FooterState {
    /// The segment is not sealed, or this replica still lacks records.
    #[default]
    NotRequested,
    /// The background thread has been asked to write the footer.
    Requested,
    /// The index and footer are written and fsynced.
    Written,
    /// The last attempt failed and may be retried.
    Failed,
    /// This handle never writes a footer: the segment is empty, or the handle came from `Store::sealed`.
    Skipped,
}

impl State {
    pub(crate) fn footer(&self) -> FooterState {
        self.footer
    }

    /// Returns true if the caller must have the footer written: the replica is complete, and no request is outstanding.
    pub(crate) fn request_footer(&mut self, local_end: u64) -> bool {
        let is_complete = self.sealed_count().is_some_and(|count| local_end >= count);
        let is_due = is_complete && matches!(self.footer, FooterState::NotRequested | FooterState::Failed);
        if is_due {
            self.footer = FooterState::Requested;
        }
        is_due
    }

    /// Records that the file was truncated at `data_end`, and now has a durable footer.
    pub(crate) fn record_footer(&mut self, data_end: u64) {
        self.file.truncate(data_end);
        self.shrink_pending();
        self.footer = FooterState::Written;
    }

    /// Ends a request without a footer. An empty segment never gets one; any other may try again.
    pub(crate) fn give_up_footer(&mut self, is_empty: bool) {
        self.footer = if is_empty { FooterState::Skipped } else { FooterState::Failed };
    }
}
