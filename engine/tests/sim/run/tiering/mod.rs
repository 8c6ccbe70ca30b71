//! Checks the guarantees B1 to B5 of tiered storage against the bucket itself. The clients' checkers cover the reading
//! of evicted records.

mod time_travel;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use walrus_bucket::{Bucket, Folder, Manifest, ObjectName};
use walrus_common::records::kafka::{Decoder, batches, views};
use walrus_common::records::{RecordFormat, Records};
use walrus_common::sim::trace;
use walrus_common::types::{Offset, PartitionId, split_partition};
use walrus_engine::node::probe::Probe;
use walrus_metadata::sim::replicas;
use walrus_metadata::state::{Attempt, Loss, PartitionInfo, State};
use walrus_store::ReadBatch;
use walrus_testkit::history::{FetchResult, Id, Outcome, Read, decode};
use walrus_testkit::transactions::{Decision, History, Write};

use super::{PROGRESS_TIMEOUT, Run, TICK};
use crate::bucket::{DELETE_DELAY, SimBucket, URL};
use crate::features::Feature;
use crate::plan::Plan;

/// Interval between the checks of the invariants. It is far below [`DELETE_DELAY`], so a check has seen every state on
/// which a deletion can be based.
const CHECK_INTERVAL_MS: u128 = 100;
/// The current token, the previous one, and one that is about to be deleted; and the count of passes.
const OWNER_OBJECTS_MAX: usize = 4;

/// The bucket of a run, and what the checks remember about it.
pub struct Tiering {
    seed: u64,
    bucket: Arc<SimBucket>,
    /// Command number of the newest state that was checked.
    commands: u64,
    /// The last manifest that was found intact, by partition.
    manifests: BTreeMap<PartitionId, Manifest>,
    /// The gaps of each partition in that state.
    gaps: BTreeMap<PartitionId, Vec<Loss>>,
    /// The partitions that keep an earlier manifest because of a loss.
    keeping: BTreeSet<PartitionId>,
    /// What a restore would have returned when the faults ended.
    restored_early: Vec<Restored>,
    has_copy: bool,
    /// The cluster has returned to a snapshot, so its metadata no longer describes the bucket.
    is_rolled_back: bool,
}

/// The records of one manifest.
struct Restored {
    manifest: Manifest,
    records: BTreeMap<u64, Read>,
}

/// A record that a client has seen at an offset.
struct Known {
    offset: u64,
    id: Id,
    may_be_compacted: bool,
}

fn at_once<T>(request: impl Future<Output = T>) -> T {
    request.now_or_never().expect("a store in memory answers at once")
}

/// Unlike [`Folder::manifest`], this needs no runtime.
fn manifest_of(folder: &Folder, id: PartitionId, attempt: Attempt) -> Option<Manifest> {
    let bytes = at_once(folder.objects().get(&folder.key(id, ObjectName::Manifest(attempt)), None)).ok()?;
    Some(Manifest::decode(&bytes).ok()?.0)
}

impl Tiering {
    pub fn new(seed: u64, plan: &Plan) -> Self {
        Tiering {
            seed,
            bucket: SimBucket::new(seed, plan),
            commands: 0,
            manifests: BTreeMap::new(),
            gaps: BTreeMap::new(),
            keeping: BTreeSet::new(),
            restored_early: Vec::new(),
            has_copy: false,
            is_rolled_back: false,
        }
    }

    pub fn bucket(&self) -> Arc<SimBucket> {
        Arc::clone(&self.bucket)
    }

    pub fn begin_faults(&self) {
        self.bucket.set_faults(true);
    }

    /// Ends the bucket's faults, and restores the partitions as if all nodes had just been destroyed.
    pub fn heal(&mut self) {
        self.bucket.set_faults(false);
        self.restored_early = self.restore();
    }

    /// Returns the cluster's folder, without faults, once it has an object.
    fn folder(&self) -> Option<Folder> {
        let cluster_id = self.bucket.memory.contents().keys().next()?.split('/').next()?.to_owned();
        Some(Bucket::new(URL, Arc::new(self.bucket.memory.clone())).folder(&cluster_id))
    }

    fn exists(&self, key: &str) -> bool {
        self.bucket.memory.contents().contains_key(key)
    }

    fn has_conflict(&self, folder: &Folder) -> bool {
        self.exists(&format!("{}/conflict", folder.owner_folder()))
    }

    fn check_state(&mut self, state: &State) -> Result<(), String> {
        let Some(folder) = self.folder().filter(|_| state.commands >= self.commands) else { return Ok(()) };
        self.commands = state.commands;
        if self.has_conflict(&folder) && !self.has_copy {
            return Err("a node has taken its own cluster for a copy".to_owned());
        }
        state.partitions.values().try_for_each(|info| self.check_partition(&folder, info))
    }

