//! The errors that end a run, including an interrupt.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Set by SIGINT and SIGTERM.
pub static STOP: AtomicBool = AtomicBool::new(false);

/// An error that ends a run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Ctrl-C or SIGTERM.
    #[error("interrupted")]
    Interrupted,
    /// A host of `--hosts` is lost, with all that ran on it.
    #[error("{0}")]
    HostLost(String),
    /// An error reported by a driver or worker, with its cause and remedy.
    #[error("{0}")]
    System(String),
    /// The worker exited without reporting a result.
    #[error("the worker exited without a result; see its messages on stderr above")]
    WorkerDied,
    /// The worker sent nothing within the timeout.
    #[error("the worker timed out after {0:?} while {1}")]
    Timeout(Duration, &'static str),
    /// Spawning the worker or another I/O operation failed.
    #[error("worker: {0}")]
    Io(#[from] std::io::Error),
}

impl From<walrus_drivers::DriverError> for RunError {
    fn from(error: walrus_drivers::DriverError) -> Self {
        RunError::System(error.to_string())
    }
}

impl From<walrus_faults::Error> for RunError {
    fn from(error: walrus_faults::Error) -> Self {
        RunError::System(error.to_string())
    }
}

impl From<walrus_ssh::Error> for RunError {
    fn from(error: walrus_ssh::Error) -> Self {
        RunError::System(error.to_string())
    }
}

/// Fails if SIGINT or SIGTERM has been received, or a host is lost.
pub fn check_stop() -> Result<(), RunError> {
    if let Some(loss) = walrus_ssh::first_loss() {
        return Err(RunError::HostLost(loss.to_string()));
    }
    if STOP.load(Ordering::Relaxed) { Err(RunError::Interrupted) } else { Ok(()) }
}
