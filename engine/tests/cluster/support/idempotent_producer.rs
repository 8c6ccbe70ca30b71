//! An idempotent Kafka producer. It retries each batch until it is acknowledged, and each must be stored only once.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kafka_protocol::messages::{ProduceResponse, ResponseHeader};
use kafka_protocol::protocol::{Decodable, HeaderVersion};
use walrus_common::types::split_partition;

use super::history::{History, Id, Outcome, Sent, encode, now};
use super::load::{CONNECT_TIMEOUT, PACE, REPLY_TIMEOUT, Shared};
use crate::frames::{frame, idempotent_batch, produce_to};

/// Records per batch.
const BATCH_RECORDS: u64 = 5;
/// The version of the `Produce` requests.
const VERSION: i16 = 7;
/// Error codes that Kafka clients retry: `UNKNOWN_TOPIC_OR_PARTITION`, `LEADER_NOT_AVAILABLE`,
/// `NOT_LEADER_OR_FOLLOWER`, `REQUEST_TIMED_OUT`, `NOT_ENOUGH_REPLICAS`, `NOT_ENOUGH_REPLICAS_AFTER_APPEND` and
/// `KAFKA_STORAGE_ERROR`.
const RETRIABLE_ERRORS: [i16; 7] = [3, 5, 6, 7, 19, 20, 56];

/// Produces until the load stops. Idempotence preserves order across reconnects, so the history uses one connection id.
pub fn produce(shared: &Shared, producer: u32) -> History {
    let mut history = History::default();
    let mut connection = Connection { node: producer as usize, stream: None };
    let (name, partition) = split_partition(shared.topic());
    for first in (0..).step_by(BATCH_RECORDS as usize) {
        if shared.stopped() {
            break;
        }
        let ids = (first..first + BATCH_RECORDS).map(|sequence| Id { producer, sequence });
        let values: Vec<Vec<u8>> = ids.clone().map(encode).collect();
        let batch = idempotent_batch(&values, (i64::from(producer), 0, first as i32));
        let request = frame(&produce_to(name, partition as i32, batch, -1), VERSION, 1);
        let sent_at = now();
        let offset = send_until_acked(shared, &mut connection, &request);
        let outcome = |index| offset.map_or(Outcome::Unknown, |offset| Outcome::Acked(Some(offset + index)));
        let completed_at = if offset.is_some() { now() } else { sent_at };
        let sent = (0..).zip(ids).map(|(index, id)| Sent {
            id,
            connection: 0,
            sent_at,
            completed_at,
            outcome: outcome(index),
        });
        history.sent.extend(sent);
        if offset.is_some() {
            shared.acked.fetch_add(BATCH_RECORDS, Ordering::Relaxed);
        }
        std::thread::sleep(PACE);
    }
    history
}

/// Returns the batch's base offset, or `None` if the load stopped while the outcome was unknown.
fn send_until_acked(shared: &Shared, connection: &mut Connection, request: &[u8]) -> Option<u64> {
    while !shared.stopped() {
        match connection.produce(shared, request) {
            Ok((0, offset)) => return Some(offset as u64),
            Ok((code, _)) => assert!(RETRIABLE_ERRORS.contains(&code), "error {code} is fatal for a Kafka producer"),
            Err(_) => {}
        }
        // A real client would refresh its metadata. This one just tries the next node.
        *connection = Connection { node: connection.node + 1, stream: None };
        std::thread::sleep(PACE);
    }
    None
}

/// A lazily opened connection to one node.
struct Connection {
    node: usize,
    stream: Option<TcpStream>,
}

impl Connection {
    /// Sends a request for one partition and returns its error code and base offset.
    fn produce(&mut self, shared: &Shared, request: &[u8]) -> io::Result<(i16, i64)> {
        if self.stream.is_none() {
            let address: SocketAddr = shared.address(self.node).parse().map_err(io::Error::other)?;
            let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
            stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
            stream.set_write_timeout(Some(REPLY_TIMEOUT))?;
            stream.set_nodelay(true)?;
            self.stream = Some(stream);
        }
        let Some(stream) = &mut self.stream else { return Err(io::ErrorKind::NotConnected.into()) };
        stream.write_all(request)?;
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let mut body = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut body)?;
        parse_response(Bytes::from(body)).map_err(io::Error::other)
    }
}

fn parse_response(mut body: Bytes) -> Result<(i16, i64), Box<dyn std::error::Error + Send + Sync>> {
    ResponseHeader::decode(&mut body, ProduceResponse::header_version(VERSION))?;
    let response = ProduceResponse::decode(&mut body, VERSION)?;
    let partition = &response.responses[0].partition_responses[0];
    Ok((partition.error_code, partition.base_offset))
}
