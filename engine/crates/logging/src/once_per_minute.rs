//! Limits a warning that every request of a client could repeat.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const PERIOD: Duration = Duration::from_mins(1);

/// Allows one line per subject and minute, so that a frequent subject does not hide a rare one.
pub struct OncePerMinute {
    /// Maximum number of lines per minute, which also bounds the memory.
    lines_max: usize,
    logged: Mutex<Logged>,
}

/// The subjects that were logged in the current period.
struct Logged {
    since: Option<Instant>,
    hashes: BTreeSet<u64>,
}

impl OncePerMinute {
    pub const fn new(lines_max: usize) -> Self {
        OncePerMinute { lines_max, logged: Mutex::new(Logged { since: None, hashes: BTreeSet::new() }) }
    }

    /// Counts a line about `subject` and returns true, or returns false if it must be left out.
    pub fn admit(&self, subject: impl Hash) -> bool {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(subject);
        let mut logged = self.logged.lock();
        if logged.since.is_none_or(|since| since.elapsed() >= PERIOD) {
            *logged = Logged { since: Some(Instant::now()), hashes: BTreeSet::new() };
        }
        logged.hashes.len() < self.lines_max && logged.hashes.insert(hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_minute_admits_a_limited_number_of_subjects_once() {
        let limit = OncePerMinute::new(2);
        for _ in 0..2 {
            assert_eq!(["a", "a", "b", "c"].map(|subject| limit.admit(subject)), [true, false, true, false]);
            tokio::time::advance(PERIOD).await;
        }
    }
}
