//! `walrus force-new-cluster --plan`: forms a new cluster from several survivors, which keep their records.
//!
//! With `--keep-nodes` it only writes the plan, so that every survivor can check it before any of them changes.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;

use serde::Serialize;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::{NodeId, SegmentUid};
use walrus_coordinators::internal_topic::TRANSACTIONS;
use walrus_metadata::state::{PartitionInfo, SegmentInfo, State};
use walrus_raft::RecoveryPlan;

use super::{LeftInBucket, Options, check_all_stopped, confirm, read_metadata};
use crate::tools::report::name_of;
use crate::tools::{Outcome, ToolError, open_store};

#[derive(Debug, Serialize)]
struct Report {
    ok: bool,
    node_id: NodeId,
    new_cluster_id: String,
    /// The node now belongs to the new cluster.
    adopted: bool,
    /// Term and index of this node's last Raft entry.
    metadata_term: u64,
    metadata_index: u64,
    removed_nodes: BTreeSet<NodeId>,
    /// Partitions with a segment whose replicas were all on the removed nodes.
    incomplete_partitions: BTreeSet<String>,
    /// Files of segments that the plan does not list.
    orphans: Vec<String>,
    stops_transactions: bool,
    left_in_bucket: Option<LeftInBucket>,
}

/// Writes a plan for the `kept` nodes to `path` or, if there are none, adopts the plan in that file.
pub(in crate::tools) fn run(
    out: &mut impl Write,
    dir: &Path,
    path: &Path,
    kept: &[NodeId],
    options: Options<'_>,
) -> Result<Outcome, ToolError> {
    let is_planning = !kept.is_empty();
    let store = open_store(dir, !options.dry_run)?;
    store.check_consistency()?;
    let record = store.record()?;
    let mut metadata = read_metadata(dir)?;
    let plan = if is_planning {
        // Unlike adoption, this must reject a node whose cluster has already been replaced.
        metadata.check(record.stamp, record.member.as_ref())?;
        metadata.plan(&kept.iter().copied().collect_ordered())?
    } else {
        RecoveryPlan::read(path)?
    };
    metadata.accept(&plan, &record.disk_id)?;
    metadata.check(record.stamp, record.member.as_ref())?;
    check_all_stopped(&metadata, options)?;

    let orphans: Vec<SegmentUid> = store.segments()?.into_iter().filter(|uid| plan.is_older_than(*uid)).collect();
    let state = plan.state();
    let report = Report {
        ok: true,
        node_id: metadata.node_id(),
        new_cluster_id: plan.cluster_id(),
        adopted: !is_planning && !options.dry_run,
        metadata_term: metadata.last_term,
        metadata_index: metadata.last_index,
        removed_nodes: state.declared_dead.clone(),
        incomplete_partitions: state
            .partitions
            .values()
            .filter(|it| lacks_segment(state, it))
            .map(name_of)
            .collect_ordered(),
        orphans: orphans.iter().map(|uid| store.orphan_path(*uid).display().to_string()).collect(),
        stops_transactions: state.topics.contains_key(TRANSACTIONS.name),
        left_in_bucket: LeftInBucket::of(&metadata),
    };
    if !options.json {
        report.print(out)?;
        out.flush()?;
    }
    let conclusion = if options.dry_run {
        "This node can adopt the plan. This was a dry run; nothing was changed."
    } else if is_planning {
        plan.write(path)?;
        "Wrote the plan; nothing else was changed. Every node to keep must adopt it, including this one."
    } else {
        if !options.yes {
            if options.json {
                report.print(&mut io::stderr())?;
            }
            confirm()?;
        }
        orphans.iter().try_for_each(|uid| store.keep_orphan(*uid))?;
        metadata.adopt(plan)?;
        "Adopted the plan. Start this node once the others have adopted it too."
    };
    if options.json {
        writeln!(out, "{}", serde_json::to_value(&report).map_err(io::Error::from)?)?;
    } else {
        writeln!(out, "{conclusion}")?;
    }
    Ok(Outcome::Success)
}

fn lacks_segment(state: &State, partition: &PartitionInfo) -> bool {
    let is_lost = |segment: &SegmentInfo| {
        segment.replicas.iter().all(|replica| !state.exists(replica) || state.declared_dead.contains(&replica.node_id))
    };
    partition.segments.count_by_replicas(is_lost) > 0
}

impl Report {
    fn print(&self, out: &mut impl Write) -> io::Result<()> {
        let Report { node_id, new_cluster_id, metadata_term: term, metadata_index: index, .. } = self;
        writeln!(out, "Node {node_id} has the metadata up to term {term}, entry {index}.")?;
        writeln!(out, "New cluster: {new_cluster_id}")?;
        let removed: Vec<String> = self.removed_nodes.iter().map(NodeId::to_string).collect();
        writeln!(out, "Nodes to remove, with their data: {}", removed.join(", "))?;
        for partition in &self.incomplete_partitions {
            writeln!(out, "  LOST: segments of {partition} that only those nodes held")?;
        }
        for file in &self.orphans {
            writeln!(out, "A segment that the plan does not list will be kept only in {file}")?;
        }
        writeln!(out, "Every partition may lack its latest records, and continues after a gap.")?;
        writeln!(out, "Readers stop at each partition's gap until you run `walrus-cli cluster accept-loss`.")?;
        if self.stops_transactions {
            writeln!(out, "Transactions resume only after `walrus-cli cluster accept-transaction-loss`.")?;
        }
        self.left_in_bucket.iter().try_for_each(|left| left.print(out))
    }
}
