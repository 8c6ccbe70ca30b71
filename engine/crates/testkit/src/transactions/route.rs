//! A connection to a leader or a coordinator, which is looked up again after every failure.

use std::time::Duration;

use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{FindCoordinatorRequest, MetadataRequest, ResponseHeader};
use kafka_protocol::protocol::{Decodable, HeaderVersion, Request, StrBytes};
use walrus_common::types::split_partition;

use super::{Clients, Environment};
use crate::frames::{frame, name};

/// The errors that faults may cause and that Kafka's producers retry.
const RETRIABLE_ERRORS: [i16; 12] = [3, 5, 6, 7, 14, 15, 16, 19, 20, 51, 55, 56];
/// One in this many of a producer's requests is delayed. The producer repeats it on a new connection.
const DELAYED_ONE_IN: u64 = 10;
pub(super) const DELAY_MAX_MS: u64 = 400;

/// The role of the node that a route leads to.
#[derive(Debug, Clone, Copy)]
pub(super) enum Target {
    Leader(usize),
    TransactionCoordinator(usize),
    GroupCoordinator(usize),
}

/// Returns the name of a transactional id, which is also that of its group.
pub(super) fn id_name(id: usize) -> StrBytes {
    StrBytes::from_string(format!("id-{id}"))
}

/// The first answer to a request that is not a retriable error.
pub(super) struct Answer<R> {
    pub(super) code: i16,
    pub(super) response: R,
    /// No earlier attempt was sent, so none can have had an effect.
    pub(super) is_first: bool,
    /// An earlier attempt was not answered, and may yet arrive.
    pub(super) has_strays: bool,
}

pub(super) struct Route<'a, E: Environment> {
    clients: &'a Clients<E>,
    target: Target,
    stream: Option<E::Stream>,
}

impl<'a, E: Environment> Route<'a, E> {
    pub(super) fn new(clients: &'a Clients<E>, target: Target) -> Self {
        Route { clients, target, stream: None }
    }

    /// Makes one attempt. Returns `None` unless the response has the error code 0.
    pub(super) async fn try_call<R: Request>(
        &mut self,
        request: &R,
        version: i16,
        code_of: impl Fn(&R::Response) -> i16,
    ) -> Option<R::Response> {
        let mut stream = self.take_stream().await?;
        let response = self.call_on(&mut stream, request, version).await.filter(|response| code_of(response) == 0)?;
        self.stream = Some(stream);
        Some(response)
    }

    /// Repeats a request until it is answered, and delays some attempts. Returns `None` if the clients are stopped.
    pub(super) async fn call<R: Request>(
        &mut self,
        request: &R,
        version: i16,
        code_of: impl Fn(&R::Response) -> i16,
    ) -> Option<Answer<R::Response>> {
        let (clients, mut is_first, mut has_strays) = (self.clients, true, false);
        while !clients.environment.is_stopped() {
            if clients.one_in(DELAYED_ONE_IN) {
                if self.abandon(request, version, Duration::from_millis(clients.below(DELAY_MAX_MS))).await {
                    (is_first, has_strays) = (false, true);
                    continue;
                }
            } else if let Some(mut stream) = self.take_stream().await {
                match self.call_on(&mut stream, request, version).await {
                    Some(response) if !RETRIABLE_ERRORS.contains(&code_of(&response)) => {
                        self.stream = Some(stream);
                        return Some(Answer { code: code_of(&response), response, is_first, has_strays });
                    }
                    response => (is_first, has_strays) = (false, has_strays || response.is_none()),
                }
            }
            clients.pause(10, 60).await;
        }
        None
    }

    /// Lets a request arrive after `delay`, and gives up its connection. Returns false if there was no connection.
    pub(super) async fn abandon<R: Request>(&mut self, request: &R, version: i16, delay: Duration) -> bool {
        let Some(stream) = self.take_stream().await else { return false };
        self.clients.environment.send_later(stream, frame(request, version, 1), delay);
        true
    }

    async fn take_stream(&mut self) -> Option<E::Stream> {
        if self.stream.is_some() {
            return self.stream.take();
        }
        let (asked, mut stream) = self.clients.connect_to_any().await?;
        let node = u64::try_from(self.look_up(&mut stream).await?).ok()?;
        if node == asked { Some(stream) } else { self.clients.environment.connect(node).await.ok() }
    }

    async fn look_up(&self, stream: &mut E::Stream) -> Option<i32> {
        let (id, key_type) = match self.target {
            Target::GroupCoordinator(id) => (id, 0),
            Target::TransactionCoordinator(id) => (id, 1),
            Target::Leader(partition) => {
                let (topic, index) = split_partition(&self.clients.partitions[partition]);
                let topics = vec![MetadataRequestTopic::default().with_name(Some(name(topic)))];
                let request =
                    MetadataRequest::default().with_topics(Some(topics)).with_allow_auto_topic_creation(false);
                let response = self.call_on(stream, &request, 8).await?;
                return Some(response.topics[0].partitions.get(index as usize)?.leader_id.0);
            }
        };
        let request = FindCoordinatorRequest::default().with_key(id_name(id)).with_key_type(key_type);
        Some(self.call_on(stream, &request, 2).await?.node_id.0)
    }

    async fn call_on<R: Request>(&self, stream: &mut E::Stream, request: &R, version: i16) -> Option<R::Response> {
        let mut body =
            self.clients.environment.call(stream, &frame(request, version, 1), u32::from_be_bytes).await.ok()?;
        ResponseHeader::decode(&mut body, R::Response::header_version(version)).expect("a response header");
        Some(R::Response::decode(&mut body, version).expect("a response of this version"))
    }
}
