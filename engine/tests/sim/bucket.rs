//! The object store of a run with tiered storage. While faults are injected, its requests are slow, fail, lose their
//! response or take effect late, it has outages, and it damages or loses some objects.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use walrus_bucket::memory::MemoryObjects;
use walrus_bucket::{Bucket, BucketError, Objects, Response, Upload};
use walrus_common::sim::{self, trace};
use walrus_common::types::NodeId;
use walrus_store::format::DATA_START;

use crate::faults::Rng;
use crate::features::Feature;
use crate::plan::Plan;

pub const URL: &str = "s3://simulated";
/// The nodes' `--remote-delete-delay-ms`.
pub const DELETE_DELAY: Duration = Duration::from_secs(1);

/// Of this many calls of [`SimBucket::lose_sometimes`], three lose an object.
const LOSS_ODDS: u64 = 100;
/// How long after the faults a command that was proposed during them may be committed. Nodes may first have to restart
/// and elect a Raft leader, on a slow clock.
const LATE_COMMIT_MAX: Duration = Duration::from_secs(5);

/// What happens to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Served,
    Refused,
    /// It fails after a long time.
    TimesOut,
    /// It takes effect, and then fails.
    ResponseLost,
    /// It fails, and takes effect later, even if its node has crashed.
    Late,
    /// The store answers as if it had no such bucket: objects are missing, and folders are empty.
    NoBucket,
}

struct Outage {
    until: Duration,
    /// `None`: all nodes.
    node: Option<NodeId>,
    fate: Fate,
}

type Effect = Box<dyn FnOnce(&SimBucket) + Send>;

struct State {
    rng: Rng,
    has_faults: bool,
    outage: Option<Outage>,
    next_outage: Duration,
    /// Until which time segments are slow, and the delay of their requests.
    slow: (Duration, Duration),
    late: Vec<(Duration, Effect)>,
    damaged: BTreeSet<String>,
    /// The objects that are missing until the faults end.
    withheld: BTreeMap<String, Bytes>,
    /// The objects that a node has asked for while they were withheld.
    missed: BTreeSet<String>,
    /// When the withheld objects came back.
    returned_at: Duration,
}

/// Returns true if the keys differ at most in the attempt, which lies between the folder and the segment's number.
fn is_same_segment(one: &str, other: &str) -> bool {
    let parts = |key: &str| Some((key.rsplit_once('/')?.0.to_owned(), key.rsplit_once('-')?.1.to_owned()));
    parts(one) == parts(other)
}

/// The store that all nodes share.
pub struct SimBucket {
    pub memory: MemoryObjects,
    /// Segments of compacted topics are never read back, so damage to them would stay.
    damages_segments: bool,
    nodes: u64,
    state: Mutex<State>,
}

impl SimBucket {
    pub fn new(seed: u64, plan: &Plan) -> Arc<Self> {
        let state = State {
            rng: Rng::new(seed.rotate_left(32)),
            has_faults: false,
            outage: None,
            next_outage: Duration::ZERO,
            slow: Default::default(),
            late: Vec::new(),
            damaged: BTreeSet::new(),
            withheld: BTreeMap::new(),
            missed: BTreeSet::new(),
            returned_at: Duration::ZERO,
        };
        Arc::new(SimBucket {
            memory: MemoryObjects::default(),
            damages_segments: !plan.features.has(Feature::Compaction),
            nodes: plan.first_nodes,
            state: Mutex::new(state),
        })
    }

    /// Returns the bucket as a node sees it.
    pub fn connect(self: &Arc<Self>, node: NodeId) -> Bucket {
        Bucket::new(URL, Arc::new(Connection { bucket: Arc::clone(self), node }))
    }

    /// Starts or ends the faults. Late requests still take effect afterwards.
    pub fn set_faults(&self, has_faults: bool) {
        let mut state = self.state.lock();
        state.has_faults = has_faults;
        state.next_outage = sim::elapsed() + state.rng.ms(0, 4000);
        state.returned_at = sim::elapsed();
        self.memory.contents().append(&mut state.withheld);
    }

