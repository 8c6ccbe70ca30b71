//! Several requests in flight on one connection, whose responses arrive in the same order.
//!
//! A single connection leaves the pace to TCP. On a full link it takes one connection's share however many requests are
//! in flight, and the responses that have not been received wait in the socket, not in this process.

use std::io;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use walrus_common::types::NodeId;

use crate::DataConnection;
use crate::service::{Service, Services, decode, encode};

/// A connection for requests of type `S`. It is unusable after an error. Dropping it closes the connection.
pub struct Pipeline<S> {
    connection: DataConnection,
    input: BytesMut,
    in_flight: usize,
    /// The timeout of the latest request.
    timeout: Duration,
    service: PhantomData<fn(S)>,
}

impl Services {
    /// Takes an idle connection to a node, or opens one.
    pub async fn pipeline<S: Service>(&self, node_id: NodeId) -> io::Result<Pipeline<S>> {
        let pool = self.pool(S::PURPOSE);
        let connection = match pool.take_current(node_id) {
            Some(connection) => connection,
            None => pool.connect(node_id).await?,
        };
        Ok(Pipeline { connection, input: BytesMut::new(), in_flight: 0, timeout: Duration::ZERO, service: PhantomData })
    }
}

impl<S: Service> Pipeline<S> {
    /// Returns the number of requests whose responses have not been received.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Sends a request. The requests in flight must be small enough to fit into the socket's buffer together, because
    /// the other node reads none while it waits to send a response.
    pub async fn send(&mut self, services: &Services, request: &S) -> io::Result<()> {
        self.timeout = services.peers.backoff().scale(request.timeout());
        self.in_flight += 1;
        services.pool(S::PURPOSE).send(&mut self.connection, &encode(request, &[]), self.timeout).await
    }

    /// Returns the oldest response and its attachment. Fails if no byte of it arrives for a whole timeout.
    pub async fn receive(&mut self, services: &Services) -> io::Result<(S::Response, Bytes)> {
        assert!(self.in_flight > 0, "no response is due");
        let frame = services.pool(S::PURPOSE).receive(&mut self.connection, &mut self.input, self.timeout).await?;
        self.in_flight -= 1;
        decode(frame).map_err(io::Error::other)
    }

    /// Returns the connection to its pool if all responses have been received, and otherwise closes it.
    pub fn release(self, services: &Services) {
        if self.in_flight == 0 && self.input.is_empty() {
            services.pool(S::PURPOSE).keep(self.connection);
        }
    }
}
