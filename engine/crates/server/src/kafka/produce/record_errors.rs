//! Names the records for which a batch was rejected (KIP-467), so that a producer can tell them from the others.

use std::sync::Arc;

use walrus_common::platform::clock::now_ms;
use walrus_common::records::kafka::{Contents, RecordBatch};
use walrus_partitions::append::rules;

use crate::kafka::connection::Connection;
use crate::kafka::errors::Code;
use crate::kafka::internal_name;
use crate::kafka::messages::records::BatchIndexAndErrorMessage;

/// From this version on, a response has record errors.
pub(super) const RECORD_ERRORS_VERSION: i16 = 8;
/// Maximum number of record errors in a response. A small compressed batch can hold millions of records.
pub(super) const RECORD_ERRORS_MAX: usize = 1000;

impl Connection {
    /// Returns the first `limit` records of a batch that violate the topic's rules in the way that `code` says.
    ///
    /// This reads the batch a second time, so that valid batches pay nothing for it.
    pub(super) async fn find_record_errors(
        &mut self,
        topic: &str,
        index: i32,
        batch: &[u8],
        code: Code,
        limit: usize,
    ) -> Option<Vec<BatchIndexAndErrorMessage<'static>>> {
        let log = Arc::clone(&self.channel.broker.log);
        let rules = log.partitions().get(&internal_name(topic, index)?)?.append_rules();
        let mut batch = RecordBatch::parse(batch).ok()?;
        let is_compressed = batch.is_compressed();
        let now_ms = now_ms();
        let mut errors = Vec::new();
        let visit = |batch_index: i32, record: &Contents| {
            if batch_index == 0 {
                // The validation restarts at the first record if it needs a larger decoder. Discard the errors of the
                // earlier attempt, which would otherwise be listed twice.
                errors.clear();
            }
            let problem = if code == Code::InvalidTimestamp {
                rules::timestamp_problem(&rules, record, now_ms)
            } else {
                rules::record_problem(&rules, record, is_compressed)
            };
            if problem.is_some() && errors.len() < limit {
                errors.push(BatchIndexAndErrorMessage { batch_index, batch_index_error_message: problem });
            }
        };
        let visited = self.validator.visit(log.decoders(), &mut batch, visit).await;
        self.channel.charge_decompression(self.validator.cost(batch.total_bytes()));
        visited.ok().map(|()| errors)
    }
}
