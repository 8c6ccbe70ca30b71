//! Stops readers at the records that are lost, until an operator accepts the loss.
//!
//! ```text
//! log:    0 1 2 3 │ lost │ 6 7 8
//! reads:  ───────▶│ fail │──────▶
//! ```
//!
//! *Invariant:* while a partition has an [open loss](walrus_metadata::state::PartitionInfo::has_open_loss), no read for a
//! client or another node passes an offset in a gap that [stops readers](walrus_common::counts::Loss::stops_readers). The
//! metadata holds both facts, so this survives restarts, and applies on every node.
//!
//! The gap that a power cut leaves in each busy `page-cache` partition, often without a lost record, stops no reader. The
//! broker's own reads pass all gaps, so that compaction, offloading and the coordinators go on.

use std::ops::Range;

use walrus_common::counts::skip_gaps;
use walrus_common::types::Offset;
use walrus_context::error::{BrokerError, ErrorKind};

use super::request::{ReadRequest, Records};
use crate::partition::Partition;

/// Returns the request with a count that ends before the next lost record. Fails if it would start with one.
pub(super) fn limit(partition: &Partition, request: ReadRequest) -> Result<ReadRequest, BrokerError> {
    let Some(lost) = next_lost(partition, &request)? else { return Ok(request) };
    Ok(ReadRequest { max_records: request.max_records.min(lost.start - request.offset), ..request })
}

/// Ends the result of a [limited](limit) request before the next lost record. The count alone does not achieve that: a
/// read may skip offsets before it starts to count, and the gap may have been recorded during the read.
pub(super) fn cut(partition: &Partition, request: &ReadRequest, records: &mut Records) -> Result<(), BrokerError> {
    if records.next_offset <= request.offset {
        return Ok(());
    }
    let lost = next_lost(partition, request)?;
    let Some(lost) = lost.filter(|lost| records.next_offset > lost.start) else { return Ok(()) };

    if records.first_offset() > request.offset {
        *records = Records::none(records.first_offset().min(lost.start));
    } else if request.max_records > lost.start - request.offset {
        return Err(BrokerError::not_ready("records were lost during the read; try again"));
    } else {
        // Compaction writes one empty batch for a hole and the gap that follows it.
        records.count -= records.next_offset - lost.start;
        records.next_offset = lost.start;
    }
    Ok(())
}

/// Returns the next offsets at which the request must stop. Fails if it has reached them.
fn next_lost(partition: &Partition, request: &ReadRequest) -> Result<Option<Range<Offset>>, BrokerError> {
    let chain = partition.chain();
    if request.max_records == 0 || request.offset < chain.log_start_offset {
        return Ok(None);
    }
    let Some(lost) = chain.unaccepted_losses().find(|lost| lost.end > request.offset) else { return Ok(None) };
    if skip_gaps(request.offset, &chain.gaps) <= lost.start {
        return Ok(Some(lost));
    }

    let text = format!(
        "any records at offsets {} to {} are lost; read from offset {}, or let all readers pass them with \
         `walrus-cli cluster accept-loss`",
        lost.start,
        lost.end - 1,
        lost.end
    );
    Err(BrokerError::new(ErrorKind::Corrupt, text))
}
