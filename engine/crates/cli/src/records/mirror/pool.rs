//! Spreads the requests for many topics or groups over threads, each with its own connections to both clusters.

use std::sync::atomic::{AtomicUsize, Ordering};

use walrus_common::collections::SortCold;

use super::source::Source;
use crate::failure::Failure;
use crate::records::destination::Destination;
use crate::session::Session;

/// Most of the work waits for a response, and concurrent changes of Walrus's metadata share their fsyncs.
const THREADS: usize = 16;
/// Maximum number of partitions or topics in one request.
const SHARE_MAX: usize = 100;

pub(super) struct Pool<'a> {
    session: &'a Session,
    /// There is at least one pair. The others are opened when there is work for them.
    clients: Vec<(Source, Destination)>,
}

impl<'a> Pool<'a> {
    pub(super) fn connect(session: &'a Session, source: Source) -> Result<Self, Failure> {
        Ok(Pool { session, clients: vec![(source, Destination::connect(&session.config)?)] })
    }

    pub(super) fn session(&self) -> &'a Session {
        self.session
    }

    pub(super) fn source(&mut self) -> &mut Source {
        &mut self.clients[0].0
    }

    pub(super) fn destination(&mut self) -> &mut Destination {
        &mut self.clients[0].1
    }

    /// Calls `work` for each item, and returns the results in order. After a failure, no further item is begun.
    pub(super) fn map<I: Sync, T: Send>(
        &mut self,
        items: &[I],
        work: impl Fn(&mut Source, &mut Destination, &I) -> Result<T, Failure> + Sync,
    ) -> Result<Vec<T>, Failure> {
        let threads = items.len().min(THREADS);
        while self.clients.len() < threads {
            let source = self.source().connect_again()?;
            self.clients.push((source, Destination::connect(&self.session.config)?));
        }
        let interrupted = &self.session.interrupted;
        let next = AtomicUsize::new(0);
        let run = |(source, destination): &mut (Source, Destination)| {
            let mut results = Vec::new();
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let Some(item) = items.get(index) else { return results };
                let result = if interrupted.load(Ordering::Relaxed) {
                    Err(Failure::Refused("interrupted; run the command again".into()))
                } else {
                    work(source, destination, item)
                };
                if result.is_err() {
                    next.store(items.len(), Ordering::Relaxed);
                }
                results.push((index, result));
            }
        };
        let mut results: Vec<_> = std::thread::scope(|scope| {
            let running: Vec<_> = self.clients[..threads].iter_mut().map(|it| scope.spawn(|| run(it))).collect();
            running.into_iter().flat_map(|thread| thread.join().expect("the work does not panic")).collect()
        });
        results.sort_cold_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Like [`Pool::map`], for work that takes several items at once and returns one result for each.
    pub(super) fn map_shares<I: Sync, T: Send>(
        &mut self,
        items: &[I],
        work: impl Fn(&mut Source, &mut Destination, &[I]) -> Result<Vec<T>, Failure> + Sync,
    ) -> Result<Vec<T>, Failure> {
        let shares: Vec<&[I]> = items.chunks(items.len().div_ceil(THREADS).clamp(1, SHARE_MAX)).collect();
        let results = self.map(&shares, |source, destination, share| work(source, destination, share))?;
        Ok(results.into_iter().flatten().collect())
    }
}
