//! Routes requests to the nodes of a cluster, and retries them.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use kafka_protocol::messages::{
    AlterShareGroupOffsetsResponse, DeleteGroupsResponse, DeleteShareGroupOffsetsResponse, DescribeGroupsResponse,
    FindCoordinatorRequest, ListOffsetsRequest, MetadataRequest, MetadataResponse, OffsetCommitResponse,
    OffsetDeleteResponse, OffsetFetchResponse,
};
use kafka_protocol::protocol::Request;
use walrus_client::ClientConfig;
use walrus_common::address::host_port;
use walrus_common::collections::{CollectOrdered, SmallMap, SortCold};
use walrus_security::Scram;

use super::connection::{Connection, Mechanism};
use super::{Backoff, KafkaError, LATEST, READ_COMMITTED, READ_UNCOMMITTED, check, name_of, text, topic_name};

/// The `FindCoordinator` key types.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;

/// Where to send a request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum To<'a> {
    /// Any node. The request is retried on other nodes until the request timeout.
    Any,
    /// One node. The request fails as soon as that node turns out to be unreachable.
    Node(i32),
    /// The coordinator of a group. The request is retried until the request timeout while the coordinator moves.
    Coordinator(&'a str),
}

/// A request of [`Cluster::send`] whose response has not been read.
#[derive(Debug)]
pub(crate) struct Sent {
    addr: String,
    version: i16,
}

/// Connections to the nodes of a cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    config: ClientConfig,
    /// The advertised address of each node in the latest metadata.
    nodes: SmallMap<i32, String>,
    /// Open connections by address.
    connections: SmallMap<String, Connection>,
    /// The addresses whose latest request got no response. [`To::Any`] tries them last.
    failed: BTreeSet<String>,
    /// The order in which a login tries the mechanisms.
    mechanisms: Vec<Mechanism>,
}

impl Cluster {
    /// Connects to the first configured node that responds. Fails at once if none does.
    pub(crate) fn connect(config: &ClientConfig) -> Result<Self, KafkaError> {
        Self::connect_with(config, None)
    }

    /// Like [`Cluster::connect`], but logs in with `mechanism` if one is given.
    pub(crate) fn connect_with(config: &ClientConfig, mechanism: Option<Mechanism>) -> Result<Self, KafkaError> {
        let mut cluster = Cluster {
            config: config.clone(),
            nodes: SmallMap::new(),
            connections: SmallMap::new(),
            failed: BTreeSet::new(),
            mechanisms: mechanism.map_or_else(|| Scram::ALL.map(Mechanism::Scram).into(), |only| vec![only]),
        };
        cluster.try_metadata(Some(&[]))?;
        Ok(cluster)
    }

