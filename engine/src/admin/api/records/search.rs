//! Searches a topic for records, one partition after another and from old to new.
//!
//! A request does a bounded amount of work and returns a cursor, from which the next one continues. The node keeps no
//! state in between, so each step is authorized again, and an abandoned search costs nothing.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, timeout};
use walrus_common::records::kafka::Filter;
use walrus_common::types::Offset;
use walrus_context::access::Session;
use walrus_context::budget::turns;
use walrus_context::budget::turns::Queue;
use walrus_context::error::BrokerError;

use super::decoding::Decoding;
use super::read::{self, DECODED_BYTES_MAX, Viewer};
use super::{NO_LEADER, Source, TIMEOUT, timed_out};
use crate::admin::api::{Api, PAGE_ROWS};
use crate::admin::routes::{BROWSED_PARTITIONS_MAX, Cursor, Failure, Search};

/// A request starts no read after this time.
const STEP_TIME: Duration = Duration::from_millis(500);

/// The work of one request.
struct Step<'a> {
    search: &'a Search,
    viewer: Viewer,
    cursor: Cursor,
    rows: Vec<Value>,
}

impl Api {
    pub(in crate::admin) async fn search(
        &self,
        session: &Session,
        topic: &str,
        search: &Search,
    ) -> Result<Value, Failure> {
        let range = self.partition_range(topic, search.partitions.clone())?;
        let snapshot = self.snapshot().await;
        let _turn = turns::take(Queue::Searches).await;
        let _searching = self.searching.lock().await;

        let filter = Filter::new(search.key.as_deref().map(str::as_bytes), search.text.as_deref().map(str::as_bytes));
        let cursor = search.cursor.clone().unwrap_or(Cursor::start_of(range.start));
        let end = range.end.min(cursor.partition.saturating_add(BROWSED_PARTITIONS_MAX as u32));
        let viewer = Viewer::for_search(Decoding::new(self.registry.clone(), session), filter);
        let mut step = Step { search, viewer, cursor, rows: Vec::new() };
        let mut errors = Vec::new();

        let started = Instant::now();
        while step.cursor.partition < end {
            let index = step.cursor.partition;
            let problem = match self.source(&snapshot, topic, index, Offset(0)) {
                None => Some("this node has not opened it; try again".to_owned()),
                Some(source) => {
                    if !source.has_leader && step.cursor.offsets.is_none() {
                        errors.push(json!([index, NO_LEADER]));
                    }
                    let result = timeout(TIMEOUT, self.advance(&mut step, &source)).await;
                    result.unwrap_or_else(|_| Err(timed_out())).err().map(|error| error.text.to_string())
                }
            };
            // One unavailable partition must not hide the matches in the others.
            if let Some(problem) = problem {
                errors.push(json!([index, problem]));
                step.cursor = Cursor::start_of(index + 1);
            }

            let is_full = step.rows.len() >= PAGE_ROWS || step.viewer.scanned_bytes() >= DECODED_BYTES_MAX;
            if is_full || started.elapsed() >= STEP_TIME {
                break;
            }
        }

        Ok(json!({
            "rows": step.rows,
            "errors": errors,
            "undecoded": step.viewer.undecoded(),
            "scanned_bytes": step.viewer.scanned_bytes(),
            "partitions_done": step.cursor.partition.saturating_sub(range.start),
            "partitions_total": range.len(),
            "cursor": (step.cursor.partition < range.end).then(|| step.cursor.to_string()),
        }))
    }

    /// Searches the records of one read, and moves the cursor past them.
    async fn advance(&self, step: &mut Step<'_>, source: &Source) -> Result<(), BrokerError> {
        let mut offsets = if let Some(offsets) = &step.cursor.offsets {
            // Retention may have passed the cursor.
            offsets.start.max(source.stored.start)..offsets.end
        } else {
            let start = self.offset_at(source, step.search.since_ms).await?.unwrap_or(source.stored.start);
            start..self.offset_at(source, step.search.until_ms).await?.unwrap_or(source.stored.end)
        };
        if !offsets.is_empty() {
            let count = (PAGE_ROWS - step.rows.len()) as u64;
            let records_max = offsets.end - offsets.start;
            let (found, next) =
                read::scan(&self.broker, &source.partition, &offsets, records_max, count, &mut step.viewer).await?;
            step.rows.extend(found.iter().map(|message| message.describe(source.index)));
            // A read returns nothing if the partition now ends earlier.
            offsets.start = if next > offsets.start { next } else { offsets.end };
        }
        step.cursor = if offsets.is_empty() {
            Cursor::start_of(source.index + 1)
        } else {
            Cursor { partition: source.index, offsets: Some(offsets) }
        };
        Ok(())
    }

    /// Returns the offset of the first record at or after `time_ms`, or the partition's end if there is none.
    async fn offset_at(&self, source: &Source, time_ms: Option<u64>) -> Result<Option<Offset>, BrokerError> {
        let Some(time_ms) = time_ms else { return Ok(None) };
        let found = self.broker.first_since(&source.partition, time_ms, source.stored.end).await?;
        Ok(Some(found.unwrap_or(source.stored.end)))
    }
}
