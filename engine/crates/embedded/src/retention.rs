//! Deletes the oldest segments of each topic, by size and by age.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use walrus_common::platform::clock::now_ms;

use crate::chain::Chain;
use crate::{Error, Options, Shared};

const INTERVAL: Duration = Duration::from_secs(1);

/// The thread that applies retention. Dropping this stops it.
#[derive(Debug)]
pub(crate) struct Thread {
    stop: Sender<()>,
    handle: Option<JoinHandle<()>>,
}

impl Thread {
    /// Starts the thread, unless the log has no retention limit.
    pub(crate) fn start(shared: &Arc<Shared>) -> Result<Option<Self>, Error> {
        if shared.options.retention_bytes.is_none() && shared.options.retention_age.is_none() {
            return Ok(None);
        }
        let shared = Arc::clone(shared);
        let (stop, stopped) = channel();
        let run = move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = apply(&shared) {
                    tracing::warn!(%error, "failed to apply retention");
                }
            }
        };
        match thread::Builder::new().name("walrus-retention".into()).spawn(run) {
            Ok(handle) => Ok(Some(Thread { stop, handle: Some(handle) })),
            Err(error) => Err(Error::Storage(format!("failed to start the retention thread: {error}").into())),
        }
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        // These fail only if the thread has panicked, which it has already reported.
        let _ = self.stop.send(());
        let _ = self.handle.take().map(JoinHandle::join);
    }
}

/// Deletes the expired segments of all topics, with one write of the manifest.
pub(crate) fn apply(shared: &Shared) -> Result<(), Error> {
    let _changing = shared.changing.lock();
    let options = &shared.options;
    let now_ms = now_ms();

    let mut trims = Vec::new();
    let mut rolled = Ok(());
    for topic in shared.all_topics() {
        let mut chain = topic.chain();
        if chain.open.segment.local_end() > 0 && is_old(*chain.in_use_since_ms.get_or_insert(now_ms), options, now_ms) {
            // A topic that cannot roll over must not stop the deletions, which may be what frees the disk.
            rolled = rolled.and(chain.roll_over(topic.name(), &shared.manifest));
        }

        let count = count_expired(&chain, options, now_ms);
        if count > 0 {
            trims.push((topic.clone(), count, chain.at(count).clone()));
        }
    }

    if !trims.is_empty() {
        shared.manifest.update(|manifest| {
            for (topic, _, first) in &trims {
                let entry = manifest.entry(topic.name());
                entry.start_segment = first.uid().number;
                entry.start_offset = first.base_offset;
            }
        })?;
    }

    let expired: Vec<_> = trims.iter().flat_map(|(topic, count, _)| topic.chain().trim(*count)).collect();
    expired.into_iter().map(|uid| shared.store.remove(uid).map_err(Error::from_store)).fold(rolled, Result::and)
}

/// Returns how many of the oldest sealed segments exceed a limit.
fn count_expired(chain: &Chain, options: &Options, now_ms: u64) -> usize {
    let mut later_bytes = chain.size_bytes();
    let expired = chain.sealed().take_while(|sealed| {
        later_bytes -= sealed.bytes;
        options.retention_bytes.is_some_and(|limit| later_bytes >= limit) || is_old(sealed.written_ms, options, now_ms)
    });
    expired.count()
}

fn is_old(time_ms: u64, options: &Options, now_ms: u64) -> bool {
    options.retention_age.is_some_and(|age| Duration::from_millis(now_ms.saturating_sub(time_ms)) >= age)
}
