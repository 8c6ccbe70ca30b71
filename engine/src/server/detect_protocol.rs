//! Which protocol a client speaks: its first bytes tell.
//!
//! ```text
//! text    │ u32 little-endian: length │ a letter ...
//! Kafka   │ i32 big-endian: length    │ 0 (API keys are below 256) ...
//! ```

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::net::TcpStream;
use walrus_common::records::PREFIX_BYTES;

use super::connection::Opening;
use super::kafka;
use crate::broker::Broker;

/// So many bytes always tell.
const TELLING_BYTES: usize = PREFIX_BYTES + 1;

/// What a client speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    /// Our own protocol.
    Text,
    /// Kafka's.
    Kafka,
}

/// Only one language can begin so; `None`: more bytes have to come. Lengths that no language allows are left to ours,
/// which says so.
fn of(first: &[u8], kafka_bytes_max: usize) -> Option<Protocol> {
    let length = first.first_chunk::<PREFIX_BYTES>()?;
    if kafka::frame_bytes(*length, kafka_bytes_max).is_none() {
        return Some(Protocol::Text);
    }
    match first.get(PREFIX_BYTES)? {
        0 => Some(Protocol::Kafka),
        _ => Some(Protocol::Text),
    }
}

/// Waits for the first bytes of a connection. `None`: it has ended before, or taken too long.
pub(super) async fn hear(stream: &TcpStream, broker: &Arc<Broker>) -> Option<(Protocol, Opening)> {
    let config = &broker.log.config;
    let (mut bytes, mut since) = (Vec::new(), Instant::now());
    let stopping = broker.log.shutdown.stopping();
    tokio::pin!(stopping);
    loop {
        if let Some(protocol) = of(&bytes, kafka::frame_bytes_max(config)) {
            return Some((protocol, Opening { bytes, since }));
        }
        let patience_ms = if bytes.is_empty() { config.idle_timeout_ms } else { config.frame_timeout_ms };
        let readable = poll_fn(|cx| stream.poll_read_ready(cx));
        tokio::select! {
            ready = readable => ready.ok()?,
            () = tokio::time::sleep_until(since + Duration::from_millis(patience_ms)) => {
                broker.counters.deadlines_missed.fetch_add(1, Ordering::Relaxed);
                return None;
            }
            () = &mut stopping => return None,
        }
        let mut more = [0; TELLING_BYTES];
        let room = TELLING_BYTES - bytes.len();
        match stream.try_read(&mut more[..room]) {
            Ok(0) => return None,
            Ok(read) => {
                if bytes.is_empty() {
                    since = Instant::now();
                }
                broker.counters.bytes_in.fetch_add(read as u64, Ordering::Relaxed);
                bytes.extend_from_slice(&more[..read]);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_few_bytes_as_possible_tell_the_language() {
        let of = |first: &[u8]| of(first, 32 << 20);
        assert_eq!(of(b""), None);
        assert_eq!(of(b"\x04\0\0"), None);
        assert_eq!(of(b"\x00\0\0\x23\0"), Some(Protocol::Kafka), "35 bytes of a request");
        assert_eq!(of(b"\x04\0\0\0P"), Some(Protocol::Text));
        assert_eq!(of(b"\x04\0\0\0"), Some(Protocol::Text), "64 MiB are too much for a request of Kafka's");
        assert_eq!(of(b"\x01\0\0\0"), None, "16 MiB are not");
        assert_eq!(of(b"\x01\0\0\0P"), Some(Protocol::Text));
        for bad in [[0; 4], [0xff; 4], *b"GET "] {
            assert_eq!(of(&bad), Some(Protocol::Text), "no frame of either begins so: ours says why");
        }
    }
}
