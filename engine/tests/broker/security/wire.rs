//! A connection that speaks both protocols, with or without TLS, and never logs in on its own.

use std::io::{ErrorKind, Read, Write};
use std::net::SocketAddr;

use bytes::Bytes;
use kafka_protocol::messages::{
    ResponseHeader, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use kafka_protocol::protocol::{Decodable, HeaderVersion, Request, StrBytes};
use walrus_security::tls::{ClientStream, ClientTls};
use walrus_testkit::process::Broker;
use walrus_testkit::secure::{ADMIN_PASSWORD, SecurityFiles};
use walrus_testkit::text::RawClient;
use walrus_testkit::{frames, text};

pub struct Wire(pub ClientStream);

impl Wire {
    pub fn plain(address: SocketAddr) -> Self {
        Wire(RawClient::connect(address).stream.into())
    }

    pub fn tls(address: SocketAddr, tls: &ClientTls) -> Self {
        Wire(tls.connect("localhost", RawClient::connect(address).stream).expect("the handshake succeeds"))
    }

    /// Connects to the first listener with TLS, and logs in with `AUTH`.
    pub fn admin(broker: &Broker, files: &SecurityFiles) -> Self {
        let mut wire = Wire::tls(broker.address, &files.client_tls());
        assert_eq!(wire.text(&format!("AUTH admin {ADMIN_PASSWORD}")), "OK");
        wire
    }

    pub fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).and_then(|()| self.0.flush()).expect("the write succeeds");
    }

    pub fn receive(&mut self, decode_length: fn([u8; 4]) -> u32) -> Vec<u8> {
        let mut prefix = [0; 4];
        self.0.read_exact(&mut prefix).expect("a reply comes");
        let mut body = vec![0; decode_length(prefix) as usize];
        self.0.read_exact(&mut body).expect("the reply is complete");
        body
    }

    pub fn receive_text(&mut self) -> String {
        String::from_utf8(self.receive(u32::from_le_bytes)).expect("text")
    }

    pub fn text(&mut self, request: &str) -> String {
        self.send(&text::frame(request.as_bytes()));
        self.receive_text()
    }

    pub fn receive_kafka<R: Request>(&mut self, version: i16) -> R::Response {
        let mut body = Bytes::from(self.receive(u32::from_be_bytes));
        ResponseHeader::decode(&mut body, R::Response::header_version(version)).expect("a header");
        R::Response::decode(&mut body, version).expect("a response of this version")
    }

    pub fn kafka<R: Request>(&mut self, request: &R, version: i16) -> R::Response {
        self.send(&frames::frame(request, version, 1));
        self.receive_kafka::<R>(version)
    }

    pub fn handshake(&mut self, mechanism: &'static str) -> SaslHandshakeResponse {
        self.kafka(&SaslHandshakeRequest::default().with_mechanism(StrBytes::from_static_str(mechanism)), 1)
    }

    pub fn authenticate(&mut self, message: impl Into<Bytes>) -> SaslAuthenticateResponse {
        self.kafka(&SaslAuthenticateRequest::default().with_auth_bytes(message.into()), 2)
    }

    /// Asserts that the broker closes the connection without a further reply.
    pub fn expect_closed(&mut self) {
        match self.0.read(&mut [0]) {
            Ok(bytes) => assert_eq!(bytes, 0, "another reply came"),
            Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}"),
        }
    }
}

/// Returns the loopback address of a named listener.
pub fn listener(broker: &Broker, name: &str) -> SocketAddr {
    let (_, rest) = broker.startup_log.split_once(&format!("name={name} bound=")).expect("the listener is logged");
    let bound: SocketAddr = rest.split(' ').next().and_then(|word| word.parse().ok()).expect("an address");
    ([127, 0, 0, 1], bound.port()).into()
}
