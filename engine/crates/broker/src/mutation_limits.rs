//! Keeps a user from growing the metadata without a limit. `docs/quotas-and-audit.md` lists what counts.

use walrus_common::types::TopicSettings;
use walrus_context::access::{Operation, Resource, Session};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::TopicConfig;

use super::Broker;

/// The lowest `segment_entries` that an ordinary user may choose.
const SEGMENT_ENTRIES_MIN: u64 = 100_000;

impl Broker {
    /// Waits until the client may make `count` metadata changes. The caller must hold no lock or permit.
    pub(crate) async fn admit_mutations(&self, count: u32) {
        self.quota_usage.admit_mutations(&self.context, count).await;
    }

    /// Waits until the client may create `count` partitions. Checks the partition limits first, because every attempt
    /// is charged to the client's rate of metadata changes. A client that retried a hopeless request would be throttled
    /// more and more, and would time out instead of seeing the error.
    pub(crate) async fn admit_partitions(&self, owner: Option<&str>, count: u32) -> Result<(), BrokerError> {
        if owner.is_some() {
            self.partition_limit.check(&self.log, owner, count).await?;
        }
        self.admit_mutations(count).await;
        Ok(())
    }

    /// Waits until the client may change one partition, or all partitions of a topic.
    pub async fn admit_mutations_of(&self, name: &str) {
        let topic = self.log.partitions().get(name).filter(|_| !name.contains('/'));
        self.admit_mutations(topic.map_or(1, |topic| topic.partitions())).await;
    }

    /// Rejects segments so small that a few bytes would cost a Raft entry, a file, and memory on every node.
    pub(crate) fn check_segment_limits(&self, session: &Session, settings: TopicSettings) -> Result<(), BrokerError> {
        let entries = SEGMENT_ENTRIES_MIN.min(self.context.config.segment_entries);
        let bytes = TopicConfig::SMALL_SEGMENT_BYTES.min(self.context.config.segment_bytes);
        let is_small = settings.segment_entries.is_some_and(|asked| asked < entries)
            || settings.segment_bytes.is_some_and(|asked| asked < bytes);
        if !is_small || session.allows(Operation::AlterConfigs, Resource::Cluster) {
            return Ok(());
        }
        let text = format!(
            "segments of under {entries} records or {bytes} bytes need AlterConfigs on the cluster; choose larger \
             ones, or ask an administrator to create the topic"
        );
        Err(BrokerError::new(ErrorKind::BadRequest, text))
    }
}

/// Returns the number of metadata changes that new settings cause. Some make every partition roll over.
pub(crate) fn cost_of_settings(old: &TopicConfig, new: &TopicConfig) -> u32 {
    let fixed = |config: &TopicConfig| (config.effective_durability(), config.effective_rules().min_replicas);
    let rolls_over = fixed(old) != fixed(new) || new.effective_segment_bytes() < old.effective_segment_bytes();
    if rolls_over { new.partitions } else { 1 }
}
