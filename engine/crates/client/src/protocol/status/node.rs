//! What only a node itself knows. Nodes send these types to each other and to clients.
//!
//! Their readers ignore unknown fields, so that a client keeps working with a later release. A report changes no state,
//! so a node that drops a field cannot diverge from the others. A new variant still needs a new feature level.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_common::level::is_default;
use walrus_common::types::{HandoverCause, Pressure};

use super::{FailingRecords, JobKind};

/// The state of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The release that the node runs.
    pub version: String,
    /// Why the node does not serve requests.
    pub not_ready: Option<String>,
    /// Index of the last applied Raft entry.
    pub applied: u64,
    /// `None` if the lease does not expire, as in a single-node cluster.
    pub lease_remaining_ms: Option<u64>,
    /// Time since the node started.
    pub uptime_ms: u64,
    /// Number of open client connections.
    pub connections: u64,
    /// Records that the node has accepted as a leader.
    pub records_in: u64,
    /// Bytes read from clients.
    pub bytes_in: u64,
    /// Bytes written to clients.
    pub bytes_out: u64,
    /// Free space on the data directory's device.
    pub free_bytes: u64,
    /// The disk rejects writes.
    pub disk_write_blocked: bool,
    /// The cause of that and its remedy, unless the disk is simply full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_error: Option<String>,
    /// The longest time for which one transaction has held back a partition that the node leads.
    pub stalled_ms: u64,
    /// Number of transaction coordinators that have lost records.
    pub damaged_coordinators: u64,
    /// Why the node cannot use remote storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tiering_problem: Option<String>,
    /// The partition that `stalled_ms` refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_partition: Option<String>,
    /// The certificates that have expired, or whose issuer has: `ca`, `node`, `listener` or `client_ca`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expired_certificates: Vec<String>,
    /// Number of local replicas whose files cannot be opened.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unreadable_replicas: u64,
    /// The requests and background jobs that keep failing on this node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing: Vec<FailingRequest>,
    /// The records that keep failing in the share groups that this node coordinates.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing_records: Vec<FailingRecords>,
    /// The size of the node's replicas.
    pub stored_bytes: u64,
    /// The memory from which the node derives its budgets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub memory_limit_bytes: u64,
    /// How close the node is to slowing its writers or to running out of space.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pressure: Pressure,
    /// Number of segments that the node has ended early on request since it started.
    #[serde(default, skip_serializing_if = "is_default")]
    pub handovers: BTreeMap<HandoverCause, u64>,
}

impl NodeReport {
    /// Removes the names of the partitions and groups that a user may not describe. The problems remain.
    pub fn redact(&mut self, shows_partition: impl Fn(&str) -> bool, shows_group: impl Fn(&str) -> bool) {
        if self.stalled_partition.as_deref().is_some_and(|name| !shows_partition(name)) {
            self.stalled_partition = None;
        }
        for records in &mut self.failing_records {
            records.example.take_if(|it| !shows_partition(&it.partition) || !shows_group(&it.group));
        }
        for failing in &mut self.failing {
            if !failing.partition.as_deref().is_none_or(&shows_partition)
                || !failing.group.as_deref().is_none_or(&shows_group)
            {
                *failing = FailingRequest::unnamed(failing.kind, failing.count);
            }
        }
    }
}

/// What a request does with a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RequestKind {
    /// Reads records, for a client or for the broker.
    Read,
    /// Appends records.
    Write,
    /// Uploads sealed segments to the bucket.
    Offload,
    /// Delivers a share group's dead records to its dead-letter topic.
    Deliver,
    /// Any other background job.
    Job(JobKind),
}

/// A request that has failed again and again, and still does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingRequest {
    /// What fails.
    pub kind: RequestKind,
    /// Number of partitions that this entry stands for. It is 1 if the entry names its partition.
    pub count: u64,
    /// `None` if too many partitions fail to list them all, the user may not describe this one, or the
    /// work concerns no partition.
    pub partition: Option<String>,
    /// The share group of a delivery.
    pub group: Option<String>,
    /// The offset of a read.
    pub offset: Option<u64>,
    /// The last error.
    pub error: Option<String>,
}

impl FailingRequest {
    /// Returns an entry for `count` partitions that names none of them.
    pub fn unnamed(kind: RequestKind, count: u64) -> Self {
        FailingRequest { kind, count, partition: None, group: None, offset: None, error: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_with_the_fields_of_a_later_release_can_be_read() {
        let failing = vec![FailingRequest::unnamed(RequestKind::Read, 2)];
        let report = NodeReport { applied: 1, failing, ..NodeReport::default() };
        let mut json = serde_json::json!(report);
        json["later"] = 1.into();
        json["failing"][0]["later"] = 1.into();
        assert_eq!(NodeReport::deserialize(json).expect("is read"), report);
    }
}
