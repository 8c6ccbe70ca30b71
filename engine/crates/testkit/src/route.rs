//! A connection to a leader or a coordinator, which is looked up again after every failure.

use std::time::Duration;

use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{FindCoordinatorRequest, MetadataRequest};
use kafka_protocol::protocol::{Request, StrBytes};
use walrus_common::types::split_partition;

use crate::environment::Environment;
use crate::frames::{frame, name};

/// The errors that faults may cause and that Kafka's producers retry.
pub(crate) const RETRIABLE_ERRORS: [i16; 12] = [3, 5, 6, 7, 14, 15, 16, 19, 20, 51, 55, 56];
/// One in this many of a producer's requests is delayed. The producer repeats it on a new connection.
const DELAYED_ONE_IN: u64 = 10;
pub(crate) const DELAY_MAX_MS: u64 = 400;

/// The node that a route leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A random node, whatever its role.
    AnyNode,
    /// The leader of the partition with this name.
    Leader(String),
    TransactionCoordinator(StrBytes),
    GroupCoordinator(StrBytes),
}

/// The first answer to a request that is not a retriable error.
pub(crate) struct Answer<R> {
    pub(crate) code: i16,
    pub(crate) response: R,
    /// No earlier attempt was sent, so none can have had an effect.
    pub(crate) is_first: bool,
    /// An earlier attempt was not answered, and may yet arrive.
    pub(crate) has_strays: bool,
}

/// Sends Kafka requests to the node that `Metadata` or `FindCoordinator` names.
pub struct Route<E: Environment> {
    environment: E,
    target: Target,
    /// The id of the node in use, and the connection to it.
    connection: Option<(u64, E::Stream)>,
    /// The node in use is believed to be the target.
    is_routed: bool,
    is_sticky: bool,
}

impl<E: Environment> Route<E> {
    /// Creates a route that asks a random node after each failure.
    pub fn new(environment: E, target: Target) -> Self {
        Route { environment, target, connection: None, is_routed: false, is_sticky: false }
    }

    /// Creates a route that asks the node in use until that connection fails, as librdkafka and the Java client do. A
    /// node that keeps answering from stale metadata therefore holds it forever, as it holds real clients.
    pub fn sticky(environment: E) -> Self {
        Route { is_sticky: true, ..Route::new(environment, Target::AnyNode) }
    }

    /// Directs the following requests to `target`.
    pub fn to(&mut self, target: Target) -> &mut Self {
        if target != self.target {
            self.target = target;
            self.reroute();
        }
        self
    }

    /// Makes the next request look up the target again.
    pub fn reroute(&mut self) {
        self.is_routed = false;
        self.connection.take_if(|_| !self.is_sticky);
    }

    /// Connects to the target if necessary, and returns its node id. Returns `None` if that should be retried.
    pub async fn connect(&mut self) -> Option<u64> {
        if self.connection.is_none() {
            self.is_routed = false;
            self.open(self.environment.one_of(&self.environment.nodes())).await;
        }
        let asked = self.connection.as_ref()?.0;
        if !self.is_routed {
            let Some(node) = self.look_up(asked).await else {
                self.reroute();
                return None;
            };
            if node != asked {
                self.open(node).await;
            }
            self.is_routed = true;
        }
        self.node()
    }

    async fn open(&mut self, node: u64) {
        self.connection = self.environment.connect_as_any_client(node).await.map(|stream| (node, stream));
    }

    /// Returns the id of the node in use.
    pub(crate) fn node(&self) -> Option<u64> {
        self.connection.as_ref().map(|(node, _)| *node)
    }

    /// Makes one attempt. Returns `None` if there is no response.
    pub async fn send<R: Request>(&mut self, request: &R, version: i16) -> Option<R::Response> {
        self.connect().await?;
        self.exchange(request, version).await
    }

    /// Makes one attempt. Returns `None` unless the response has the error code 0.
    pub async fn try_call<R: Request>(
        &mut self,
        request: &R,
        version: i16,
        code_of: impl Fn(&R::Response) -> i16,
    ) -> Option<R::Response> {
        let response = self.send(request, version).await?;
        if code_of(&response) != 0 {
            self.reroute();
            return None;
        }
        Some(response)
    }

    /// Repeats a request until it is answered, and delays some attempts. Returns `None` if the clients are stopped.
    pub(crate) async fn call<R: Request>(
        &mut self,
        request: &R,
        version: i16,
        code_of: impl Fn(&R::Response) -> i16,
    ) -> Option<Answer<R::Response>> {
        let mut is_first = true;
        let mut has_strays = false;
        while !self.environment.is_stopped() {
            if self.environment.one_in(DELAYED_ONE_IN) {
                if self.abandon(request, version, Duration::from_millis(self.environment.below(DELAY_MAX_MS))).await {
                    (is_first, has_strays) = (false, true);
                    continue;
                }
            } else if self.connect().await.is_some() {
                match self.exchange(request, version).await {
                    Some(response) if !RETRIABLE_ERRORS.contains(&code_of(&response)) => {
                        return Some(Answer { code: code_of(&response), response, is_first, has_strays });
                    }
                    response => (is_first, has_strays) = (false, has_strays || response.is_none()),
                }
                self.reroute();
            }
            self.environment.pause(10, 60).await;
        }
        None
    }

    /// Lets a request arrive after `delay`, and gives up its connection. Returns false if there was no connection.
    pub(crate) async fn abandon<R: Request>(&mut self, request: &R, version: i16, delay: Duration) -> bool {
        let Some((_, stream)) = self.connect().await.and_then(|_| self.connection.take()) else { return false };
        self.environment.send_later(stream, frame(request, version, 1), delay);
        true
    }

    /// Asks the node in use, whose id is `asked`, for the id of the target.
    async fn look_up(&mut self, asked: u64) -> Option<u64> {
        let find = |key, key_type| FindCoordinatorRequest::default().with_key(key).with_key_type(key_type);
        let node = match self.target.clone() {
            Target::AnyNode => return Some(asked),
            Target::GroupCoordinator(group) => self.exchange(&find(group, 0), 2).await?.node_id,
            Target::TransactionCoordinator(id) => self.exchange(&find(id, 1), 2).await?.node_id,
            Target::Leader(partition) => {
                let (topic, index) = split_partition(&partition);
                let topics = vec![MetadataRequestTopic::default().with_name(Some(name(topic)))];
                let request =
                    MetadataRequest::default().with_topics(Some(topics)).with_allow_auto_topic_creation(false);
                self.exchange(&request, 8).await?.topics[0].partitions.get(index as usize)?.leader_id
            }
        };
        u64::try_from(node.0).ok()
    }

    /// Sends a request to the node in use. Gives up the connection unless a response arrives.
    async fn exchange<R: Request>(&mut self, request: &R, version: i16) -> Option<R::Response> {
        let (node, mut stream) = self.connection.take()?;
        let response = self.environment.request(&mut stream, request, version).await?;
        self.connection = Some((node, stream));
        Some(response)
    }
}
