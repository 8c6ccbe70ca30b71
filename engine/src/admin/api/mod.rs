//! The JSON behind the console. Apart from `/status.json` it is not a public interface.
//!
//! Work that grows with the cluster is done on demand, cached for all viewers, and split so that the metadata lock is
//! held only briefly. Lists are paged here. Offsets and record timestamps are strings, because JavaScript rounds
//! numbers above 2^53. The caches hold everything, and each response takes from them what its viewer may describe.

mod cluster;
mod groups;
mod history;
mod records;
mod share_groups;
mod topics;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;
use walrus_broker::Broker;
use walrus_broker::status::Status;
use walrus_broker::status::groups::GroupList;
use walrus_broker::status::snapshot::Snapshot;
use walrus_common::types::Offset;
use walrus_context::access::Session;
use walrus_metadata::events::{Change, EVENTS_MAX};
use walrus_schemas::Registry;

use super::shows_topic;

/// Number of rows on one page of a list.
const PAGE_ROWS: usize = 50;
/// How long cluster-wide results are cached: a minimum, plus a time per partition, up to a maximum. The work per second
/// therefore hardly grows with the cluster.
const AGE_MIN: Duration = Duration::from_millis(250);
const AGE_PER_PARTITION: Duration = Duration::from_micros(500);
const AGE_MAX: Duration = Duration::from_secs(15);
/// Time between the checks that detect lost nodes for the list of events.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Api {
    broker: Arc<Broker>,
    status: Arc<Status>,
    snapshot: Cached<Snapshot>,
    groups: Cached<GroupList>,
    history: Cached<Value>,
    /// Limits the partitions and groups that are read at once, and with them the console's memory.
    reads: Arc<Semaphore>,
    /// Held during a step of a search, so that all searches together use at most one core.
    searching: Mutex<()>,
    registry: Option<Registry>,
}

impl Api {
    pub(super) fn new(status: Arc<Status>, registry: Option<Registry>) -> Self {
        Api {
            broker: Arc::clone(status.broker()),
            status,
            snapshot: Cached(Mutex::default()),
            groups: Cached(Mutex::default()),
            history: Cached(Mutex::default()),
            reads: Arc::new(Semaphore::new(records::READS_MAX)),
            searching: Mutex::default(),
            registry,
        }
    }

    pub(super) fn events(&self, session: &Session) -> Value {
        let mut events = self.broker.context.metadata.events().list();
        events.retain_mut(|event| {
            let before = event.subjects.len();
            event.subjects.retain(|(topic, _)| shows_topic(session, topic));
            if event.subjects.len() < before {
                event.count = event.subjects.len() as u64;
            }
            event.count > 0
        });
        json!({ "events": events, "events_max": EVENTS_MAX })
    }

    /// Records an event when a node stops or resumes responding, which the metadata does not show.
    pub(super) async fn watch_nodes(&self) -> ! {
        let context = &self.broker.context;
        let mut before = BTreeSet::new();
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            // Without a lease, `unreachable_nodes` returns an empty set, which would look as if every node had come
            // back. Use its result only if this node had a lease both before and after the call.
            let had_lease = context.lease.is_valid();
            let now = self.broker.context.metadata.unreachable_nodes();
            if !had_lease || !context.lease.is_valid() {
                continue;
            }
            let members = self.status.members();
            let lost = now.difference(&before).map(|&node| Change::NodeUnreachable { node });
            let back = before.difference(&now).filter(|node| members.contains(node));
            for change in lost.chain(back.map(|&node| Change::NodeReachable { node })) {
                context.metadata.events().record(change, None);
            }
            before = now;
        }
    }

    fn max_age(&self) -> Duration {
        let partitions = self.broker.context.metadata.view(|state| state.partitions.len());
        (AGE_MIN + AGE_PER_PARTITION * partitions as u32).min(AGE_MAX)
    }

    async fn snapshot(&self) -> Arc<Snapshot> {
        self.snapshot.get(self.max_age(), self.status.snapshot()).await
    }
}

/// A value that is built on demand and shared by all viewers.
struct Cached<T>(Mutex<Option<(Instant, Arc<T>)>>);

impl<T> Cached<T> {
    async fn get(&self, max_age: Duration, build: impl Future<Output = T>) -> Arc<T> {
        // The lock is held while the value is built, so that concurrent requests share it.
        let mut cached = self.0.lock().await;
        if let Some((_, value)) = cached.as_ref().filter(|(built, _)| built.elapsed() < max_age) {
            return Arc::clone(value);
        }
        let value = Arc::new(build.await);
        *cached = Some((Instant::now(), Arc::clone(&value)));
        value
    }
}

/// An offset that is sent as a string, because JavaScript rounds numbers above 2^53.
struct Exact(Offset);

impl Serialize for Exact {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

/// Describes the rows of one page. A page past the end stands for the last one, because the list may have shrunk.
fn page_of<T, R: Serialize>(all: &[T], page: usize, describe: impl FnMut(&T) -> R) -> Value {
    let page = page.min(all.len().saturating_sub(1) / PAGE_ROWS);
    let rows: Vec<R> = all.iter().skip(page * PAGE_ROWS).take(PAGE_ROWS).map(describe).collect();
    json!({ "rows": rows, "page": page, "page_rows": PAGE_ROWS, "total": all.len() })
}
