//! Runs the benchmark's processes on other machines, through the `ssh` program.
//!
//! ```text
//!  harness ─ ssh (master) ───────▶ sh ─▶ keeper ─▶ harness host     answers queries; its keeper owns the directory
//!          ─ ssh (same connection) ────▶ keeper ─▶ a broker, a worker or a short command
//! ```
//!
//! **Invariant:** nothing on a host outlives the harness by more than the lease. A keeper kills its child when its
//! input ends or the heartbeats stop, and the first keeper then removes the run's directory.
//!
//! The crate has few dependencies, so that `make` can [`check`] the hosts before the long build.
//! `docs/decisions/063-several-hosts.md` has the reasons for the design.

mod bundle;
mod channel;
pub mod check;
mod file;
mod host;
pub mod keeper;

pub use self::bundle::Bundle;
pub use self::channel::first_loss;
pub use self::file::{Entry, HostsFile};
pub use self::host::{Kept, SshHost};
pub use self::keeper::Program;

/// An error whose text names the host, the cause and the remedy.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// Calls `work` for all items at once, and returns the results in their order.
pub fn in_parallel<I: Sync, T: Send>(items: &[I], work: impl Fn(&I) -> T + Sync) -> Vec<T> {
    if let [item] = items {
        return vec![work(item)];
    }
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().expect("the work does not panic")).collect()
    })
}

/// Quotes a word for a POSIX shell.
fn quote(word: &str) -> String {
    shlex::try_quote(word).expect("the hosts file has no NUL character").into_owned()
}
