//! A node with one topic, all of whose partitions hold the same small log.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use futures_util::future::join_all;
use tempfile::TempDir;
use walrus_broker::settings::Change;
use walrus_broker::topics;
use walrus_bucket::Bucket;
use walrus_common::counts::skip_gaps;
use walrus_common::platform::Platform;
use walrus_common::platform::clock::now_ms;
use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::{self, Decision, Entry, Producer, RecordBatch};
use walrus_common::types::{Durability, NodeId, Offset, TopicSettings};
use walrus_config::Config;
use walrus_metadata::state::PartitionInfo;
use walrus_partitions::append::{BatchOptions, Payload};
use walrus_partitions::partition::Partition;
use walrus_partitions::read::ReadRequest;
use walrus_partitions::transactions::{Marker, MarkerRequest, TransactionNumber, Verified, prepare, write_markers};
use walrus_partitions::{producer_replay, rollover};
use walrus_store::format::Crc;
use walrus_testkit::process::segment_files;

use self::Step::{End, Plain, Write};
use crate::nodes::{Running, config_in, eventually};

/// One batch, which takes one offset.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// All plain records have the same key.
    Plain,
    /// A transactional record of this producer, with a key of its own.
    Write(i64),
    End(i64, Decision),
}

/// Each kind of marker begins a segment, ends one, and lies in the middle of one. A commit also fills one.
const SEGMENTS: [&[Step]; 5] = [
    &[Plain, Write(1), Write(2), Write(1)],
    &[End(1, Decision::Commit), Plain, Write(1), Write(2), End(2, Decision::Abort)],
    &[End(1, Decision::Commit)],
    &[Write(2), Write(1), End(1, Decision::Abort), End(2, Decision::Commit), Write(2), Write(1), Plain],
    &[End(1, Decision::Abort), Plain, Write(2), End(2, Decision::Commit)],
];

fn steps() -> impl Iterator<Item = (u64, Step)> {
    (0..).zip(SEGMENTS.into_iter().flatten().copied())
}

/// Returns the offsets that a `read_committed` consumer gets from the intact log.
pub fn committed() -> BTreeSet<u64> {
    let marker_after = |offset, id| steps().find(|(at, step)| *at > offset && matches!(step, End(of, _) if *of == id));
    let is_committed = |&(offset, step): &(u64, Step)| match step {
        Plain => true,
        Write(id) => marker_after(offset, id).is_some_and(|(_, marker)| marker == End(id, Decision::Commit)),
        End(..) => false,
    };
    steps().filter(is_committed).map(|(offset, _)| offset).collect()
}

/// Returns what compaction leaves of these offsets.
pub fn compacted(offsets: &BTreeSet<u64>) -> BTreeSet<u64> {
    let plain = steps().filter(|(offset, step)| *step == Plain && offsets.contains(offset));
    let mut superseded: BTreeSet<u64> = plain.map(|(offset, _)| offset).collect();
    superseded.pop_last();
    offsets - &superseded
}

/// Returns a value that names its place. It is long enough for the segments to have several pages.
fn value(partition: usize, offset: u64) -> String {
    format!("{partition:05} {offset:01500}")
}

pub struct Logs {
    pub node: Running,
    dir: TempDir,
}

