//! `walrus force-new-cluster`: makes a surviving node the only member of a new cluster. To keep several nodes, see
//! [`keep_nodes`].
//!
//! Only the metadata is replaced, and nothing is written before the operator has confirmed. The new cluster has a new
//! cluster id, so the old nodes cannot connect to it. An old node that reaches one of its nodes stops permanently, so
//! that the old nodes do not go on serving as a second cluster.

pub(super) mod keep_nodes;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;

use serde::Serialize;
use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_common::types::{NodeId, SegmentUid};
use walrus_coordinators::internal_topic::TRANSACTIONS;
use walrus_metadata::state::{Holdings, Remains, State};
use walrus_raft::StoppedMetadata;
use walrus_security::tls::{Tls, TlsPaths};
use walrus_store::inspect::StoppedStore;

use super::report::{Problem, Span, name_of};
use super::{Outcome, ToolError, cannot_read, open_store};

#[derive(Debug, Clone, Copy)]
pub(super) struct Options<'a> {
    pub(super) security_dir: Option<&'a Path>,
    pub(super) dry_run: bool,
    pub(super) yes: bool,
    pub(super) json: bool,
}

/// What the new cluster keeps and loses.
#[derive(Debug, Serialize)]
struct Report {
    ok: bool,
    node_id: NodeId,
    cluster_id: String,
    /// `None` unless the new cluster was formed.
    new_cluster_id: Option<String>,
    /// Term and index of the last Raft entry. Compared in that order, they tell which survivor has the newest metadata.
    metadata_term: u64,
    metadata_index: u64,
    removed_nodes: Vec<NodeId>,
    records: u64,
    partitions: Vec<PartitionReport>,
    /// Files with records of segments that the survivor's metadata does not list.
    orphans: Vec<String>,
    /// Problems in the journal or the fence entries, which may have cost records.
    problems: Vec<Problem>,
    /// The transaction coordinators will find a gap in their logs, and wait for `accept-transaction-loss`.
    stops_transactions: bool,
    left_in_bucket: Option<LeftInBucket>,
}

/// What the old cluster has offloaded. The new one has another folder in the bucket, and never touches the old one.
#[derive(Debug, Serialize)]
struct LeftInBucket {
    /// The old cluster's id.
    folder: String,
    /// The topics with evicted records, which the new cluster lacks.
    evicted_topics: BTreeSet<String>,
}

impl LeftInBucket {
    /// Returns `None` if nothing was offloaded. `metadata` must still be that of the old cluster.
    fn of(metadata: &StoppedMetadata) -> Option<Self> {
        let partitions = || metadata.state.partitions.values();
        let evicted = partitions().filter(|info| info.evicted().is_some());
        partitions().any(|info| info.offloaded.is_some()).then(|| LeftInBucket {
            folder: metadata.cluster_id(),
            evicted_topics: evicted.map(|info| info.topic.clone()).collect_ordered(),
        })
    }

    fn print(&self, out: &mut impl Write) -> io::Result<()> {
        let LeftInBucket { folder, evicted_topics } = self;
        writeln!(out, "The new cluster forgets what is in the bucket, and never deletes the old folder, {folder}.")?;
        for topic in evicted_topics {
            writeln!(out, "  ONLY IN THE BUCKET: the evicted records of {topic}")?;
        }
        writeln!(out, "To restore a topic from there under a new name, run this with the URL of --remote-storage:")?;
        writeln!(out, "  walrus-cli topic restore TOPIC --remote URL/{folder} --as NEW_NAME")
    }
}

#[derive(Debug, Serialize)]
struct PartitionReport {
    partition: String,
    records: u64,
    /// Offsets of acknowledged records that the survivor does not hold.
    lost: Vec<Span>,
    /// Offsets that the old cluster may have assigned. New records start at its end.
    possibly_lost: Span,
}

pub(super) fn run(out: &mut impl Write, dir: &Path, options: Options<'_>) -> Result<Outcome, ToolError> {
    let store = open_store(dir, !options.dry_run)?;
    store.check_consistency()?;
    let record = store.record()?;
    let mut metadata = read_metadata(dir)?;
    metadata.check(record.stamp, record.member.as_ref())?;
    let node_id = metadata.node_id();
    let cluster_id = metadata.cluster_id();
    let others = metadata.other_members();
    if others.is_empty() && metadata.state.nodes.contains_key(&node_id) {
        return Err(rejected(&format!("node {node_id} is already the only member of its cluster; start it as usual")));
    }
    check_all_stopped(&metadata, options)?;

    let held = holdings(&store)?;
    let is_orphan = |uid: &SegmentUid| held.files[uid].0 > 0 && metadata.state.is_older_than(*uid);
    let orphans: Vec<SegmentUid> = held.files.keys().copied().filter(is_orphan).collect();
    let left_in_bucket = LeftInBucket::of(&metadata);
    let remains = metadata.keep_only_this_node(record.disk_id, &held).ok_or_else(no_metadata)?;
    let mut report = Report {
        ok: true,
        node_id,
        cluster_id,
        new_cluster_id: None,
        metadata_term: metadata.last_term,
        metadata_index: metadata.last_index,
        removed_nodes: others,
        records: remains.iter().map(|remains| remains.records).sum(),
        partitions: remains.iter().map(|remains| PartitionReport::new(&metadata.state, remains)).collect(),
        orphans: orphans.iter().map(|uid| store.orphan_path(*uid).display().to_string()).collect(),
        problems: store.verify_control_files().into_iter().map(|finding| Problem::new(finding, None)).collect(),
        stops_transactions: metadata.state.topics.contains_key(TRANSACTIONS.name),
        left_in_bucket,
    };
    report.partitions.sort_cold_by(|a, b| a.partition.cmp(&b.partition));

    if !options.json {
        report.print(out)?;
        out.flush()?;
    }

    if !options.dry_run {
        if !options.yes {
            if options.json {
                report.print(&mut io::stderr())?;
            }
            confirm()?;
        }
        orphans.iter().try_for_each(|uid| store.keep_orphan(*uid))?;
        report.new_cluster_id = Some(metadata.write_new_cluster()?);
    }

    match &report.new_cluster_id {
        _ if options.json => writeln!(out, "{}", serde_json::to_value(&report).map_err(io::Error::from)?)?,
        Some(id) => writeln!(out, "Formed cluster {id}. Start this node, then the others with empty directories.")?,
        None => writeln!(out, "This was a dry run; nothing was changed.")?,
    }
    Ok(Outcome::Success)
}