    /// Sends a request and returns its response, whose error codes the caller must [`check`].
    ///
    /// A request whose connection breaks may be sent again, so the broker may execute it twice.
    pub(crate) fn call<R>(&mut self, to: To<'_>, request: &R) -> Result<R::Response, KafkaError>
    where
        R: Request<Response: 'static> + Any,
    {
        match to {
            To::Any => self.retry(|cluster| cluster.call_any(request)),
            To::Node(node) => self.call_node(node, request),
            To::Coordinator(group) => self.retry(|cluster| {
                let response = cluster.call_coordinator(GROUP_KEY, group, request)?;
                check(coordinator_error(&response), Some("the group's coordinator is unavailable; try again"))?;
                Ok(response)
            }),
        }
    }

    /// Sends a request to a node without waiting. Returns `None` if that has failed, or needs a new connection, which
    /// [`Cluster::call`] opens. Before that call, all responses must be [received](Cluster::receive) or abandoned.
    pub(crate) fn send<R: Request + Any>(&mut self, node: i32, request: &R) -> Option<Sent> {
        let addr = self.nodes.get(&node)?.clone();
        let connection = self.connections.get_mut(&addr).filter(|connection| !connection.is_expiring())?;
        let Ok(version) = connection.send(request, &self.config) else {
            self.connections.remove(&addr);
            return None;
        };
        Some(Sent { addr, version })
    }

    /// Waits for a response. Those of one node must be received in the order of their requests.
    pub(crate) fn receive<R: Request>(&mut self, sent: &Sent) -> Result<R::Response, KafkaError> {
        let Sent { addr, version } = sent;
        let closed = || KafkaError::Connection { addr: addr.clone(), error: std::io::ErrorKind::NotConnected.into() };
        let mut connection = self.connections.remove(addr).ok_or_else(closed)?;
        let response = connection.receive::<R>(*version, &self.config);
        if response.is_ok() {
            self.connections.insert(addr.clone(), connection);
        } else {
            self.failed.insert(addr.clone());
        }
        response
    }

    /// Closes the connections on which responses are due. Their requests may still take effect.
    pub(crate) fn abandon_sent(&mut self) {
        self.connections.retain(|_, connection| connection.is_idle());
    }

    /// Makes one attempt to send a request to the coordinator of a transactional id, for use inside [`Cluster::retry`].
    pub(crate) fn call_transaction_coordinator<R: Request + Any>(
        &mut self,
        id: &str,
        request: &R,
    ) -> Result<R::Response, KafkaError> {
        self.call_coordinator(TRANSACTION_KEY, id, request)
    }

    fn call_coordinator<R: Request + Any>(
        &mut self,
        key_type: i8,
        key: &str,
        request: &R,
    ) -> Result<R::Response, KafkaError> {
        let found = self.call_any(&FindCoordinatorRequest::default().with_key(text(key)).with_key_type(key_type))?;
        check(found.error_code, found.error_message.as_deref())?;
        self.call_addr(&host_port(&found.host, found.port as u16), request)
    }

    /// Returns true if the request is sent in `version` or later to all connected nodes.
    pub(crate) fn supports<R: Request>(&self, version: i16) -> bool {
        self.connections.values().map(|connection| connection.version::<R>().ok()).min().flatten() >= Some(version)
    }

    /// Repeats `attempt` while its error is retriable, for at most the request timeout after its first failure.
    pub(crate) fn retry<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Self) -> Result<T, KafkaError>,
    ) -> Result<T, KafkaError> {
        let mut backoff = Backoff::new(self.config.request_timeout);
        loop {
            match attempt(self) {
                Ok(value) => return Ok(value),
                Err(error) => backoff.wait(error)?,
            }
        }
    }

    /// Returns the metadata of the given topics, or of all, with partitions in numerical order. Never creates a topic.
    /// The caller must check each topic's error code.
    pub(crate) fn metadata(&mut self, topics: Option<&[&str]>) -> Result<MetadataResponse, KafkaError> {
        self.retry(|cluster| cluster.try_metadata(topics))
    }

    /// Returns the metadata of one topic, or [`KafkaError::NoTopic`].
    pub(crate) fn topic(&mut self, topic: &str) -> Result<MetadataResponseTopic, KafkaError> {
        self.retry(|cluster| cluster.try_topic(topic))
    }

    /// Lets the broker create a missing topic, as Kafka's producers do, and returns its metadata. Fails with
    /// [`KafkaError::NoTopic`] if the broker creates no topics, or does so only after it has responded.
    pub(crate) fn auto_create(&mut self, topic: &str) -> Result<MetadataResponseTopic, KafkaError> {
        let topics = vec![MetadataRequestTopic::default().with_name(Some(topic_name(topic)))];
        let request = MetadataRequest::default().with_topics(Some(topics)).with_allow_auto_topic_creation(true);
        self.retry(|cluster| {
            let error_code = cluster.call_any(&request)?.topics.first().map_or(0, |found| found.error_code);
            if error_code != ResponseError::UnknownTopicOrPartition.code() {
                check(error_code, Some(&format!("topic `{topic}` does not exist, and could not be created")))?;
            }
            cluster.try_topic(topic)
        })
    }

    /// Returns one offset for each of `partitions`, in the same order: that of the first record at or after `timestamp`
    /// (Unix milliseconds, [`super::EARLIEST`] or [`LATEST`]), or the high watermark if there is no such record.
    ///
    /// Waits up to the request timeout for partitions that have no leader.
    pub(crate) fn offsets(&mut self, topic: &str, partitions: &[i32], timestamp: i64) -> Result<Vec<i64>, KafkaError> {
        // The end is read first, so that a record that arrives between the two requests is not skipped.
        let ends = if timestamp >= 0 { self.offsets(topic, partitions, LATEST)? } else { Vec::new() };
        let found =
            self.list_offsets(&[(topic, partitions.to_vec())].collect_ordered(), timestamp, READ_UNCOMMITTED)?;
        let or_end = |(index, &offset): (usize, &i64)| if offset < 0 { ends[index] } else { offset };
        Ok(found[topic].iter().enumerate().map(or_end).collect())
    }

    /// Returns the last stable offset of each of `partitions`, like [`Cluster::offsets`].
    pub(crate) fn stable_offsets(&mut self, topic: &str, partitions: &[i32]) -> Result<Vec<i64>, KafkaError> {
        let mut found = self.list_offsets(&[(topic, partitions.to_vec())].collect_ordered(), LATEST, READ_COMMITTED)?;
        Ok(found.remove(topic).unwrap_or_default())
    }

    /// Returns the offsets of the wanted partitions of each topic, in their order, with one request to each leader. An
    /// offset is negative only if no record is as new as `timestamp`.
    pub(crate) fn list_offsets<'a>(
        &mut self,
        wanted: &BTreeMap<&'a str, Vec<i32>>,
        timestamp: i64,
        isolation: i8,
    ) -> Result<BTreeMap<&'a str, Vec<i64>>, KafkaError> {
        let names: Vec<&str> = wanted.keys().copied().collect();
        let ask = |index| ListOffsetsPartition::default().with_partition_index(index).with_timestamp(timestamp);

        let mut found = BTreeMap::new();
        self.retry(|cluster| {
            let mut requests = SmallMap::<i32, Vec<ListOffsetsTopic>>::new();
            for (name, topic) in cluster.try_topics(&names)? {
                let missing = wanted[name].iter().copied().filter(|index| !found.contains_key(&(name, *index)));
                for (leader, led) in by_leader(&topic, missing)? {
                    let asked = ListOffsetsTopic::default().with_name(topic_name(name));
                    requests.entry(leader).or_default().push(asked.with_partitions(led.into_iter().map(ask).collect()));
                }
            }

            for (leader, topics) in requests {
                let request = ListOffsetsRequest::default()
                    .with_replica_id((-1).into())
                    .with_isolation_level(isolation)
                    .with_topics(topics);
                for topic in cluster.call_node(leader, &request)?.topics {
                    let Some((&name, _)) = wanted.get_key_value(topic.name.as_str()) else { continue };
                    let message = format!("failed to read the offsets of `{name}`");
                    for partition in topic.partitions {
                        check(partition.error_code, Some(&message))?;
                        found.insert((name, partition.partition_index), partition.offset);
                    }
                }
            }
            Ok(())
        })?;

        let offset = |topic: &'a str, partition: i32| {
            let offset = found.get(&(topic, partition)).filter(|&&offset| offset >= 0 || timestamp >= 0);
            offset.copied().ok_or_else(|| KafkaError::NoLeader { topic: topic.into(), partition })
        };
        let offsets = |(&topic, partitions): (&&'a str, &Vec<i32>)| {
            Ok((topic, partitions.iter().map(|&partition| offset(topic, partition)).collect::<Result<_, _>>()?))
        };
        wanted.iter().map(offsets).try_collect_ordered()
    }

    /// Returns the address that a node advertised in the latest metadata.
    pub(crate) fn address_of(&self, node: i32) -> Option<&str> {
        self.nodes.get(&node).map(String::as_str)
    }

    fn try_metadata(&mut self, topics: Option<&[&str]>) -> Result<MetadataResponse, KafkaError> {
        let named = |topic: &&str| MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
        let request = MetadataRequest::default()
            .with_topics(topics.map(|topics| topics.iter().map(named).collect()))
            .with_allow_auto_topic_creation(false);
        let mut response = self.call_any(&request)?;
        self.nodes = response
            .brokers
            .iter()
            .map(|node| (node.node_id.0, host_port(&node.host, node.port as u16)))
            .collect_ordered();
        for topic in &mut response.topics {
            topic.partitions.sort_cold_by_key(|partition| partition.partition_index);
        }
        Ok(response)
    }

    /// Makes one attempt at [`Cluster::topic`], for use inside [`Cluster::retry`].
    pub(crate) fn try_topic(&mut self, topic: &str) -> Result<MetadataResponseTopic, KafkaError> {
        Ok(self.try_topics(&[topic])?.remove(topic).expect("no topic is left out"))
    }

    /// Like [`Cluster::try_topic`] for several topics, with one request.
    pub(crate) fn try_topics<'a>(
        &mut self,
        topics: &[&'a str],
    ) -> Result<BTreeMap<&'a str, MetadataResponseTopic>, KafkaError> {
        let described = self.try_metadata(Some(topics))?.topics.into_iter();
        let mut described: HashMap<_, _> = described.map(|found| (name_of(&found).to_owned(), found)).collect();
        let take = |&topic: &&'a str| {
            let found = described.remove(topic);
            let found = found.filter(|found| found.error_code != ResponseError::UnknownTopicOrPartition.code());
            let found = found.ok_or_else(|| KafkaError::NoTopic(topic.into()))?;
            let is_invalid = found.error_code == ResponseError::InvalidTopicException.code();
            let hint = if is_invalid { "; a name has only the characters A-Z a-z 0-9 . _ -" } else { "" };
            check(found.error_code, Some(&format!("failed to look up topic `{topic}`{hint}")))?;
            Ok((topic, found))
        };
        topics.iter().map(take).try_collect_ordered()
    }

    /// Tries each known address once, the configured ones first.
    fn call_any<R: Request + Any>(&mut self, request: &R) -> Result<R::Response, KafkaError> {
        let configured = self.config.addr.split(',').map(|addr| addr.trim().to_owned());
        let mut seen = BTreeSet::new();
        let mut addrs: Vec<String> =
            configured.chain(self.nodes.values().cloned()).filter(|addr| seen.insert(addr.clone())).collect();
        addrs.sort_cold_by_key(|addr| self.failed.contains(addr));
        let last = addrs.pop().expect("splitting yields at least one address");
        for addr in &addrs {
            match self.call_addr(addr, request) {
                Err(error) if error.is_retriable() => {}
                result => return result,
            }
        }
        self.call_addr(&last, request)
    }

    fn call_node<R: Request + Any>(&mut self, node: i32, request: &R) -> Result<R::Response, KafkaError> {
        if !self.nodes.contains_key(&node) {
            self.try_metadata(Some(&[]))?;
        }
        let addr = self.nodes.get(&node).ok_or(KafkaError::NoNode(node))?.clone();
        self.call_addr(&addr, request)
    }

    fn call_addr<R: Request + Any>(&mut self, addr: &str, request: &R) -> Result<R::Response, KafkaError> {
        self.failed.insert(addr.into());
        let idle = self.connections.remove(addr).filter(|connection| !connection.is_expiring());
        let was_idle = idle.is_some();
        let mut connection = idle.map_or_else(|| Connection::open(addr, &self.config, &mut self.mechanisms), Ok)?;
        match connection.call(request, &self.config) {
            Ok(response) => {
                self.failed.remove(addr);
                self.connections.insert(addr.into(), connection);
                Ok(response)
            }
            // The node may have closed the idle connection, ended its session, or restarted.
            Err(KafkaError::Connection { error, .. }) if was_idle && error.kind() != std::io::ErrorKind::TimedOut => {
                self.call_addr(addr, request)
            }
            Err(KafkaError::Connection { error, .. })
                if error.kind() != std::io::ErrorKind::TimedOut
                    && self.config.login.is_none()
                    && self.config.token.is_none()
                    && Connection::expects_login(addr, &self.config) =>
            {
                Err(KafkaError::Security(format!(
                    "{addr} requires a login; add --user and --password-file, or --token-file"
                )))
            }
            Err(error) => Err(error),
        }
    }
}

