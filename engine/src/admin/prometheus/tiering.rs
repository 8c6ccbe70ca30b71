//! The metrics of tiered storage. A node without a bucket exports them too, so that an alert can fire if topics are
//! tiered but the node lacks `--remote-storage`.

use walrus_client::protocol::metrics::TieringMetrics;

use super::Scrape;

pub(super) fn add(out: &mut Scrape, tiering: &TieringMetrics) {
    out.gauge(
        "walrus_offload_pending_bytes",
        "Sealed segments that are not offloaded yet, in the partitions that this node leads",
        tiering.pending_bytes,
    );
    out.seconds(
        "walrus_offload_pending_age_seconds",
        "Time since the oldest segment that is not offloaded yet was sealed, or 0",
        tiering.pending_age_ms,
    );
    out.counter(
        "walrus_offload_failures_total",
        "Uploads and sweeps that ended with an error",
        tiering.offload_failures,
    );

    out.gauge(
        "walrus_remote_bytes",
        "Segments in the bucket, of the partitions that this node leads",
        tiering.remote_bytes,
    );
    out.gauge(
        "walrus_remote_storage_unusable",
        "1 if this node cannot use the bucket, or has none although topics are tiered",
        u64::from(tiering.problem.is_some()),
    );
    out.gauge(
        "walrus_remote_storage_conflict",
        "1 if a copy of this cluster uses the same bucket",
        u64::from(tiering.has_conflict),
    );

    out.counter("walrus_remote_uploaded_bytes_total", "Segments that this node uploaded", tiering.uploaded_bytes);
    out.counter(
        "walrus_remote_downloaded_bytes_total",
        "Evicted records that this node read from the bucket",
        tiering.downloaded_bytes,
    );
    out.counter("walrus_remote_read_failures_total", "Reads of evicted records that failed", tiering.read_failures);
    out.counter(
        "walrus_remote_deleted_objects_total",
        "Unused objects that this node deleted",
        tiering.deleted_objects,
    );
}
