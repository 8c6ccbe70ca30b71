//! What a handler is: an async function from a [`RequestContext`] and a decoded request to a response.
//!
//! A handler never touches the socket. The connection sends earlier responses and enforces its timeouts while the
//! handler runs, and drops the handler at any `await` if it has to close.

use std::net::IpAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use walrus_broker::Broker;
use walrus_context::access::Session;
use walrus_context::connection_number::ConnectionNumber;
use walrus_security::access::AccessSnapshot;

use super::old_routes::OldRoutes;
use super::request::Request;
use super::wire::{Encode, Malformed};
use crate::connection::Close;
use crate::login::Port;

/// Who has sent a request, and where it has arrived.
pub struct RequestContext<'a> {
    pub broker: Arc<Broker>,
    /// The client's permissions when the request began.
    pub session: Session,
    /// The listener that accepted the connection.
    pub port: Arc<Port>,
    pub connection: ConnectionNumber,
    pub client_address: Option<IpAddr>,
    pub client_id: Option<&'a str>,
    pub version: i16,
    pub old_routes: OldRoutes,
    /// Holds the users, ACLs and quotas that the handler has read, so that its response can borrow from them.
    pub access: OnceLock<Arc<AccessSnapshot>>,
    /// The bytes that the connection must charge for the batches that the handler has decompressed.
    pub decompression_cost: AtomicUsize,
}

/// What a handler returns: a response, or a `Result` if it may close the connection instead.
pub trait Outcome {
    type Response: Encode + Send;

    fn into_result(self) -> Result<Self::Response, Close>;
}

impl<T: Encode + Send> Outcome for T {
    type Response = T;

    fn into_result(self) -> Result<T, Close> {
        Ok(self)
    }
}

impl<T: Encode + Send> Outcome for Result<T, Close> {
    type Response = T;

    fn into_result(self) -> Self {
        self
    }
}

/// A handler that has been called. It is boxed so that a request takes only the memory that its own API needs.
pub type Running<'a> = BoxFuture<'a, Result<Box<dyn Encode + Send + 'a>, Close>>;

/// The handlers of the APIs that the connection does not serve itself. They are implemented in a crate above this one,
/// so that they are not compiled and optimised together with the data path.
pub trait Handlers: Sync {
    /// Checks the client's permission, decodes the request and calls the handler of its API.
    fn start<'a>(&self, context: &'a RequestContext<'a>, request: Request<'a>) -> Result<Running<'a>, Malformed>;

    /// Returns the number of array elements in a request, which decides how much memory it must reserve.
    fn count_elements(&self, request: Request<'_>) -> Result<usize, Malformed>;
}