    /// Sometimes loses a manifest for good, or one of its `segments` until the faults end. If that one is evicted, no
    /// node may give up on it, since only an operator can know that it will not return.
    pub fn lose_sometimes(&self, manifest: &str, segments: &[String]) {
        let mut state = self.state.lock();
        let draw = state.rng.below(LOSS_ODDS);
        if !state.has_faults || draw > 2 {
            return;
        }
        let chosen = segments.get(state.rng.below(segments.len().max(1) as u64) as usize).filter(|_| draw == 0);
        // If the manifest were lost as well, the rebuilt one would name the damaged upload. The intact one is then kept, but
        // only `cluster repair` puts it back, and no operator runs that here.
        if chosen.is_some_and(|key| state.damaged.iter().any(|damaged| is_same_segment(damaged, key))) {
            return;
        }
        let key = chosen.map_or(manifest, String::as_str);
        let Some(bytes) = self.memory.contents().remove(key) else { return };
        trace::note("bucket", format!("{key} is lost"));
        if chosen.is_some() {
            state.withheld.insert(key.to_owned(), bytes);
        } else if state.damaged.insert(key.to_owned()) && draw == 1 {
            self.memory.contents().insert(key.to_owned(), bytes.slice(..bytes.len() / 2));
        }
    }

    /// Adds a `delay` to the requests for segments during the next `period`.
    pub fn slow_down(&self, period: Duration, delay: Duration) {
        self.state.lock().slow = (sim::elapsed() + period, delay);
    }

    fn extra_delay(&self, key: &str) -> Duration {
        let (until, delay) = self.state.lock().slow;
        if sim::elapsed() < until && key.rsplit('.').next() == Some("seg") { delay } else { Duration::ZERO }
    }

    pub fn is_withheld(&self, key: &str) -> bool {
        self.state.lock().withheld.contains_key(key)
    }

    /// Returns true if a gap that is committed now may have been decided before this object came back.
    pub fn was_just_missing(&self, key: &str) -> bool {
        let state = self.state.lock();
        state.missed.contains(key) && sim::elapsed() <= state.returned_at + LATE_COMMIT_MAX
    }

    /// Returns true if the store has not kept what was written under this key.
    pub fn is_damaged(&self, key: &str) -> bool {
        self.state.lock().damaged.contains(key)
    }

    /// Applies the late requests that are due, and starts the next outage if that is due.
    pub fn step(&self, now: Duration) {
        let mut state = self.state.lock();
        if state.has_faults && state.next_outage <= now {
            let until = now + state.rng.ms(100, 1500);
            let node = Some(NodeId(1 + state.rng.below(2 * self.nodes))).filter(|node| node.0 <= self.nodes);
            let fate = [Fate::Refused, Fate::TimesOut, Fate::NoBucket][state.rng.below(3) as usize];
            trace::note("bucket", format!("outage until {until:?} for {node:?}: {fate:?}"));
            state.outage = Some(Outage { until, node, fate });
            state.next_outage = until + state.rng.ms(1000, 4000);
        }
        let due: Vec<_> = state.late.extract_if(.., |(at, _)| *at <= now).collect();
        drop(state);
        for (_, effect) in due {
            effect(self);
        }
    }

    /// Returns what happens to a node's next request, and after how long.
    fn draw(&self, node: NodeId) -> (Fate, Duration) {
        let mut state = self.state.lock();
        let State { rng, has_faults, outage, .. } = &mut *state;
        let usual = rng.ms(0, 4);
        if !*has_faults {
            return (Fate::Served, usual);
        }
        let outage = outage.as_ref().filter(|it| sim::elapsed() < it.until && it.node.is_none_or(|only| only == node));
        // A pass makes dozens of requests, and most passes should succeed.
        match (outage.map(|outage| outage.fate), rng.below(300)) {
            (Some(Fate::TimesOut), _) => (Fate::TimesOut, rng.ms(500, 2000)),
            (Some(fate), _) => (fate, usual),
            (None, 0) => (Fate::Refused, usual),
            (None, 1) => (Fate::ResponseLost, usual),
            (None, 2) => (Fate::Late, usual),
            (None, 3..6) => (Fate::Served, rng.ms(50, 600)),
            (None, _) => (Fate::Served, usual),
        }
    }

    fn load(&self, key: &str, range: Option<Range<u64>>) -> Response<Bytes> {
        if self.is_withheld(key) {
            self.state.lock().missed.insert(key.to_owned());
        }
        self.memory.get(key, range)
    }

