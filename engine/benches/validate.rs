//! What a broker checks in a producer's uncompressed batch: the header, the checksum and the framing of each record.
//! The batch is in the CPU cache, as it is just after the read from the socket.

use std::hint::black_box;

use walrus_client::protocol::records::put_record;
use walrus_common::records::kafka::{RecordBatch, from_payloads};
use walrus_common::types::Offset;

use crate::{RECORD, Table};

/// The size of a batch's values.
const BATCH_BYTES: usize = 128 * 1024;

/// Times the same volume in large and in small records, which separates the cost per byte from the cost per record.
pub fn measure(table: &mut Table) {
    for record in [RECORD, &RECORD[..128]] {
        let count = BATCH_BYTES / record.len();
        let mut list = Vec::new();
        for _ in 0..count {
            put_record(&mut list, record);
        }
        let batch = from_payloads(&list, count as u64, Offset(0), 0);

        let step = format!("Validate a Kafka batch of {count} records of {} bytes", record.len());
        table.measure(&step, |bencher| {
            bencher.iter(|| RecordBatch::parse_produced(black_box(&batch)).expect("the batch is valid"));
        });
    }
}