    fn check_partition(&mut self, folder: &Folder, info: &PartitionInfo) -> Result<(), String> {
        self.check_new_gaps(folder, info)?;
        self.keeping.extend(info.before_loss.as_ref().map(|_| info.id));
        let Some(attempt) = info.offloaded.as_deref().map(|offloaded| offloaded.attempt) else { return Ok(()) };
        let is_known = self.manifests.get(&info.id).is_some_and(|known| known.attempt == attempt);
        let key = folder.key(info.id, ObjectName::Manifest(attempt));
        if !is_known || !self.exists(&key) && !self.bucket.is_damaged(&key) {
            let manifest = manifest_of(folder, info.id, attempt)
                .ok_or_else(|| format!("B2: the current manifest of {} is missing or damaged", info.name()))?;
            self.manifests.insert(info.id, manifest);
        }
        let evicted = info.first_offset()..info.segments[0].base_offset;
        let mut listed = 0;
        for segment in &self.manifests[&info.id].segments {
            let key = folder.key(info.id, segment.name());
            let offsets = segment.offsets();
            let needed = info.stored_offsets(offsets.start.max(evicted.start), offsets.end.min(evicted.end));
            listed += needed;
            match (self.bucket.is_damaged(&key), self.exists(&key) || self.bucket.is_withheld(&key)) {
                (true, _) if needed > 0 => return Err(format!("B1: {key} is damaged, and its segment is evicted")),
                // The sweeper takes a bucket that refuses a write for full, and then deletes expired objects first.
                (false, false) if offsets.end <= evicted.start => {}
                (false, false) => return Err(format!("B2: {key} was deleted, but the current manifest names it")),
                _ => {}
            }
        }
        if listed != info.stored_offsets(evicted.start, evicted.end) {
            return Err(format!("B1: the manifest of {} lists only {listed} records of {evicted:?}", info.name()));
        }
        Ok(())
    }

    /// Checks B4: no record has become part of a gap although the previous manifest listed an intact object with it.
    fn check_new_gaps(&mut self, folder: &Folder, info: &PartitionInfo) -> Result<(), String> {
        let known = self.gaps.insert(info.id, info.lost.clone()).unwrap_or_default();
        // An object cannot replace the file that compaction has made of it.
        let Some(manifest) = self.manifests.get(&info.id).filter(|it| it.swaps == info.compaction.swaps) else {
            return Ok(());
        };
        for gap in info.lost.iter().filter(|gap| !known.iter().any(|old| old.from <= gap.from && gap.from < old.next)) {
            let holder = manifest.segments.iter().find(|segment| segment.offsets().contains(&gap.from));
            let key = holder.map(|segment| folder.key(info.id, segment.name()));
            let key = key.filter(|key| !self.bucket.was_just_missing(key));
            if let Some(key) = key.filter(|key| self.exists(key) && !self.bucket.is_damaged(key)) {
                return Err(format!("B4: {gap:?} of {} is recorded, but {key} is intact", info.name()));
            }
        }
        Ok(())
    }

    /// Lets the bucket lose current manifests and their objects. Nothing would notice that for the `idle` partition.
    fn lose_objects(&self, idle: Option<PartitionId>) {
        let Some(folder) = self.folder() else { return };
        for (id, manifest) in self.manifests.iter().filter(|(id, _)| Some(**id) != idle) {
            let segments: Vec<_> = manifest.segments.iter().map(|segment| folder.key(*id, segment.name())).collect();
            self.bucket.lose_sometimes(&folder.key(*id, ObjectName::Manifest(manifest.attempt)), &segments);
        }
    }

    /// Describes an object that the sweeper should have deleted.
    fn unused_object(&self) -> Option<String> {
        let folder = self.folder()?;
        let mut used = BTreeSet::from([folder.probe_key()]);
        for (id, manifest) in &self.manifests {
            let is_kept = |name: &ObjectName| match *name {
                _ if self.keeping.contains(id) => true,
                ObjectName::Manifest(attempt) => attempt == manifest.attempt,
                ObjectName::Segment(attempt, number) => {
                    manifest.segments.iter().any(|listed| listed.number == number && listed.attempt <= attempt)
                }
            };
            let names = at_once(folder.list(*id)).expect("the store has no faults");
            used.extend(names.into_iter().filter(is_kept).map(|name| folder.key(*id, name)));
        }
        let owner = folder.owner_folder();
        let contents = self.bucket.memory.contents();
        let (tokens, objects): (Vec<_>, Vec<_>) = contents.keys().partition(|key| key.starts_with(&owner));
        let unused = objects.into_iter().find(|key| !used.contains(*key)).or(tokens.get(OWNER_OBJECTS_MAX).copied());
        unused.map(|key| format!("{key} is unused"))
    }

