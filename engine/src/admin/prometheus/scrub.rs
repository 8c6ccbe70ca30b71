//! The metrics of the scrubber.

use std::sync::atomic::Ordering;

use walrus_partitions::scrub_counts::ScrubCounts;

use super::Scrape;

pub(super) fn add(out: &mut Scrape, counts: &ScrubCounts) {
    let [bytes, damaged, passes] =
        [&counts.bytes, &counts.damaged, &counts.passes].map(|counter| counter.load(Ordering::Relaxed));
    out.counter("walrus_scrub_bytes_total", "Bytes of sealed segments that the scrubber verified", bytes);
    out.counter("walrus_scrub_damaged_batches_total", "Times that the scrubber found a damaged batch", damaged);
    out.counter("walrus_scrub_passes_total", "Passes over this node's sealed segments that ended", passes);
}
