//! `walrus verify`: checks every checksum of a data directory, and compares its segments with its metadata.

use std::collections::HashMap;
use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;

use serde_json::json;
use walrus_common::types::SegmentUid;
use walrus_metadata::state::{PartitionInfo, Phase, Replica, SegmentInfo, State};
use walrus_raft::{MetadataError, StoppedMetadata};
use walrus_store::inspect::{Finding, SegmentScan, StoppedStore, StoreRecord};

use super::report::{Problem, locate};
use super::{Outcome, ToolError, cannot_read, open_store};

pub(super) fn run(out: &mut impl Write, dir: &Path, json: bool) -> Result<Outcome, ToolError> {
    let store = open_store(dir, false)?;
    let record = store.record().ok();
    let mut findings = store.verify_control_files();
    let metadata = verify_metadata(&dir.join("metadata"), record.as_ref(), &mut findings);
    let uids = store.segments().unwrap_or_else(|error| {
        findings.push(Finding::damage(&dir.join("segments"), error.to_string()));
        Vec::new()
    });
    if let Some(uid) = metadata.as_ref().and_then(|metadata| metadata.first_unknown(uids.iter().copied())) {
        findings.push(Finding::damage(&dir.join("metadata/log"), format!("the file is older than segment {uid}")));
    }
    let mut problems: Vec<Problem> = findings.into_iter().map(|finding| Problem::new(finding, None)).collect();

    let mut scans = HashMap::new();
    for uid in uids {
        let path = store.segment_path(uid);
        let scan = match store.open_segment(&path).and_then(|file| file.scan(|_, _, _| Ok(()))) {
            Ok(scan) => scan,
            // That says nothing about the data.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(cannot_read(&path, &error)),
            Err(error) => {
                let findings = vec![Finding::damage(&path, format!("failed to read: {error}"))];
                SegmentScan { findings, ..SegmentScan::default() }
            }
        };
        let segment = metadata.as_ref().and_then(|metadata| locate(&metadata.state, uid));
        problems.extend(scan.findings.iter().map(|finding| Problem::new(unless_given_up(finding, segment), segment)));
        scans.insert(uid, scan);
    }

    if let Some((metadata, record)) = metadata.as_ref().zip(record) {
        let local = Replica { node_id: metadata.node_id(), disk_id: record.disk_id };
        problems.extend(short_replicas(&store, &metadata.state, &local, &scans));
    }

    let total = |field: fn(&SegmentScan) -> u64| scans.values().map(field).sum::<u64>();
    let batches = total(|it| it.batches);
    let records = total(|it| it.records.saturating_sub(it.placeholders));
    let bytes = total(|it| it.bytes);
    let segments = scans.len();
    let damaged = problems.iter().filter(|problem| problem.is_damage()).count();

    if json {
        let report = json!({
            "ok": damaged == 0,
            "node_id": metadata.as_ref().map(StoppedMetadata::node_id),
            "cluster_id": metadata.as_ref().map(StoppedMetadata::cluster_id),
            "segments": segments,
            "batches": batches,
            "records": records,
            "bytes": bytes,
            "problems": problems,
        });
        writeln!(out, "{report}")?;
    } else {
        problems.iter().try_for_each(|problem| writeln!(out, "{problem}"))?;
        writeln!(out, "Checked {segments} segment files with {records} records in {batches} batches ({bytes} bytes).")?;
        if damaged == 0 {
            writeln!(out, "No damage found.")?;
        } else {
            writeln!(out, "Damage found: {damaged}. See \"Verify a data directory\" in docs/runbooks.md.")?;
        }
    }
    Ok(Outcome::of(damaged > 0))
}

/// Reads the metadata, and adds what is wrong with it to `findings`.
fn verify_metadata(dir: &Path, record: Option<&StoreRecord>, findings: &mut Vec<Finding>) -> Option<StoppedMetadata> {
    let metadata = match StoppedMetadata::read(dir) {
        Ok(Some(metadata)) => metadata,
        Ok(None) => {
            let is_damage = record.is_none_or(|record| record.member.is_some());
            let problem = if is_damage { "the file is missing" } else { "the node has not joined a cluster yet" };
            findings.push(Finding { is_damage, ..Finding::damage(&dir.join("cluster.json"), problem) });
            return None;
        }
        Err(errors) => {
            findings.extend(errors.iter().map(|error| Finding::damage(dir, error.to_string())));
            return None;
        }
    };
    let Some(record) = record else { return Some(metadata) };
    if metadata.is_log_torn {
        // Only a crash can leave a torn write.
        let finding =
            Finding::damage(&dir.join("log"), "the last record is incomplete or corrupt; a broker discards it");
        findings.push(Finding { is_damage: record.ended_cleanly, ..finding });
    }
    if let Err(error) = metadata.check(record.stamp, record.member.as_ref()) {
        let is_damage = !matches!(error, MetadataError::Claimed { .. } | MetadataError::Superseded { .. });
        findings.push(Finding { is_damage, ..Finding::damage(dir, error.to_string()) });
    }
    Some(metadata)
}

/// Turns damage into a warning if it lies past the end at which the segment was cut after a loss.
fn unless_given_up(finding: &Finding, segment: Option<(&PartitionInfo, &SegmentInfo)>) -> Finding {
    let is_past_end = |(records, (_, segment)): (&Range<u64>, (_, &SegmentInfo))| {
        segment.sealed_end().is_some_and(|end| segment.base_offset + records.start >= end)
    };
    let is_given_up = finding.records.as_ref().zip(segment).is_some_and(is_past_end);
    Finding { is_damage: finding.is_damage && !is_given_up, ..finding.clone() }
}

/// Returns the local replicas that have fewer records than the metadata, or their fence entry, says.
fn short_replicas(
    store: &StoppedStore,
    state: &State,
    local: &Replica,
    scans: &HashMap<SegmentUid, SegmentScan>,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    // The check of the control files reports an error.
    let minimum_lengths = store.minimum_lengths().unwrap_or_default();
    for partition in state.partitions.values() {
        for segment in partition.segments.iter().filter(|segment| segment.replicas.contains(local)) {
            let uid = segment.uid(partition.id);
            let count = match segment.phase {
                Phase::Sealed { count, .. } => count,
                // A power failure takes the records that were not fsynced, and the next start reports that.
                _ if store.has_lost_page_cache() => 0,
                _ => minimum_lengths.get(&uid).copied().unwrap_or(0),
            };

            let scan = scans.get(&uid);
            let held = scan.map_or(0, |scan| scan.records);
            let is_reported = |finding: &Finding| finding.records.as_ref().is_some_and(|records| records.end >= count);
            if held >= count || scan.is_some_and(|scan| scan.findings.iter().any(is_reported)) {
                continue;
            }

            let is_damage = !segment.incomplete.contains(&local.node_id);
            let problem = match (is_damage, scan) {
                (false, _) => "the replica has not been repaired yet",
                (true, None) => "the file is missing",
                (true, Some(_)) => "the file lacks the last records of its segment",
            };
            let finding = Finding::damage(&store.segment_path(uid), problem);
            let finding = Finding { is_damage, records: Some(held..count), ..finding };
            problems.push(Problem::new(finding, Some((partition, segment))));
        }
    }
    problems
}
