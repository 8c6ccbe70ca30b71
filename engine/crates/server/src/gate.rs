//! The lease gate, which keeps a node from answering clients from stale metadata.
//!
//! **Invariant:** a response that depends on cluster metadata is sent only if this node held its lease at some point
//! after the request arrived. A lease counts only once the node has applied the Raft log up to the grant, so the
//! metadata behind a response is at most one lease length older than the request.
//!
//! ```text
//!  lease valid        │ lease expired (an election, a stall) │ isolated: expired for `ISOLATION_TIMEOUT`
//! ────────────────────┼──────────────────────────────────────┼─────────────────────────────────────────────
//!  requests are served│ requests wait for the next lease     │ Kafka: connections are closed; text: `NotReady`
//! ```
//! Requests in flight, such as long polls, end when the node becomes isolated.
//!
//! An isolated node closes its Kafka connections instead of returning an error code. After an error, a client would
//! refresh its metadata over a connection that it already has, and so stay with this node. After a connection failure,
//! every client tries another broker.
//!
//! A new connection gets a successful `ApiVersions` response and then a TCP reset. After an orderly close before the
//! first response, clients assume a TLS or SASL mismatch (franz-go then fails its buffered records) or a very old
//! broker.
//!
//! An established connection gets an orderly close, which TCP retransmits until it arrives. A reset is sent only once,
//! so the network fault that isolates the node could drop it. The client would then wait for its whole request timeout,
//! long after the fault has ended.
//!
//! These requests do not wait at the gate:
//! - Writes. The partition leader checks its own lease, so stale metadata can misroute a write but not acknowledge it.
//! - `ApiVersions`, `PING`, `METRICS` and `TOPICS`, which describe this node. `TOPICS` marks its rows as stale.

use walrus_context::Context;

/// Waits until this node holds its lease. Returns false if it is or becomes isolated instead.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) async fn wait_for_lease(context: &Context) -> bool {
    tokio::select! {
        biased;
        _ = context.metadata.ready() => true,
        () = context.lease.isolated() => false,
    }
}
