//! Detects a client's protocol from the first bytes that it sends.
//!
//! ```text
//! text    │ u32 little-endian: length │ a letter ...
//! Kafka   │ i32 big-endian: length    │ 0 (API keys are below 256) ...
//! lines   │ four printable characters │ ...
//! ```
//! Read as a length, four printable characters or line endings exceed the largest frame.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::net::TcpStream;
use walrus_common::records::PREFIX_BYTES;

use super::connection::InitialBytes;
use super::kafka;
use crate::broker::Broker;
use crate::config::CLIENT_FRAME_BYTES_MAX;

/// Number of bytes that always suffices to detect the protocol.
const DETECT_BYTES: usize = PREFIX_BYTES + 1;

const _: () = assert!(CLIENT_FRAME_BYTES_MAX < (b'\n' as usize) << 24, "a line must not pass for a frame");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    /// The Walrus text protocol.
    Text,
    /// The text protocol with newlines in place of frames.
    Lines,
    Kafka,
}

/// Returns the protocol that begins with these bytes, or `None` if more are needed. A length that is invalid in both
/// protocols counts as text, because that protocol can report the error.
fn classify(first: &[u8], kafka_bytes_max: usize) -> Option<Protocol> {
    let length = first.first_chunk::<PREFIX_BYTES>()?;
    if kafka::frame_bytes(*length, kafka_bytes_max).is_none() {
        let is_typed = length.iter().all(|byte| matches!(byte, b' '..=b'~' | b'\r' | b'\n'));
        return Some(if is_typed { Protocol::Lines } else { Protocol::Text });
    }
    match first.get(PREFIX_BYTES)? {
        0 => Some(Protocol::Kafka),
        _ => Some(Protocol::Text),
    }
}

/// Reads until the protocol is known. Returns `None` on end of stream, error, timeout or shutdown.
pub(super) async fn detect(stream: &TcpStream, broker: &Arc<Broker>) -> Option<(Protocol, InitialBytes)> {
    let config = &broker.log.config;
    let (mut bytes, mut since) = (Vec::new(), Instant::now());
    let stopping = broker.log.shutdown.stopping();
    tokio::pin!(stopping);
    loop {
        if let Some(protocol) = classify(&bytes, kafka::frame_bytes_max(config)) {
            return Some((protocol, InitialBytes { bytes, since }));
        }
        let timeout_ms = if bytes.is_empty() { config.idle_timeout_ms } else { config.frame_timeout_ms };
        let readable = poll_fn(|cx| stream.poll_read_ready(cx));
        tokio::select! {
            ready = readable => ready.ok()?,
            () = tokio::time::sleep_until(since + Duration::from_millis(timeout_ms)) => {
                broker.counters.connection_timeouts.fetch_add(1, Ordering::Relaxed);
                return None;
            }
            () = &mut stopping => return None,
        }
        let mut more = [0; DETECT_BYTES];
        let remaining = DETECT_BYTES - bytes.len();
        match stream.try_read(&mut more[..remaining]) {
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
    fn the_protocol_is_detected_from_as_few_bytes_as_possible() {
        let classify = |first: &[u8]| classify(first, 32 << 20);
        assert_eq!(classify(b""), None);
        assert_eq!(classify(b"\x04\0\0"), None);
        assert_eq!(classify(b"\x00\0\0\x23\0"), Some(Protocol::Kafka), "a 35-byte Kafka request");
        assert_eq!(classify(b"\x04\0\0\0P"), Some(Protocol::Text));
        assert_eq!(classify(b"\x04\0\0\0"), Some(Protocol::Text), "64 MiB exceeds the Kafka request limit");
        assert_eq!(classify(b"\x01\0\0\0"), None, "16 MiB is within the limit");
        assert_eq!(classify(b"\x01\0\0\0P"), Some(Protocol::Text));
        for typed in [b"GET ", b"PING", b"\r\nPI", b"foo\n"] {
            assert_eq!(classify(typed), Some(Protocol::Lines));
        }
        for bad in [[0; 4], [0xff; 4]] {
            assert_eq!(
                classify(&bad),
                Some(Protocol::Text),
                "invalid in both protocols, so the text protocol reports it"
            );
        }
    }
}
