//! What lets the same client run in the simulation and against real processes.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::ResponseHeader;
use kafka_protocol::protocol::{Decodable, HeaderVersion, Request};

use crate::frames::{API_VERSIONS_VERSION, as_known_client, frame};
use crate::history::Nanos;

/// The network, the clock and the randomness of the clients.
#[allow(async_fn_in_trait, reason = "no future moves to another thread")]
pub trait Environment: Clone {
    type Stream;

    async fn connect(&self, node: u64) -> io::Result<Self::Stream>;
    /// Sends a frame and returns the body of the reply, whose prefix `length` decodes. Fails after a timeout.
    async fn call(&self, stream: &mut Self::Stream, frame: &[u8], length: fn([u8; 4]) -> u32) -> io::Result<Bytes>;
    /// Returns at once, and sends the frame after `delay`, like a network that has held it up.
    fn send_later(&self, stream: Self::Stream, frame: Vec<u8>, delay: Duration);
    async fn sleep(&self, time: Duration);
    fn now(&self) -> Nanos;
    fn random(&self) -> u64;
    /// Returns the ids of all nodes, including those that are down.
    fn nodes(&self) -> Vec<u64>;
    /// Returns true once the clients must stop, even in the middle of a transaction.
    fn is_stopped(&self) -> bool;

    /// Returns the nodes' `--group-extensions`.
    fn has_group_extensions(&self) -> bool {
        true
    }

    /// Returns a random number in `0..end`.
    fn below(&self, end: u64) -> u64 {
        self.random() % end
    }

    fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn one_of<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// Sleeps for a random time.
    async fn pause(&self, from_ms: u64, to_ms: u64) {
        self.sleep(Duration::from_millis(from_ms + self.below(to_ms - from_ms))).await;
    }

    /// Sends a Kafka request. Returns `None` if there is no response, and the connection is then unusable.
    async fn request<R: Request>(&self, stream: &mut Self::Stream, request: &R, version: i16) -> Option<R::Response> {
        let mut body = self.call(stream, &frame(request, version, 1), u32::from_be_bytes).await.ok()?;
        ResponseHeader::decode(&mut body, R::Response::header_version(version)).expect("a response header");
        Some(R::Response::decode(&mut body, version).expect("a response of this version"))
    }

    /// Opens a Kafka connection. Half of them report a client that gets hints and referrals, and the others keep their
    /// old routes.
    async fn connect_as_any_client(&self, node: u64) -> Option<Self::Stream> {
        let mut stream = self.connect(node).await.ok()?;
        if self.one_in(2) {
            self.request(&mut stream, &as_known_client(), API_VERSIONS_VERSION).await?;
        }
        Some(stream)
    }

    /// Returns a random node and a connection to it, or `None` if it cannot be reached.
    async fn connect_to_any(&self) -> Option<(u64, Self::Stream)> {
        let node = self.one_of(&self.nodes());
        Some((node, self.connect(node).await.ok()?))
    }
}
