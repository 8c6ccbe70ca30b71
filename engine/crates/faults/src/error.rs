//! Errors of fault injection.

use std::io::{self, Write};

/// A failure to inject or undo a fault.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The process lacks the privileges to mount file systems or to create namespaces.
    #[error("mounting requires root; run with sudo, or start the container with --privileged")]
    NotAllowed,
    /// The kernel lacks a feature.
    #[error("{0}")]
    Unsupported(&'static str),
    /// A system tool is missing or exited with an error.
    #[error("`{command}` failed: {reason}")]
    Tool {
        /// The command line.
        command: String,
        /// Its standard error, or the reason why it could not be started.
        reason: String,
    },
    /// A system call failed.
    #[error("failed to {what}: {error}")]
    Io {
        /// The operation, as a verb phrase.
        what: String,
        #[source]
        error: io::Error,
    },
}

impl Error {
    /// Returns a `map_err` adapter. `what` completes the phrase "failed to ...".
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        |error| Error::Io { what: what.into(), error }
    }
}

/// Unwraps the result in a test that also runs without root.
///
/// Without root or kernel support, it prints a line that begins with `SKIPPED` and returns `None`. Other errors panic.
pub fn or_skip<T>(made: Result<T, Error>) -> Option<T> {
    match made {
        Ok(made) => Some(made),
        Err(error @ (Error::NotAllowed | Error::Unsupported(_))) => {
            // The test harness captures `eprintln!` and hides it when the test passes.
            let _ = writeln!(io::stderr(), "SKIPPED: {error}");
            None
        }
        Err(error) => panic!("{error}"),
    }
}