    /// Reads each partition's newest complete manifest, without the cluster.
    fn restore(&self) -> Vec<Restored> {
        let Some(folder) = self.folder() else { return Vec::new() };
        let newest = |id| {
            let names = at_once(folder.list(id)).expect("the store has no faults");
            let mut manifests = names.into_iter().rev().filter(|name| matches!(name, ObjectName::Manifest(_)));
            manifests.find_map(|name| restore_from(&folder, id, name.attempt()))
        };
        at_once(folder.partitions()).expect("the store has no faults").into_iter().filter_map(newest).collect()
    }
}

/// Returns `None` if the manifest or one of its objects is missing or damaged.
fn restore_from(folder: &Folder, id: PartitionId, attempt: Attempt) -> Option<Restored> {
    let manifest = manifest_of(folder, id, attempt)?;
    let mut records = BTreeMap::new();
    for segment in &manifest.segments {
        for extent in at_once(folder.trailer(id, segment)).ok()?.extents(0, u64::MAX) {
            let bytes = at_once(folder.extent(id, segment, &extent)).ok()?;
            extent.verify(&bytes).ok()?;
            for batch in extent.read(&bytes, extent.records.start, u64::MAX, usize::MAX).ok()? {
                add_records(&mut records, segment.base_offset, &batch);
            }
        }
    }
    Some(Restored { manifest, records })
}

fn add_records(records: &mut BTreeMap<u64, Read>, base_offset: Offset, batch: &ReadBatch) {
    if batch.form == RecordFormat::Plain {
        let payloads = Records::parse(&batch.records).expect("the batch is intact");
        return records.extend((base_offset.0 + batch.base_index..).zip(payloads.iter().map(decode)));
    }
    for (header, bytes) in batches(&batch.records) {
        for record in views(header, bytes, &mut Decoder::default(), &mut Vec::new()).expect("the batch is intact") {
            let (offset, record) = record.expect("the batch is intact");
            // A tombstone has its identity in a header.
            records.insert(offset as u64, record.value.or_else(|| record.headers.pairs().next()?.1).and_then(decode));
        }
    }
}

fn known_writes(history: &History, partition: usize) -> Vec<Known> {
    let state = &history.partitions[partition];
    let writes: Vec<_> = history.writes.iter().enumerate().filter(|(_, write)| write.partition == partition).collect();
    let is_last_value = |write: &Write| {
        let is_later = |other: &Write| other.key == write.key && other.offset.is_none_or(|at| Some(at) > write.offset);
        !write.is_tombstone
            && history.transactions[write.transaction].answers.iter().any(|(_, made)| *made == Decision::Commit)
            && !writes.iter().any(|(_, other)| is_later(other))
    };
    let known = |(index, write): &(usize, &Write)| {
        let id = Id { producer: write.key, sequence: *index as u64 };
        Some(Known { offset: write.offset?, id, may_be_compacted: state.is_compacted && !is_last_value(write) })
    };
    writes.iter().filter_map(known).collect()
}

impl Run {
    /// Advances the bucket by one tick, and checks it against the newest metadata.
    pub(super) fn step_bucket(&mut self) -> Result<(), Vec<String>> {
        let Some(tiering) = &self.tiering else { return Ok(()) };
        let now = self.sim.elapsed();
        tiering.bucket.step(now);
        if now.as_millis().is_multiple_of(CHECK_INTERVAL_MS) {
            self.check_bucket()?;
            let idle = self.shared.topics.last().filter(|_| self.plan.has_idle_topic);
            self.tiering().lose_objects(idle.map(|topic| topic.id.get()));
        }
        Ok(())
    }

    fn check_bucket(&mut self) -> Result<(), Vec<String>> {
        let Some(tiering) = &mut self.tiering else { return Ok(()) };
        if tiering.is_rolled_back {
            return Ok(());
        }
        let probes = self.hosts.iter().filter_map(|host| host.probe());
        let newest = probes.max_by_key(|probe| probe.view(|state| state.commands));
        let checked = newest.and_then(|probe| probe.view(|state| tiering.check_state(state)));
        checked.unwrap_or(Ok(())).map_err(|broken| vec![broken])
    }

    /// Waits until the bucket has all records and nothing else, and restores them. Then sets the clocks wrong, and
    /// ends with a second history of the cluster.
    pub(super) fn finish_tiering(&mut self) -> Result<(), Vec<String>> {
        if self.tiering.is_none() {
            return Ok(());
        }
        self.wait_for_nodes("every record is offloaded and evicted", Probe::pending_offload)?;
        self.check_bucket()?;
        self.check_restored(&self.tiering().restored_early, false)?;
        self.check_restored(&self.tiering().restore(), true)?;
        self.wait_for(PROGRESS_TIMEOUT, "unused objects are deleted", |run| run.tiering().unused_object())?;
        self.check_wrong_clock()?;
        let object = if self.tiering().seed.is_multiple_of(2) { self.start_copy() } else { self.return_to_snapshot()? };
        self.check_conflict(&object)
    }

