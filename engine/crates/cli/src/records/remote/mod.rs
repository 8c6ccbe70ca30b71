//! Reads the bucket of tiered storage without a cluster, for `consume --remote` and `topic restore --remote`.
//!
//! *Invariant:* a partition is read as one manifest describes it. A missing or corrupt object ends the read with an
//! error, and an older manifest is never used without a warning.

mod catalog;
mod read;
mod transactions;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use walrus_bucket::{BucketError, Folder, Manifest, SegmentObject};
use walrus_common::types::PartitionId;
use walrus_metadata::state::TopicConfig;

pub(super) use self::catalog::Catalog;
use crate::failure::Failure;
use crate::kafka::KafkaError;
use crate::output::{Output, count};

/// A topic as the bucket has it.
pub(super) struct RemoteTopic {
    pub(super) name: String,
    pub(super) id: PartitionId,
    /// The newest settings in any of its manifests.
    pub(super) config: TopicConfig,
    /// By index. A partition that has never offloaded a segment has no manifest.
    manifests: Vec<Option<Manifest>>,
    /// Why a partition's manifest is not its newest one, by index.
    fallbacks: BTreeMap<i32, BucketError>,
    /// The first segment of each manifest whose object is missing, by index.
    missing: BTreeMap<i32, SegmentObject>,
    /// The partition and the producer of each transaction that a read has left out, because its end is unknown.
    unfinished: Mutex<BTreeSet<(i32, i64)>>,
    requests: Requests,
    folder: Folder,
}

impl RemoteTopic {
    pub(super) fn partitions(&self) -> Vec<i32> {
        (0..self.manifests.len() as i32).collect()
    }

    /// Returns a partition's manifest. Panics if the topic has no such partition.
    pub(super) fn manifest(&self, partition: i32) -> Option<&Manifest> {
        self.manifests[partition as usize].as_ref()
    }

    /// Returns the offsets from a partition's log start to its last offloaded record.
    pub(super) fn range(&self, partition: i32) -> Range<i64> {
        self.manifest(partition).map_or(0..0, |manifest| {
            let start = manifest.log_start_offset;
            start.0 as i64..manifest.end.max(start).0 as i64
        })
    }

    /// Returns true if any of `partitions` is read from an older manifest than its newest one.
    pub(super) fn has_fallback(&self, partitions: &[i32]) -> bool {
        partitions.iter().any(|partition| self.fallbacks.contains_key(partition))
    }

    /// Warns of all that the bucket is known to lack of `partitions`. Fails if one of them does not exist.
    pub(super) fn warn(&self, partitions: &[i32], output: &Output) -> Result<(), Failure> {
        let name = &self.name;
        let mut empty = Vec::new();
        for &partition in partitions {
            if !(0..self.manifests.len() as i32).contains(&partition) {
                let count = self.manifests.len();
                return Err(KafkaError::NoPartition { topic: name.clone(), partition, count }.into());
            }
            let Some(manifest) = self.manifest(partition) else {
                empty.push(partition.to_string());
                continue;
            };
            if let Some(error) = self.fallbacks.get(&partition) {
                output.note(&format!(
                    "warning: {error}, so {name}/{partition} is read from an older manifest, which ends before offset {}",
                    manifest.end
                ));
            }
            for gap in manifest.gaps.iter().filter(|gap| gap.next > manifest.log_start_offset) {
                let last = gap.next.0 - 1;
                output.note(&format!("the cluster had lost offsets {} to {last} of {name}/{partition}", gap.from));
            }
        }
        if !empty.is_empty() {
            output.note(&format!("the bucket has no records of these partitions of `{name}`: {}", empty.join(", ")));
        }
        Ok(())
    }

    /// Warns if the reads so far have left out transactions whose outcome the bucket lacks. Returns their number.
    pub(super) fn warn_of_unfinished(&self, output: &Output) -> u64 {
        let unfinished = self.unfinished.lock().len() as u64;
        if unfinished > 0 {
            let what = count(unfinished, "transaction");
            output.note(&format!("warning: left out {what} of `{}` whose end was not offloaded", self.name));
        }
        unfinished
    }
}

/// Runs requests in the background, so that blocking code can have several in flight.
#[derive(Clone)]
struct Requests(Arc<Runtime>);

impl Requests {
    fn new() -> Result<Self, Failure> {
        let runtime = Builder::new_multi_thread().worker_threads(1).build();
        let runtime = runtime.map_err(|error| Failure::Refused(format!("failed to start a thread: {error}")))?;
        Ok(Requests(Arc::new(runtime)))
    }

    fn start<T: Send + 'static>(&self, request: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.0.spawn(request)
    }

    fn wait<T>(&self, request: JoinHandle<T>) -> T {
        self.0.block_on(request).expect("a request does not panic")
    }

    /// Runs one request.
    fn run<T>(&self, request: impl Future<Output = T>) -> T {
        self.0.block_on(request)
    }
}

/// Yields `items`, but takes up to `count` of them before they are needed. That starts their requests early.
fn ahead<T>(items: impl Iterator<Item = T>, count: usize) -> impl Iterator<Item = T> {
    let mut items = items.fuse();
    let mut taken = VecDeque::new();
    std::iter::from_fn(move || {
        let room = count - taken.len();
        taken.extend(items.by_ref().take(room));
        taken.pop_front()
    })
}

fn unusable(url: &str, error: &BucketError) -> Failure {
    Failure::Refused(match error {
        BucketError::Invalid(problem) => problem.clone(),
        _ => format!(
            "failed to read {url}: {error}; check that the bucket exists, and the endpoint and credentials in AWS_*"
        ),
    })
}

#[cfg(test)]
mod tests;