    /// Stores an object, and sometimes damages it. That precedes any read-back, so the node must notice it in time.
    fn store(&self, key: &str, bytes: &[u8]) -> Response<()> {
        let mut bytes = bytes.to_vec();
        let mut state = self.state.lock();
        let intact_start = match key.rsplit('.').next() {
            // No reader uses the header of a segment's file.
            Some("seg") if self.damages_segments => Some(DATA_START),
            Some("manifest") => Some(0),
            _ => None,
        };
        if let Some(start) = intact_start.filter(|_| state.has_faults && state.rng.below(20) == 0) {
            trace::note("bucket", format!("{key} is damaged"));
            state.damaged.insert(key.to_owned());
            let position = (start + state.rng.below(bytes.len() as u64 - start)) as usize;
            match state.rng.below(3) {
                0 => bytes[position] ^= 1,
                1 => bytes.truncate(position),
                _ => return Box::pin(std::future::ready(Ok(()))),
            }
        }
        self.memory.put(key, bytes.into())
    }
}

#[derive(Clone)]
struct Connection {
    bucket: Arc<SimBucket>,
    node: NodeId,
}

fn unavailable<T>() -> Result<T, BucketError> {
    Err(BucketError::Unavailable("a simulated failure".to_owned()))
}

impl Connection {
    /// `serve` takes effect when it is called. `without_bucket` is the answer of a store that lacks the bucket.
    fn request<T: Send + 'static>(
        &self,
        key: &str,
        without_bucket: Result<T, BucketError>,
        serve: impl FnOnce(&SimBucket, &str) -> Response<T> + Send + 'static,
    ) -> Response<T> {
        let (fate, delay) = self.bucket.draw(self.node);
        trace::event("bucket", &[self.node.0, fate as u64], key.as_bytes());
        let bucket = Arc::clone(&self.bucket);
        let extra_delay = bucket.extra_delay(key);
        let key = key.to_owned();
        Box::pin(async move {
            tokio::time::sleep(delay + extra_delay).await;
            match fate {
                Fate::Served => {
                    let response = serve(&bucket, &key).await;
                    tokio::time::sleep(delay / 2).await;
                    return response;
                }
                Fate::NoBucket => return without_bucket,
                Fate::Refused | Fate::TimesOut => {}
                Fate::ResponseLost => drop(serve(&bucket, &key)),
                Fate::Late => {
                    let mut state = bucket.state.lock();
                    let at = sim::elapsed() + state.rng.ms(10, 3000);
                    state.late.push((at, Box::new(move |bucket: &SimBucket| drop(serve(bucket, &key)))));
                }
            }
            unavailable()
        })
    }
}

impl Objects for Connection {
    fn put(&self, key: &str, bytes: Bytes) -> Response<()> {
        self.request(key, unavailable(), move |bucket, key| bucket.store(key, &bytes))
    }

    fn begin_upload(&self, key: &str) -> Response<Box<dyn Upload>> {
        let upload: Box<dyn Upload> =
            Box::new(SimUpload { connection: self.clone(), key: key.to_owned(), parts: Vec::new() });
        self.request(key, unavailable(), move |_, _| Box::pin(std::future::ready(Ok(upload))))
    }

    fn get(&self, key: &str, range: Option<Range<u64>>) -> Response<Bytes> {
        self.request(key, Err(BucketError::NotFound(key.to_owned())), move |bucket, key| bucket.load(key, range))
    }

    fn list(&self, folder: &str) -> Response<Vec<String>> {
        self.request(folder, Ok(Vec::new()), |bucket, folder| bucket.memory.list(folder))
    }

    fn delete(&self, key: &str) -> Response<()> {
        self.request(key, Ok(()), |bucket, key| bucket.memory.delete(key))
    }
}

struct SimUpload {
    connection: Connection,
    key: String,
    parts: Vec<Bytes>,
}

impl Upload for SimUpload {
    fn put_part(&mut self, bytes: Bytes) -> Response<()> {
        self.parts.push(bytes);
        self.connection.request(&self.key, unavailable(), |_, _| Box::pin(std::future::ready(Ok(()))))
    }

    fn complete(self: Box<Self>) -> Response<()> {
        self.connection.put(&self.key, self.parts.concat().into())
    }
}