impl Logs {
    /// Writes and seals the log in each of `count` partitions.
    pub fn write(count: usize) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(dir.path().join("bucket")).expect("a directory");
        let logs = Logs::start(dir);
        let settings = TopicSettings { partitions: Some(count as u32), ..TopicSettings::default() };
        logs.node.client().register("t", settings).expect("is registered");
        let mut steps = steps();
        for segment in SEGMENTS {
            let partitions = logs.partitions();
            logs.node.runtime.block_on(async {
                prepare(logs.node.log(), &partitions).await.expect("is prepared");
                for (offset, step) in steps.by_ref().take(segment.len()) {
                    let appends = partitions.iter().enumerate();
                    join_all(appends.map(|(index, partition)| logs.append(partition, index, offset, step))).await;
                }
            });
            logs.roll_over();
        }
        logs.wait_for_footers();
        logs
    }

    fn start(dir: TempDir) -> Self {
        let config = Config {
            monitor_check_ms: 200,
            remote_storage: Some(bucket_url(&dir)),
            remote_delete_delay_ms: 3_600_000,
            request_timeout_ms: 60_000,
            default_durability: Durability::PageCache,
            ..config_in(&dir.path().join("data"))
        };
        let bucket = Bucket::open(&bucket_url(&dir)).expect("a bucket");
        Logs { node: Running::launch(config, Platform::default(), Some(bucket)), dir }
    }

    /// Restarts the node, and calls `meanwhile` while it is down.
    pub fn restart(self, meanwhile: impl FnOnce()) -> Self {
        drop(self.node);
        meanwhile();
        Logs::start(self.dir)
    }

    async fn append(&self, partition: &Arc<Partition>, index: usize, offset: u64, step: Step) {
        let log = self.node.log();
        let earlier = |is_meant: &dyn Fn(Step) -> bool| steps().filter(|it| it.0 < offset && is_meant(it.1)).count();
        let number = |id| TransactionNumber(earlier(&|step| matches!(step, End(of, _) if of == id)) as u64);
        let key = Some(if step == Plain { Vec::new() } else { offset.to_string().into() });
        let entry = Entry { key, value: Some(value(index, offset).into()), headers: Vec::new() };
        let mut bytes = kafka::from_entries([entry].into_iter(), now_ms());
        let options = BatchOptions::INTERNAL;
        let accepted = match step {
            Plain => {
                let batch = RecordBatch::parse(&bytes).expect("a batch");
                log.append(partition, Payload::Batch { batch, options }).expect("is accepted")
            }
            Write(id) => {
                // The transactional flag; then the producer's id, its epoch and the sequence number.
                bytes[22] |= 16;
                let sequence = earlier(&|other| other == step) as i32;
                bytes[43..57].copy_from_slice(&[&id.to_be_bytes()[..], &[0; 2], &sequence.to_be_bytes()].concat());
                let crc = Crc::of(&bytes[21..]);
                bytes[17..21].copy_from_slice(&crc.to_be_bytes());
                producer_replay::load(log, partition).await.expect("is loaded");
                let verified = Some(Verified { segment: partition.segment_uid().number, number: number(id) });
                let batch = RecordBatch::parse(&bytes).expect("a batch");
                log.append_transactional(partition, batch, log.hash_name("x"), verified, options).expect("is accepted")
            }
            End(id, decision) => {
                let marker = Marker { producer: Producer { id, epoch: 0 }, number: number(id), decision };
                let request = MarkerRequest { segment: partition.last_at(), marker };
                while write_markers(log, NodeId(1), vec![request]).await != [true] {}
                return;
            }
        };
        assert_eq!(accepted.outcome(log, partition).await.rejection, None);
    }

    pub fn infos(&self) -> Vec<PartitionInfo> {
        self.node.context().metadata.view(|state| state.partitions_of("t").cloned().collect())
    }

    /// Returns the partitions in order, once this node leads them.
    fn partitions(&self) -> Vec<Arc<Partition>> {
        let log = self.node.log();
        let led = |info: &PartitionInfo| log.partitions().by_id(info.id).filter(|it| log.leader_offsets(it).is_some());
        self.infos().iter().map(|info| eventually("the node leads", || led(info))).collect()
    }

    pub fn roll_over(&self) {
        self.node.runtime.block_on(rollover::hand_over(self.node.log(), self.partitions()));
    }

    fn wait_for_footers(&self) {
        for (partition, info) in self.partitions().iter().zip(self.infos()) {
            for sealed in info.segments.iter().filter(|segment| segment.is_sealed()) {
                let segment = partition.segment(sealed.uid(info.id)).expect("it is on this node");
                eventually("the footer is written", || segment.summarized_end().expect("is readable"));
            }
        }
    }

    /// Changes the topic's settings, and waits until they have had their `effect` on each partition.
    fn configure(&self, settings: &[(&str, &str)], effect: impl Fn(&PartitionInfo) -> bool) {
        let changes: Vec<_> = settings.iter().map(|(name, value)| Change::set(name, Some(value))).collect();
        self.node.runtime.block_on(topics::configure(self.node.broker(), "t", &changes, false)).expect("is applied");
        for PartitionInfo { id, index, .. } in self.infos() {
            let has_effect = || self.node.context().metadata.view(|state| effect(&state.partitions[&id]));
            eventually(&format!("{settings:?} has its effect on partition {index}"), has_effect);
        }
        self.node.runtime.block_on(self.node.log().wait_reconciled());
    }

    pub fn compact(&self) {
        let is_compacted = |info: &PartitionInfo| {
            info.compaction.claim.is_none() && info.segments.iter().all(|it| it.rewrite > 0 || !it.is_sealed())
        };
        self.configure(&[("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0")], is_compacted);
    }

    pub fn evict(&self) {
        let settings =
            [("cleanup.policy", "delete"), ("remote.storage.enable", "true"), ("local.retention.bytes", "0")];
        self.configure(&settings, |info| info.segments.len() == 1);
    }

    /// Returns the paths of each partition's sealed segments, in order: their objects if they are evicted.
    pub fn files(&self) -> Vec<Vec<PathBuf>> {
        let cluster = self.dir.path().join("bucket").join(&self.node.context().metadata.member().cluster_id);
        let on_disk: BTreeSet<_> = segment_files(&self.dir.path().join("data")).into_iter().collect();
        let of = |info: PartitionInfo| {
            let id = format!("{:016x}", info.id.0);
            let objects =
                cluster.join(&id).read_dir().into_iter().flatten().map(|entry| entry.expect("an entry").path());
            let mut paths: Vec<_> = objects.filter(|path| path.extension().is_some_and(|it| it == "seg")).collect();
            for segment in info.segments.iter().filter(|segment| segment.is_sealed()) {
                let rewrite = if segment.rewrite > 0 { format!("-{}", segment.rewrite) } else { String::new() };
                let name = format!("data/segments/{id}-{:010}{rewrite}.seg", segment.number);
                paths.push(on_disk.get(&self.dir.path().join(name)).expect("the file exists").clone());
            }
            paths.sort();
            paths
        };
        self.infos().into_iter().map(of).collect()
    }

    /// Returns the offsets that a `read_committed` consumer gets from each partition. Waits for the repairs that the
    /// reads cause.
    pub fn read(&self) -> Vec<BTreeSet<u64>> {
        let partitions = self.partitions();
        let mut served = BTreeMap::new();
        while let Some(first) = (0..partitions.len()).find(|index| !served.contains_key(index)) {
            // Any progress restarts the timeout, because one pass over all partitions takes long on a busy machine.
            let served_before = served.len();
            eventually(&format!("partition {first} or a later one can be read"), || {
                for (index, partition) in partitions.iter().enumerate() {
                    if !served.contains_key(&index) {
                        served.extend(self.try_read(index, partition).map(|offsets| (index, offsets)));
                    }
                }
                served.len() > served_before
            });
        }
        served.into_values().collect()
    }

    fn try_read(&self, index: usize, partition: &Arc<Partition>) -> Option<BTreeSet<u64>> {
        let mut served = BTreeSet::new();
        let mut offset = Offset(0);
        let gaps = self.node.context().metadata.view(|state| state.partitions[&partition.id].lost.clone());
        while skip_gaps(offset, &gaps) < partition.offsets().high_watermark {
            let request = ReadRequest { format: RecordFormat::Plain, ..ReadRequest::batches(offset, 1, 1 << 20) };
            let read = self.node.runtime.block_on(self.node.log().read(partition, request)).ok()?.records;
            if read.count > 0 {
                let bytes: Vec<u8> = read.buffers().flat_map(|chunk| chunk.to_vec()).collect();
                assert!(bytes.ends_with(value(index, read.first_offset().0).as_bytes()), "a record has changed");
                served.insert(read.first_offset().0);
            }
            offset = Some(read.next_offset).filter(|next| *next > offset)?;
        }
        Some(served)
    }

    /// Gives up what the objects have lost, as `topic repair --accept-loss` does.
    pub fn accept_loss_of_objects(&self) {
        for partition in self.partitions() {
            let mut offset = 0;
            let repair =
                |offset| self.node.runtime.block_on(self.node.broker().repair_object(&partition.name, offset, true));
            while let Some(object) = eventually("the object is verified", || repair(offset).ok()) {
                offset = object.next_offset.0;
            }
        }
        let storage = self.node.log().remote_storage().expect("a bucket");
        self.infos()
            .iter()
            .for_each(|info| eventually("the manifest has the gap", || storage.repair_of(info.id).is_none()));
    }

    /// Returns the offsets that a restore gets from the bucket for each partition.
    pub fn restore(&self) -> Vec<BTreeSet<u64>> {
        let mut cli = Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
        let output = cli.args(["consume", "t", "--remote", &bucket_url(&self.dir)]).output().expect("it runs");
        // It exits with 6 if it had to read an object without its index.
        assert!(matches!(output.status.code(), Some(0 | 6)), "{}", String::from_utf8_lossy(&output.stderr));
        let mut restored = vec![BTreeSet::new(); self.infos().len()];
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            let (index, offset) = line.split_once(' ').expect("a value");
            restored[index.parse::<usize>().expect("a number")].insert(offset.parse().expect("a number"));
        }
        restored
    }
}

fn bucket_url(dir: &TempDir) -> String {
    format!("file://{}", dir.path().join("bucket").display())
}
