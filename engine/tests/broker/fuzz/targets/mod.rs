//! The fuzz targets, which both the tests and the program in `tests/fuzz/` compile.

mod allocation;
mod formats;
mod peer;
mod ports;
mod security;
mod token;

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

/// Handles one input, and panics if that violates an assertion. Returns true if the input got past the parser.
pub type Target = Box<dyn Fn(&[u8]) -> bool + Send + Sync>;
/// Starts what a target needs, such as a node. The target waits for a reply for at most the given time.
pub type Start = fn(Duration) -> Target;

/// Each name has a file in `tests/fuzz/corpus`.
pub const TARGETS: &[(&str, Start)] = &[
    ("admin_login", ports::admin_login),
    ("admin_routes", ports::admin_routes),
    ("certificate", |_| Box::new(security::certificate)),
    ("kafka_login", ports::login),
    ("kafka_requests", ports::kafka_requests),
    ("peer_frames", |_| Box::new(peer::frames)),
    ("peer_handshake", peer::handshake),
    ("record_batch", |_| Box::new(formats::record_batch)),
    ("sasl_plain", |_| security::plain()),
    ("sasl_scram", |_| security::scram()),
    ("text_login", ports::login),
    ("text_requests", |_| Box::new(formats::text_requests)),
    ("tls_handshake", |_| security::tls_handshake()),
    ("tls_stream", |_| security::tls_stream()),
    ("token", |_| token::start()),
];

fn connect(address: SocketAddr, timeout: Duration) -> TcpStream {
    let socket = TcpStream::connect(address).expect("the port still accepts connections");
    socket.set_read_timeout(Some(timeout)).and_then(|()| socket.set_nodelay(true)).expect("the options can be set");
    socket
}

/// Sends `request` on a new connection and ends the input. Returns what arrives until the close or the timeout.
fn exchange(address: SocketAddr, request: &[u8], timeout: Duration) -> Vec<u8> {
    let (mut socket, mut reply) = (connect(address, timeout), Vec::new());
    // The node may reset the connection at any point.
    let _ = socket.write_all(request).and_then(|()| socket.shutdown(Shutdown::Write));
    let _ = socket.read_to_end(&mut reply);
    reply
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
}