/// Groups `partitions` by the node that leads them. Fails if one of them does not exist or has no leader.
pub(crate) fn by_leader(
    topic: &MetadataResponseTopic,
    partitions: impl IntoIterator<Item = i32>,
) -> Result<SmallMap<i32, Vec<i32>>, KafkaError> {
    let name = || name_of(topic).to_owned();
    let mut led = SmallMap::<i32, Vec<i32>>::new();
    for partition in partitions {
        match usize::try_from(partition).ok().and_then(|index| topic.partitions.get(index)) {
            None => return Err(KafkaError::NoPartition { topic: name(), partition, count: topic.partitions.len() }),
            Some(found) if found.leader_id.0 < 0 => return Err(KafkaError::NoLeader { topic: name(), partition }),
            Some(found) => led.entry(found.leader_id.0).or_default().push(partition),
        }
    }
    Ok(led)
}

/// Returns the error code with which a group response says that the coordinator has moved or is loading, or else 0.
fn coordinator_error(response: &dyn Any) -> i16 {
    const MOVED: [ResponseError; 3] = [
        ResponseError::NotCoordinator,
        ResponseError::CoordinatorNotAvailable,
        ResponseError::CoordinatorLoadInProgress,
    ];
    let codes: Vec<i16> = if let Some(response) = response.downcast_ref::<OffsetFetchResponse>() {
        vec![response.error_code]
    } else if let Some(response) = response.downcast_ref::<OffsetDeleteResponse>() {
        vec![response.error_code]
    } else if let Some(response) = response.downcast_ref::<AlterShareGroupOffsetsResponse>() {
        vec![response.error_code]
    } else if let Some(response) = response.downcast_ref::<DeleteShareGroupOffsetsResponse>() {
        vec![response.error_code]
    } else if let Some(response) = response.downcast_ref::<OffsetCommitResponse>() {
        response.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.error_code).collect()
    } else if let Some(response) = response.downcast_ref::<DescribeGroupsResponse>() {
        response.groups.iter().map(|group| group.error_code).collect()
    } else if let Some(response) = response.downcast_ref::<DeleteGroupsResponse>() {
        response.results.iter().map(|group| group.error_code).collect()
    } else {
        Vec::new()
    };
    codes.into_iter().find(|&code| MOVED.iter().any(|moved| moved.code() == code)).unwrap_or(0)
}
