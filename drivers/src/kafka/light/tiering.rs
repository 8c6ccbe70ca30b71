//! Asks a broker where its local records begin (KIP-405). librdkafka lacks the version of `ListOffsets` for that.

use bytes::BufMut;

use super::link::call;
use super::wire::{self, Failure, NO_TAGS, Reader};
use crate::DriverError;
use crate::protocol::socket::Socket;

/// The first version in which Kafka accepts [`EARLIEST_LOCAL`]. It has compact lengths and tagged fields (KIP-482).
const LIST_OFFSETS: (i16, i16) = (wire::LIST_OFFSETS.0, 8);
const EARLIEST_LOCAL: i64 = -4;

/// Returns the first offset that is on the disk of the broker at `address`, which must lead the partition.
pub(in crate::kafka) fn earliest_local(address: &str, topic: &str, partition: i32) -> Result<i64, DriverError> {
    let mut out = Vec::new();
    wire::begin_request(&mut out, LIST_OFFSETS);
    out.put_u8(NO_TAGS);
    out.put_i32(-1); // Not a replica.
    out.put_u8(0); // Read uncommitted.
    wire::put_compact_length(&mut out, 1);
    wire::put_compact_string(&mut out, topic);
    wire::put_compact_length(&mut out, 1);
    out.put_i32(partition);
    out.put_i32(-1); // No leader epoch.
    out.put_i64(EARLIEST_LOCAL);
    out.put_bytes(NO_TAGS, 3); // Those of the partition, the topic and the request.
    wire::end_request(&mut out);
    call(&mut Socket::connect(address)?, &out, offset).map_err(|failure| {
        DriverError::System(format!("fetching the first local offset of {topic}/{partition}: {failure}"))
    })
}

fn offset(mut response: Reader<'_>) -> Result<i64, Failure> {
    let _tags = response.int::<1>()?;
    let _throttle_ms = response.int::<4>()?;
    let _topics = response.int::<1>()?;
    let _name = response.compact_bytes()?;
    let _partitions = response.int::<1>()?;
    let _index = response.int::<4>()?;
    response.code()?;
    let _timestamp = response.int::<8>()?;
    response.int::<8>()
}