    fn tiering(&self) -> &Tiering {
        self.tiering.as_ref().expect("the run has a bucket")
    }

    /// Checks B3. Unless the restore `is_final`, it may lack a partition or its latest records.
    fn check_restored(&self, restored: &[Restored], is_final: bool) -> Result<(), Vec<String>> {
        for (index, topic) in self.shared.topics.iter().enumerate() {
            let is_meant = |it: &&Restored| (&*it.manifest.topic, it.manifest.index) == split_partition(&topic.name);
            let found = restored.iter().find(is_meant);
            let lost = replicas::gaps(topic.id.get());
            for Known { offset, id, may_be_compacted } in self.known_records(index) {
                // A gap aborts the transactions that are open there, and compaction then removes their records.
                let may_be_aborted = self.plan.features.has(Feature::Compaction) && !lost.is_empty();
                let may_lack = may_be_compacted
                    || may_be_aborted
                    || lost.iter().any(|gap| gap.contains(&offset))
                    || found.map_or(!is_final || topic.has_retention, |Restored { manifest, .. }| {
                        offset < manifest.log_start_offset.0 || offset >= manifest.end.0 && !is_final
                    });
                match found.and_then(|found| found.records.get(&offset)) {
                    Some(stored) if *stored == Some(id) => {}
                    None if may_lack => {}
                    stored => {
                        let name = &topic.name;
                        return Err(vec![format!("B3: offset {offset} of {name} restores as {stored:?}, not {id:?}")]);
                    }
                }
            }
        }
        let records: usize = restored.iter().map(|restored| restored.records.len()).sum();
        trace::note("bucket", format!("{} partitions restore with {records} records", restored.len()));
        Ok(())
    }

    /// Returns the records of a topic whose offset an acknowledgement or, without keys, a read has revealed.
    fn known_records(&self, index: usize) -> Vec<Known> {
        if let Some(clients) = &self.keyed {
            return known_writes(&clients.history(), index);
        }
        let history = self.shared.topics[index].history.borrow();
        let mut known = Vec::new();
        for sent in &history.sent {
            if let Outcome::Acked(Some(offset)) = sent.outcome {
                known.push((offset, sent.id));
            }
        }
        for fetch in &history.fetches {
            if let FetchResult::Records { first, records } = &fetch.answer {
                known.extend((*first..).zip(records).filter_map(|(offset, id)| Some((offset, (*id)?))));
            }
        }
        known.into_iter().map(|(offset, id)| Known { offset, id, may_be_compacted: false }).collect()
    }

    /// Returns the highest sequence number of a committed token.
    fn last_token(&self) -> Option<u64> {
        let tokens = self.hosts.iter().filter_map(|host| host.probe()?.view(|state| state.owner_tokens.current)?);
        tokens.map(|token| token.sequence).max()
    }

    /// Writes what a copy of the cluster would: its token, and an object that this cluster takes for unused. Returns
    /// that object's key.
    fn start_copy(&mut self) -> String {
        let sequence = self.last_token().expect("the cluster has used the bucket") + 1;
        let tiering = self.tiering.as_mut().expect("the run has a bucket");
        let folder = tiering.folder().expect("the cluster has used the bucket");
        let token = format!("{}/{sequence:010}-{:016x}", folder.owner_folder(), 0);
        let object = folder.key(PartitionId(0), ObjectName::Manifest(Attempt { version: 1, nonce: 0 }));
        tiering.bucket.memory.contents().extend([(token, Bytes::new()), (object.clone(), Bytes::new())]);
        tiering.has_copy = true;
        trace::note("bucket", "a copy of the cluster starts");
        object
    }

    /// Checks B2: the cluster keeps an `object` of its other history, and reports the conflict.
    fn check_conflict(&mut self, object: &str) -> Result<(), Vec<String>> {
        let folder = self.tiering().folder().expect("the cluster has used the bucket");
        // Two sweeps would delete the object.
        let time = 3 * DELETE_DELAY;
        let end = self.sim.elapsed() + time;
        self.run_until(time + TICK, "two sweeps have been due", false, |run| run.sim.elapsed() >= end)?;
        match (self.tiering().exists(object), self.tiering().has_conflict(&folder)) {
            (false, _) => Err(vec!["B2: the cluster has deleted an object of its other history".to_owned()]),
            (true, false) => Err(vec!["B2: the cluster has not reported the conflict".to_owned()]),
            (true, true) => Ok(()),
        }
    }
}
