//! A producer of Kafka's that numbers its batches, and sends each one until it is acknowledged. It may lie there once.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kafka_protocol::messages::{ProduceResponse, ResponseHeader};
use kafka_protocol::protocol::{Decodable, HeaderVersion};
use walrus_common::types::split_partition;

use super::history::{History, Id, Outcome, Sent, encode, now};
use super::load::{CONNECT_TIMEOUT, PACE, REPLY_TIMEOUT, Shared};
use crate::frames::{frame, numbered, produce_to};

/// Records of one batch.
const BATCH_RECORDS: u64 = 5;
/// `Produce` in the newest version that is served.
const VERSION: i16 = 7;
/// Codes after which Kafka's clients send again: the topic is not known there yet, nobody leads it, another node does,
/// time has run out, copies are missing (two of them), the disk has trouble.
const SENT_AGAIN: [i16; 7] = [3, 5, 6, 7, 19, 20, 56];

/// Its records keep their order whatever happens, as if they had come through one connection.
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
        let batch = numbered(&values, (i64::from(producer), 0, first as i32));
        let request = frame(&produce_to(name, partition as i32, batch, -1), VERSION, 1);
        let asked_at = now();
        let offset = send_until_acked(shared, &mut connection, &request);
        let outcome = |index| offset.map_or(Outcome::Unknown, |offset| Outcome::Acked(Some(offset + index)));
        let answered_at = if offset.is_some() { now() } else { asked_at };
        let sent = (0..).zip(ids).map(|(index, id)| Sent {
            id,
            connection: 0,
            asked_at,
            answered_at,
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

/// The offset of the first record. `None`: it is time to stop, and nobody knows.
fn send_until_acked(shared: &Shared, connection: &mut Connection, request: &[u8]) -> Option<u64> {
    while !shared.stopped() {
        match connection.produce(shared, request) {
            Ok((0, offset)) => return Some(offset as u64),
            Ok((code, _)) => assert!(SENT_AGAIN.contains(&code), "error {code} ends a producer"),
            Err(_) => {}
        }
        // Kafka's clients ask who leads; here the next node is tried.
        *connection = Connection { node: connection.node + 1, stream: None };
        std::thread::sleep(PACE);
    }
    None
}

/// To one node at a time.
struct Connection {
    node: usize,
    stream: Option<TcpStream>,
}

impl Connection {
    /// Error code and offset for the one partition of a request.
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
        answer_of(Bytes::from(body)).map_err(io::Error::other)
    }
}

fn answer_of(mut body: Bytes) -> Result<(i16, i64), Box<dyn std::error::Error + Send + Sync>> {
    ResponseHeader::decode(&mut body, ProduceResponse::header_version(VERSION))?;
    let response = ProduceResponse::decode(&mut body, VERSION)?;
    let partition = &response.responses[0].partition_responses[0];
    Ok((partition.error_code, partition.base_offset))
}
