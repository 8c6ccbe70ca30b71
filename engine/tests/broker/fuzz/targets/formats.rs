//! Targets for the parsers that need no node.

use walrus_client::protocol::{Frames, Request};
use walrus_common::records::kafka::{
    Decoder, DecoderLimits, HEADER_BYTES, Header, PayloadLimits, RecordBatch, RecordReader, payloads,
};

use super::allocation::within;

const LIMITS: DecoderLimits = DecoderLimits { block_bytes: 256 << 10, window_bytes: 256 << 10, output_bytes: 1 << 20 };

/// Parses the input as one request, and as a stream of frames.
pub fn text_requests(input: &[u8]) -> bool {
    for body in Frames::new(input, 1 << 10).flatten() {
        text_request(body);
    }
    text_request(input)
}

fn text_request(body: &[u8]) -> bool {
    let parse = || Request::parse(body).map_err(|error| error.to_string());
    let Ok(request) = within(4096 + 8 * body.len(), parse) else { return false };
    let mut frame = Vec::new();
    request.encode(&mut frame);
    let bodies: Vec<_> = Frames::new(&frame, frame.len()).flatten().map(Request::parse).collect();
    assert_eq!(bodies, [Ok(request)], "a request must survive a round trip");
    true
}

/// Validates a batch as `Produce` does. A batch that passes must be readable in full, and `ruzstd` must find the same
/// values in it as libzstd.
pub fn record_batch(input: &[u8]) -> bool {
    let _ = RecordBatch::parse(input);
    if input.len() < HEADER_BYTES {
        return false;
    }
    // Corrects the length and the checksum, which would stop almost every mutation.
    let mut bytes = input.to_vec();
    bytes[8..12].copy_from_slice(&(input.len() as u32 - 12).to_be_bytes());
    let checksum = crc_fast::crc32_iscsi(&bytes[21..]);
    bytes[17..21].copy_from_slice(&checksum.to_be_bytes());

    let mut decoder = Decoder::new(LIMITS);
    let validated = within(LIMITS.memory_bytes(), || {
        let mut batch = RecordBatch::parse(&bytes).ok()?;
        (!batch.is_compressed() || batch.validate_records(&mut decoder, usize::MAX).is_ok()).then_some(batch)
    });
    let Some(batch) = validated else { return false };

    let header = Header::read(&bytes).expect("a valid batch has a header");
    let mut reader = RecordReader::new(&header, &bytes, &mut decoder);
    for delta in 0..batch.count() {
        assert_eq!(reader.next_entire().expect("a valid batch is readable").map(|record| record.delta), Some(delta));
    }
    drop(reader);
    let limits = PayloadLimits { max_records: u64::MAX, max_bytes: 4 << 20, reserved_bytes: 4 << 20 };
    let found = payloads(&bytes, 0, limits, &mut decoder).expect("a valid batch has payloads");
    assert_eq!(found.count, batch.count());
    let streamed =
        payloads(&bytes, 0, limits, &mut Decoder::streaming(LIMITS)).expect("the streaming decoder accepts it");
    assert!(streamed.list == found.list, "the decoders disagree");
    true
}
