//! Detects a client's protocol from the first bytes that it sends.
//!
//! ```text
//! text    │ u32 little-endian: length │ a letter ...
//! Kafka   │ i32 big-endian: length    │ 0 (API keys are below 256) ...
//! lines   │ four printable characters │ ...
//! ```
//! Read as a length, four printable characters or line endings exceed the largest frame.

use walrus_common::records::PREFIX_BYTES;
use walrus_config::CLIENT_FRAME_BYTES_MAX;

use super::kafka;

const _: () = assert!(CLIENT_FRAME_BYTES_MAX < (b'\n' as usize) << 24, "a line must not pass for a frame");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// The Walrus text protocol.
    Text,
    /// The text protocol with newlines in place of frames.
    Lines,
    Kafka,
}

impl Protocol {
    /// Returns where the first request in `bytes` ends, as soon as that is known. The end may not have arrived yet.
    pub(crate) fn request_end(self, bytes: &[u8]) -> Option<usize> {
        let length = match self {
            Protocol::Lines => return bytes.iter().position(|byte| *byte == b'\n').map(|newline| newline + 1),
            Protocol::Text => u32::from_le_bytes(*bytes.first_chunk()?),
            Protocol::Kafka => u32::from_be_bytes(*bytes.first_chunk()?),
        };
        Some(PREFIX_BYTES.saturating_add(length as usize))
    }

    /// Strips the length or the line ending from a complete request.
    pub(crate) fn body(self, request: &[u8]) -> &[u8] {
        match self {
            Protocol::Lines => request.strip_suffix(b"\r\n").unwrap_or(&request[..request.len() - 1]),
            Protocol::Text | Protocol::Kafka => &request[PREFIX_BYTES..],
        }
    }
}

/// Returns the protocol that begins with these bytes, or `None` if more are needed. A length that is invalid in both
/// protocols counts as text, because that protocol can report the error.
pub(crate) fn classify(first: &[u8], kafka_bytes_max: usize) -> Option<Protocol> {
    let length = first.first_chunk::<PREFIX_BYTES>()?;
    if kafka::frame_bytes(*length, kafka_bytes_max).is_none() {
        let is_typed = length.iter().all(|byte| matches!(byte, b' '..=b'~' | b'\r' | b'\n'));
        return Some(if is_typed { Protocol::Lines } else { Protocol::Text });
    }
    match first.get(PREFIX_BYTES)? {
        // The fifth byte is the high byte of a Kafka API key, which is 0 for every valid key. No text request begins
        // with 0xff either, but a negative API key does. Treat that as Kafka too, because a Kafka client would misread
        // a text error as the length of a huge response.
        0 | 0xff => Some(Protocol::Kafka),
        _ => Some(Protocol::Text),
    }
}

/// Returns true if these bytes begin a TLS `ClientHello`. The first four bytes alone could also be the length of a text
/// frame. The sixth tells them apart: it is the handshake type 1 in TLS, and the second letter of the verb in a text
/// request.
pub(crate) fn is_tls(first: &[u8]) -> bool {
    matches!(first, [0x16, 3, 0..=4, _, _, 1, ..])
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
        assert_eq!(classify(b"\x00\0\0\x0a\xff"), Some(Protocol::Kafka), "a negative API key");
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
