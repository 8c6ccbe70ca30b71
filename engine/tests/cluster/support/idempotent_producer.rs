//! Runs the idempotent Kafka producer over TCP.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use walrus_testkit::history::{History, Id, now};
use walrus_testkit::idempotent::{Batch, RETRIABLE_ERRORS, parse_response};

use super::load::{CONNECT_TIMEOUT, PACE, REPLY_TIMEOUT, Shared};

/// Records per batch.
const BATCH_RECORDS: u64 = 5;
/// `NOT_ENOUGH_REPLICAS` and `NOT_ENOUGH_REPLICAS_AFTER_APPEND`, which Kafka clients also retry.
const TOO_FEW_REPLICAS: [i16; 2] = [19, 20];

/// Produces until the load stops.
pub fn produce(shared: &Shared, producer: u32) -> History {
    let mut history = History::default();
    let mut connection = Connection { node: producer as usize, stream: None };
    for sequence in (0..).step_by(BATCH_RECORDS as usize) {
        if shared.stopped() {
            break;
        }
        let first = Id { producer, sequence };
        let batch = Batch::begin(&mut history, shared.topic(), first, BATCH_RECORDS, sequence as i32, now());
        let Some(offset) = send_until_acked(shared, &mut connection, &batch.request) else { break };
        batch.acked(&mut history, offset, now());
        shared.acked.fetch_add(BATCH_RECORDS, Ordering::Relaxed);
        std::thread::sleep(PACE);
    }
    history
}

/// Returns the batch's base offset, or `None` if the load stopped while the outcome was unknown.
fn send_until_acked(shared: &Shared, connection: &mut Connection, request: &[u8]) -> Option<u64> {
    while !shared.stopped() {
        match connection.produce(shared, request) {
            Ok((0, offset)) => return Some(offset as u64),
            Ok((code, _)) => assert!(
                RETRIABLE_ERRORS.contains(&code) || TOO_FEW_REPLICAS.contains(&code),
                "error {code} is fatal for a Kafka producer"
            ),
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
        parse_response(Bytes::from(body))
    }
}
