//! Tells whether the other side of a connection that has ended took all that was sent.
//!
//! A process that closes its socket with unread bytes makes its kernel reset the connection. If it closes the socket
//! before the bytes arrive, the end looks orderly at first, exactly like that of `nc -N`, which goes on reading. The two
//! differ only in what their kernels answer to the bytes: a reset or an acknowledgement.

use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::net::send_state;
use walrus_security::Stream;

/// The first delay. Some runtimes shut a socket down before they close it, so that a reset follows the orderly end.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// How long to wait for a reset on a system that does not tell what was acknowledged.
const BLIND_WAIT: Duration = Duration::from_millis(100);

/// Returns true if the other host has acknowledged everything within `timeout`, and has not reset the connection. Call it
/// before shutting the stream down, after which any end would look like a reset.
pub(crate) async fn is_received(stream: &Stream, timeout: Duration) -> bool {
    let began = Instant::now();
    let mut pause = PAUSE_MIN;
    loop {
        tokio::time::sleep(pause).await;
        let is_acknowledged = match send_state(stream.socket()) {
            Some(state) => state.unacknowledged_bytes == 0,
            None => began.elapsed() >= BLIND_WAIT,
        };
        // A socket that was reset has no peer.
        if stream.peer_addr().is_err() {
            return false;
        }
        if is_acknowledged || began.elapsed() >= timeout {
            return is_acknowledged;
        }
        pause = (2 * pause).min(PAUSE_MAX);
    }
}
