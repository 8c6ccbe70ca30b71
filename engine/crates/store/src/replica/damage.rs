//! Finds the extent of damage in a replica, and covers records that no copy has with placeholders.
//!
//! ```text
//! damaged   │ 0..40 │▒▒▒▒▒▒▒▒▒▒▒▒▒▒▒▒▒▒▒▒▒│ 90..120 │
//! covered   │ 0..40 │ placeholder 40..90  │ 90..120 │
//! ```
//! Placeholders take exactly the bytes of the batches that they replace. Every other batch therefore has the same
//! position in all copies, and the file is valid again, so that it can be copied, offloaded and compacted.

use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::raw_batches::{BatchError, position_of};
use crate::format::{BatchHeader, DATA_START};
use crate::recovery::scan::Window;
use crate::segment::read::failed;
use crate::{Segment, StoreError, recovery};

/// The usual size of a placeholder that the index does not limit. Each is read and copied as a whole.
const PLACEHOLDER_BYTES: u64 = 1 << 20;

/// The start of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Boundary {
    /// Index of its first record.
    pub index: u64,
    /// Its position in the file.
    pub position: u64,
}

/// What a replica has around one record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Examined {
    /// The damaged records from the preceding index entry up to `next`, or up to the end.
    pub damaged: Vec<Range<u64>>,
    /// The intact batch that holds the record, or else the first one after it. `None` if there is none.
    pub next: Option<Boundary>,
}

impl Segment {
    /// Verifies the batches around the record `from`, as the device has them. Afterwards, the intact ones can be read
    /// even if a header before them is damaged. Blocks on I/O.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, which says nothing about its contents. A missing file has no records.
    pub fn examine(&self, from: u64) -> Result<Examined, StoreError> {
        let inner = self.inner();
        let file = match inner.shared.files.get(inner.spec.uid) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Examined::default()),
            opened => opened.map_err(|error| failed(inner, error))?,
        };
        recovery::load_if_sealed(inner)?;

        let (start, end, limit) = {
            let state = inner.state();
            let entries = state.index().entries();
            let start = entries[..entries.partition_point(|(index, _)| *index <= from)].last().copied();
            let limit = state.sealed_count().unwrap_or(u64::MAX).min(inner.local_end());
            (start.unwrap_or((0, DATA_START)), state.data_end(), limit)
        };

        let examine = || {
            let mut window = Window::new(&file, &*inner.shared.disk)?.ending_at(Some(end));
            let (mut index, mut position) = start;
            let mut damaged = Vec::new();
            while index < limit {
                if let Some(batch) = window.batch(position, inner.spec.uid)?.filter(|batch| batch.base_index == index) {
                    if batch.end_index() > from {
                        return Ok(Examined { damaged, next: Some(Boundary { index, position }) });
                    }
                    index = batch.end_index();
                    position += batch.total_bytes();
                    continue;
                }

                let found = window.next_batch(position + 1, inner.spec.uid, index + 1)?;
                let Some((next_position, batch)) = found.filter(|(_, batch)| batch.base_index < limit) else {
                    damaged.push(index..limit);
                    break;
                };
                damaged.push(index..batch.base_index);
                index = batch.base_index;
                position = next_position;
                inner.state().record_resumption(index, position);
            }
            Ok(Examined { damaged, next: None })
        };

        let cached = examine().map_err(|error| failed(inner, error))?;
        if cached.damaged.is_empty() {
            return Ok(cached);
        }
        // A memory error in the page cache must not be mistaken for a loss.
        inner.shared.disk.evict(&file, 0, end);
        examine().map_err(|error| failed(inner, error))
    }

    /// Returns the end of a sealed segment's batches, if its file has a footer and a summary of all records. Blocks on
    /// I/O.
    ///
    /// # Errors
    ///
    /// Fails if the file exists and cannot be read.
    pub fn summarized_end(&self) -> Result<Option<Boundary>, StoreError> {
        let inner = self.inner();
        let count = match recovery::footer::read_summary(inner) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => read.map_err(|error| failed(inner, error))?.map(|summary| summary.end()),
        };
        let Some(index) = count.filter(|_| count == self.sealed_count()) else { return Ok(None) };
        let file = inner.shared.files.get(inner.spec.uid).map_err(|error| failed(inner, error))?;
        let footer = recovery::read_footer(&file, &*inner.shared.disk, inner.spec.uid);
        Ok(footer
            .map_err(|error| failed(inner, error))?
            .map(|(footer, _)| Boundary { index, position: footer.data_end }))
    }

    /// Returns the placeholders for the records from `from` up to the batch `to`, for [`Segment::repair`] or, if the
    /// replica ends at `from`, for [`Segment::append_batches`]. Blocks on I/O.
    ///
    /// # Errors
    ///
    /// Fails if the batches before `from` cannot be read, or if `to` does not fit this file.
    pub fn placeholders(
        &self,
        from: u64,
        to: Boundary,
    ) -> Result<impl Iterator<Item = Result<Vec<u8>, BatchError>> + use<>, StoreError> {
        let inner = self.inner();
        let position = if from == inner.local_end() {
            inner.state().data_end().max(DATA_START)
        } else {
            let locate = || position_of(inner, &*inner.shared.files.get(inner.spec.uid)?, from);
            locate().map_err(|error| failed(inner, error))?
        };

        // Each index entry must remain the start of a batch, because the footer stays as it is.
        let entries = inner.state().index().entries().to_vec();
        let entries = entries.into_iter().map(|(index, position)| Boundary { index, position });
        let ends = entries.filter(|entry| (from + 1..to.index).contains(&entry.index)).chain([to]);
        let mut boundaries = vec![Boundary { index: from, position }];
        for end in ends {
            boundaries.extend(divide(boundaries[boundaries.len() - 1], end));
        }

        let spec = inner.spec;
        Ok((1..boundaries.len()).map(move |at| {
            let start = boundaries[at - 1];
            let end = boundaries[at];
            let bytes = end.position.saturating_sub(start.position);
            BatchHeader::placeholder(spec.uid, spec.epoch, start.index..end.index, bytes)
                .ok_or_else(|| BatchError::Bad("the lost records do not fit their place in the file".into()))
        }))
    }
}

/// Returns the ends of the placeholders between two boundaries. Each needs a record of its own.
fn divide(start: Boundary, end: Boundary) -> impl Iterator<Item = Boundary> {
    let records = end.index.saturating_sub(start.index);
    let bytes = end.position.saturating_sub(start.position);
    let pieces = (bytes / PLACEHOLDER_BYTES).min(records).max(1);
    let inner = (1..pieces).map(move |piece| Boundary {
        index: start.index + piece * (records / pieces),
        position: start.position + piece * (bytes / pieces),
    });
    inner.chain([end])
}
