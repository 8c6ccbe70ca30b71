//! `fetch`: prints the records of one partition, read over the text protocol.

use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::Value;
use walrus_client::protocol::{ErrorCode, Retry, SeekTo};
use walrus_client::{Reader, ReaderConfig};
use walrus_metadata::state::Loss;

use super::{bad_offset, parse_offset};
use crate::failure::Failure;
use crate::output::is_stdout_closed;
use crate::session::Session;

/// How long to wait for a partition leader when only it knows the answer. See [`Failure::NoLeader`].
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// A partition's offset gaps, as of the last `STATE`.
#[derive(Default, Deserialize)]
struct Gaps {
    possible_loss: Vec<Loss>,
    /// The high watermark at that time.
    next_offset: u64,
}

impl Session {
    /// Prints records up to the current high watermark. With `follow`, keeps printing new ones.
    pub(super) fn fetch(
        &mut self,
        topic: &str,
        offset: &str,
        max_records: Option<u64>,
        follow: bool,
    ) -> Result<(), Failure> {
        self.interrupted.store(false, Ordering::Relaxed);
        let (offset, end) = self.resolve_offset(topic, offset)?;
        let mut left = max_records.unwrap_or(u64::MAX);
        let mut expected = offset;
        let mut gaps = Gaps::default();
        let wait = if follow { Duration::from_millis(250) } else { Duration::ZERO };
        let config = ReaderConfig { offset, max_records: left, wait, ..ReaderConfig::default() };
        let mut reader = Reader::open(self.config.clone(), topic, config)?;
        let mut out = BufWriter::with_capacity(256 << 10, io::stdout().lock());

        while left > 0 && !self.interrupted.load(Ordering::Relaxed) {
            let batch = match reader.next_batch() {
                // The reader's position is unchanged, so retrying skips nothing.
                Err(error) if follow && error.code().is_some_and(|code| code.retry() == Retry::Safe) => {
                    self.output.note(&format!("{error}; trying again"));
                    std::thread::sleep(wait);
                    continue;
                }
                Err(error) if matches!(error.code(), None | Some(ErrorCode::Timeout | ErrorCode::Corrupt)) => {
                    self.output.note(&format!("failed to read offset {expected} of `{topic}`"));
                    return Err(error.into());
                }
                batch => batch?,
            };
            // An empty reply that advances has skipped markers, aborted records or compacted offsets.
            if batch.next_offset <= expected && !follow {
                break;
            }

            let first = batch.first_offset();
            if first > expected {
                self.report_gaps(topic, expected..first, &mut gaps);
            }
            for (index, record) in batch.records.iter().enumerate().take(usize::try_from(left).unwrap_or(usize::MAX)) {
                self.output.record(&mut out, Some(first + index as u64), record)?;
            }
            left = left.saturating_sub(batch.records.len());
            expected = batch.next_offset;

            // Stop at the original end, or a busy partition would be read forever.
            if !follow && end.is_some_and(|end| expected >= end) {
                break;
            }
            // When following, show each record immediately.
            if follow {
                out.flush()?;
                if batch.records.is_empty() && is_stdout_closed() {
                    break;
                }
            }
        }
        Ok(out.flush()?)
    }

    /// Reports the lost records among offsets that a reply has skipped. The others are harmless.
    fn report_gaps(&mut self, topic: &str, skipped: Range<u64>, gaps: &mut Gaps) {
        if gaps.next_offset < skipped.end {
            let Some(current) = self.state(topic).ok().and_then(|state| serde_json::from_value(state).ok()) else {
                let from = skipped.start;
                let next = skipped.end;
                let text =
                    format!("skipped from offset {from} to {next}; the records may be lost, aborted or compacted");
                return self.output.note(&text);
            };
            *gaps = current;
        }

        for gap in gaps.possible_loss.iter().filter(|gap| gap.from.0 < skipped.end && gap.next.0 > skipped.start) {
            let from = gap.from.0.max(skipped.start);
            let next = gap.next;
            self.output.note(&format!("records from offset {from} on may be lost; the next one is at offset {next}"));
        }
    }

    /// Returns the start offset, and the partition's high watermark if its leader reported one.
    fn resolve_offset(&mut self, topic: &str, offset: &str) -> Result<(u64, Option<u64>), Failure> {
        let (state, offset) = match parse_offset(offset).ok_or_else(|| bad_offset(offset))? {
            // Ignore a failure here. The reader will fail too, with a better message.
            SeekTo::Offset(offset) => (self.state(topic).unwrap_or_default(), Ok(offset)),
            SeekTo::First => (self.state(topic)?, Err("first_offset")),
            SeekTo::Last => match self.state_from_leader(topic)? {
                state if state["last_stable_offset"].is_null() => (state, Err("next_offset")),
                state => (state, Ok(self.client()?.last_offset(topic)?)),
            },
            SeekTo::Time(_) => {
                return Err(Failure::Usage("`fetch` needs an offset; to start at a time, use `seek`".into()));
            }
        };
        let offset = offset.or_else(|field| {
            let missing = || Failure::Usage(format!("the broker's STATE has no {field}; give a numeric offset"));
            state[field].as_u64().ok_or_else(missing)
        })?;
        Ok((offset, state["next_offset"].as_u64().filter(|_| state["from_leader"] != false)))
    }

    fn state(&mut self, topic: &str) -> Result<Value, Failure> {
        Ok(serde_json::from_str(self.client()?.state(topic)?).unwrap_or_default())
    }

    /// Returns the `STATE` reported by the leader. Other nodes may know only where the open segment begins, not where
    /// it ends.
    fn state_from_leader(&mut self, topic: &str) -> Result<Value, Failure> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            let state = self.state(topic)?;
            if state["from_leader"] != false {
                return Ok(state);
            }
            if Instant::now() > deadline {
                return Err(Failure::NoLeader { topic: topic.into() });
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}
