//! Writes and reads batches with `kafka-protocol` and the codecs' own libraries, not with the code under test.

use std::io::{Read, Write};

use bytes::{Buf, Bytes, BytesMut};
use kafka_protocol::records::{
    Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};
use walrus_common::records::kafka::{self, HEADER_BYTES};
use walrus_testkit::compression::with_records;

/// Returns a record with one header, and without a producer.
pub fn record(offset: i64, key: Option<Bytes>, value: Option<Bytes>, timestamp: i64) -> Record {
    Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id: -1,
        producer_epoch: -1,
        timestamp_type: TimestampType::Creation,
        offset,
        sequence: offset as i32,
        timestamp,
        key,
        value,
        headers: [("offset".into(), Some(offset.to_string().into()))].into_iter().collect(),
    }
}

/// Encodes the records as one batch with the codec that has this id.
pub fn encode(records: &[Record], codec: u8) -> Vec<u8> {
    let mut batch = BytesMut::new();
    let options = RecordEncodeOptions { version: 2, compression: Compression::None };
    RecordBatchEncoder::encode(&mut batch, records, &options).expect("the records are valid");
    assert_eq!(kafka::batches(&batch).count(), 1);
    let (header, plain) = batch.split_at(HEADER_BYTES);
    let mut batch = header.to_vec();
    match codec {
        0 => batch.extend(plain),
        1 => flate2::write::GzEncoder::new(&mut batch, flate2::Compression::fast())
            .write_all(plain)
            .expect("writes to memory"),
        2 => batch.extend(snap::raw::Encoder::new().compress_vec(plain).expect("writes to memory")),
        3 => lz4_flex::frame::FrameEncoder::new(&mut batch).auto_finish().write_all(plain).expect("writes to memory"),
        _ => ruzstd::encoding::compress(plain, &mut batch, ruzstd::encoding::CompressionLevel::Uncompressed),
    }
    batch[22] |= codec;
    seal(&mut batch);
    batch
}

/// Encodes the records as one batch whose codec has this id, and compresses them with `compress`.
pub fn encode_with(records: &[Record], codec: u8, compress: impl FnOnce(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let plain = encode(records, 0);
    with_records(&plain, codec, &compress(&plain[HEADER_BYTES..])).into()
}

/// Sets the length and the checksum of a batch.
pub fn seal(batch: &mut [u8]) {
    let (length, crc) = (batch.len() as u32 - 12, crc_fast::crc32_iscsi(&batch[21..]));
    batch[8..12].copy_from_slice(&length.to_be_bytes());
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
}

/// Decodes one batch, and verifies its checksum.
pub fn decode(batch: &[u8]) -> Vec<Record> {
    let decompress = |input: &mut Bytes, compression| {
        let mut plain = Vec::new();
        match compression {
            Compression::Lz4 => lz4_flex::frame::FrameDecoder::new(&input[..]).read_to_end(&mut plain)?,
            Compression::Snappy if !input.starts_with(b"\x82SNAPPY") => {
                return Ok(snap::raw::Decoder::new().decompress_vec(input)?.into());
            }
            Compression::Snappy => {
                let mut blocks = input.split_off(16);
                while !blocks.is_empty() {
                    let length = blocks.get_u32() as usize;
                    plain.extend(snap::raw::Decoder::new().decompress_vec(&blocks.split_to(length))?);
                }
                plain.len()
            }
            _ => zstd::Decoder::new(&input[..])?.read_to_end(&mut plain)?,
        };
        Ok(Bytes::from(plain))
    };
    // The library is built without lz4 and zstd.
    let decompress = (batch[22] & 7 >= 2).then_some(decompress);
    RecordBatchDecoder::decode_with_custom_compression(&mut Bytes::copy_from_slice(batch), decompress)
        .expect("the batch is valid")
        .records
}