fn read_metadata(dir: &Path) -> Result<StoppedMetadata, ToolError> {
    let metadata = StoppedMetadata::read(&dir.join("metadata")).map_err(|mut errors| errors.swap_remove(0))?;
    metadata.ok_or_else(no_metadata)
}

fn no_metadata() -> ToolError {
    rejected("this node has no metadata that lists it as a member; use another surviving node")
}

/// Fails if another node of the old cluster may be running, except in a dry run.
fn check_all_stopped(metadata: &StoppedMetadata, options: Options<'_>) -> Result<(), ToolError> {
    let paths = options.security_dir.map(|dir| TlsPaths { dir: dir.to_owned(), listener: None, client_ca: None });
    let tls = paths.map(Tls::load).transpose().map_err(|error| rejected(&error.to_string()))?;
    if !options.dry_run {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let running = runtime.block_on(metadata.running_member(tls)).map_err(|error| {
            rejected(&format!(
                "a node of this cluster may be running; nothing was changed. Stop all nodes first, and give this \
                 command the same --security-dir as the node, if any. {error}"
            ))
        })?;
        if let Some(running) = running {
            return Err(rejected(&format!(
                "node {running} of this cluster is running; nothing was changed. If a majority can run, start this \
                 node as usual. Otherwise stop all nodes first"
            )));
        }
    }
    Ok(())
}

fn rejected(reason: &str) -> ToolError {
    ToolError::Rejected(reason.to_owned())
}

/// Counts the records in each segment file. A file with a footer is not read, because reading all data can take hours.
fn holdings(store: &StoppedStore) -> Result<Holdings, ToolError> {
    let mut held = Holdings { fenced: store.fenced_segments()?.into_iter().collect_ordered(), ..Holdings::default() };
    for uid in store.segments()? {
        let path = store.segment_path(uid);
        let size = store.open_segment(&path).and_then(|file| match file.footer {
            Some(footer) => Ok((footer.count, footer.data_end)),
            None => file.scan(|_, _, _| Ok(())).map(|scan| (scan.records, scan.bytes)),
        });
        let remedy = |error| rejected(&format!("{}; to give up its records, move it away", cannot_read(&path, &error)));
        held.files.insert(uid, size.map_err(remedy)?);
    }
    Ok(held)
}

fn confirm() -> Result<(), ToolError> {
    write!(io::stderr(), "This cannot be undone. Type `yes` to form the new cluster: ")?;
    let mut answer = String::new();
    if io::stdin().read_line(&mut answer)? == 0 {
        writeln!(io::stderr())?;
    }
    if answer.trim() == "yes" {
        Ok(())
    } else {
        Err(rejected("cancelled; nothing was changed. --yes skips the question"))
    }
}

impl PartitionReport {
    fn new(state: &State, remains: &Remains) -> Self {
        let mut lost: Vec<Span> =
            remains.missing.iter().map(|loss| Span { from: loss.from.0, next: loss.next.0 }).collect();
        let possibly_lost = lost.pop().expect("every partition ends with a gap");
        let partition = name_of(&state.partitions[&remains.partition_id]);
        PartitionReport { partition, records: remains.records, lost, possibly_lost }
    }
}

impl Report {
    fn print(&self, out: &mut impl Write) -> io::Result<()> {
        let Report { node_id, cluster_id, metadata_term: term, metadata_index: index, records, .. } = self;
        writeln!(out, "Node {node_id} of cluster {cluster_id} has the metadata up to term {term}, entry {index}.")?;
        let removed: Vec<String> = self.removed_nodes.iter().map(NodeId::to_string).collect();
        writeln!(out, "Nodes to remove, with their data: {}", removed.join(", "))?;
        writeln!(out, "Records to keep: {records}\n")?;
        for PartitionReport { partition, records, lost, possibly_lost: Span { from, next } } in &self.partitions {
            writeln!(out, "{partition}: keeps {records}; may lack offsets from {from} on; continues at {next}")?;
            lost.iter().try_for_each(|offsets| writeln!(out, "  LOST: offsets {offsets}"))?;
        }
        self.problems.iter().try_for_each(|problem| writeln!(out, "{problem}"))?;
        for file in &self.orphans {
            writeln!(out, "Records of a segment that the metadata does not list will be kept only in {file}")?;
        }
        writeln!(out, "\nTopics, settings and committed offsets that changed without this node are missing too.")?;
        writeln!(out, "Readers stop at each partition's gap until you run `walrus-cli cluster accept-loss`.")?;
        if self.stops_transactions {
            writeln!(out, "Transactions resume only after `walrus-cli cluster accept-transaction-loss`.")?;
        }
        self.left_in_bucket.iter().try_for_each(|left| left.print(out))
    }
}
