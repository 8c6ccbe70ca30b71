//! What a handler is: an async function from a [`RequestContext`] and a decoded request to a response.
//!
//! A handler never touches the socket. The connection sends earlier responses and enforces its timeouts while the
//! handler runs, and drops the handler at any `await` if it has to close.

use std::future::ready;
use std::net::IpAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};

use futures_util::future::{BoxFuture, FutureExt};
use walrus_security::access::AccessSnapshot;

use super::authorize::Requirement;
use super::request::Request;
use super::wire::{Decode, Encode, Malformed};
use crate::access::Session;
use crate::broker::Broker;
use crate::connection_number::ConnectionNumber;
use crate::server::connection::Close;
use crate::server::login::Port;

/// Who has sent a request, and where it has arrived.
pub(super) struct RequestContext<'a> {
    pub(super) broker: Arc<Broker>,
    /// The client's permissions when the request began.
    pub(super) session: Session,
    /// The listener that accepted the connection.
    pub(super) port: Arc<Port>,
    pub(super) connection: ConnectionNumber,
    pub(super) client_address: Option<IpAddr>,
    pub(super) client_id: Option<&'a str>,
    pub(super) version: i16,
    /// Holds the users, ACLs and quotas that the handler has read, so that its response can borrow from them.
    pub(super) access: OnceLock<Arc<AccessSnapshot>>,
    /// The bytes that the connection must charge for the batches that the handler has decompressed.
    pub(super) decompression_cost: AtomicUsize,
}

/// What a handler returns: a response, or a `Result` if it may close the connection instead.
pub(super) trait Outcome {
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
pub(super) type Running<'a> = BoxFuture<'a, Result<Box<dyn Encode + Send + 'a>, Close>>;

/// Checks the requirement, decodes the request, and calls the handler unless the client was denied.
pub(super) fn start<'a, R: Decode<'a>, T: Encode + Send + 'a, F>(
    requirement: impl Requirement<R, T>,
    handler: impl FnOnce(&'a RequestContext<'a>, R) -> F,
    context: &'a RequestContext<'a>,
    request: Request<'a>,
) -> Result<Running<'a>, Malformed>
where
    F: Future<Output: Outcome<Response = T>> + Send + 'a,
{
    let boxed = |response| Box::new(response) as Box<dyn Encode + Send + 'a>;
    let denial = requirement.denial(context);
    let request = request.decode()?;
    if let Some(reject) = denial {
        return Ok(Box::pin(ready(Ok(boxed(reject(request))))));
    }
    Ok(Box::pin(handler(context, request).map(move |outcome| outcome.into_result().map(boxed))))
}

/// Returns the number of array elements in a request of the type that the handler takes.
pub(super) fn count_elements<'a, R: Decode<'a>, F>(
    _handler: impl FnOnce(&'a RequestContext<'a>, R) -> F,
    request: Request<'a>,
) -> Result<usize, Malformed> {
    request.count_elements::<R>()
}
