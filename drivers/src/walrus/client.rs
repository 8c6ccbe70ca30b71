//! The client side of a run: one connection per producer and per consumer.

use std::time::{Duration, Instant};

use walrus_client::protocol::{ErrorCode, TopicSettings};
use walrus_client::{Client, ClientConfig, ClientError, PipelineConfig, Reader, ReaderConfig};
use walrus_common::types;
use walrus_common::types::{AckPolicy, Rotation};

use super::CLIENT_SETTINGS;
use super::producer::{PipelineProducer, RequestStyle};
use super::routed::{Route, RoutedProducer};
use crate::settings::Settings;
use crate::{Consumer, DriverError, Durability, Producer, Session, Setup};

/// How long the broker holds a `FETCH` at the end of the log. Short, because reading back waits this long for each
/// topic.
const FETCH_WAIT: Duration = Duration::from_millis(20);

/// The setting for the rotation of the topics. The variant `rotating` overrides it.
pub(crate) const ROTATION: &str = "rotation";

/// Returns the rotation that the setup asks for, or `None` for the broker's default.
pub(crate) fn rotation(setup: &Setup) -> Result<Option<Rotation>, DriverError> {
    let word = Settings::any(setup).word(ROTATION, "default", &["default", "load", "always", "never"])?;
    Ok(word.parse().ok())
}

/// Returns true if a broker at `endpoint` responds.
pub(crate) fn is_responding(endpoint: &str) -> bool {
    let config = ClientConfig { request_timeout: Duration::from_secs(1), ..ClientConfig::new(endpoint) };
    Client::with_config(config).and_then(|mut client| client.ping()).is_ok()
}

/// The options of the client, read once.
pub(crate) struct ClientSession {
    /// One configuration per node.
    nodes: Vec<ClientConfig>,
    topics: Vec<String>,
    topic_settings: TopicSettings,
    style: RequestStyle,
    route: Route,
    pipeline: PipelineConfig,
    linger: Duration,
    fetch_bytes: u64,
}

impl ClientSession {
    pub(crate) fn open(setup: &Setup) -> Result<ClientSession, DriverError> {
        let known: Vec<&str> = CLIENT_SETTINGS.into_iter().chain(["server", ROTATION]).collect();
        let settings = Settings::new(setup, &known)?;
        let endpoint =
            setup.endpoint.as_ref().ok_or_else(|| DriverError::System("the setup names no running server".into()))?;
        let durability = match setup.durability {
            Durability::Synced => types::Durability::Synced,
            Durability::PageCache | Durability::Memory => types::Durability::PageCache,
        };
        let has_word = |wanted: &str| setup.variant.iter().any(|word| word == wanted);
        let append_bytes = settings.size("append_bytes", 256 << 10)?;
        let style = if setup.one_in_flight {
            RequestStyle::OneInFlight
        } else if has_word("append") {
            RequestStyle::Append { batch_bytes: append_bytes, window_bytes: setup.in_flight_bytes }
        } else {
            RequestStyle::Put
        };
        let pipeline = PipelineConfig {
            max_write_bytes: settings.size("max_write_bytes", 256 << 10)?,
            ..PipelineConfig::default()
        };
        Ok(ClientSession {
            nodes: endpoint.split(',').map(ClientConfig::new).collect(),
            topics: setup.topics.clone(),
            topic_settings: TopicSettings {
                partitions: setup.is_partitioned().then_some(setup.partitions),
                rotation: has_word("rotating").then_some(Rotation::Always).or(rotation(setup)?),
                durability: Some(durability),
                acks: has_word("all").then_some(AckPolicy::All),
                replicas: (setup.all_nodes() > 1).then_some(setup.replicas),
                segment_bytes: setup.segment_bytes,
                retention_bytes: setup.retention_bytes,
                ..TopicSettings::default()
            },
            style,
            route: if has_word("direct") { Route::Leader } else { Route::Any },
            pipeline,
            linger: Duration::from_micros(settings.number("linger_us", 0)?),
            fetch_bytes: settings.number("fetch_bytes", 1 << 20)?,
        })
    }

    fn client(&self) -> Result<Client, DriverError> {
        self.connect_any().map_err(failed)
    }

    /// Connects to the first node that accepts a connection.
    fn connect_any(&self) -> Result<Client, ClientError> {
        let mut answers = self.nodes.iter().map(|node| Client::with_config(node.clone()));
        // There is at least one node: a list is never empty after `split`.
        let first = answers.next().unwrap_or_else(|| Client::connect(""));
        answers.fold(first, Result::or)
    }

    /// Returns the response to `STATE`.
    fn state(&self, topic: &str) -> Result<serde_json::Value, DriverError> {
        serde_json::from_str(self.client()?.state(topic).map_err(failed)?)
            .map_err(|error| DriverError::System(format!("STATE {topic} is not valid JSON: {error}")))
    }

    /// Returns the offset that `STATE` reports in `field`.
    fn offset(&self, topic: &str, field: &str) -> Result<u64, DriverError> {
        self.state(topic)?[field].as_u64().ok_or_else(|| DriverError::System(format!("STATE {topic} names no {field}")))
    }
}

impl Session for ClientSession {
    fn create_topics(&self) -> Result<(), DriverError> {
        let mut client = self.client()?;
        self.topics.iter().try_for_each(|topic| client.register(topic, self.topic_settings)).map_err(failed)
    }

    fn remove_topics(&self) -> Result<bool, DriverError> {
        let mut client = self.client()?;
        self.topics.iter().try_for_each(|topic| client.delete(topic)).map_err(failed)?;
        Ok(true)
    }

    fn producer(&self, id: u32) -> Result<Box<dyn Producer + '_>, DriverError> {
        if self.nodes.len() > 1 {
            return Ok(Box::new(RoutedProducer::new(&self.nodes, self.pipeline, &self.topics, self.route, id)));
        }
        let producer = PipelineProducer::connect(&self.nodes[0], self.pipeline, &self.topics, self.style, self.linger);
        Ok(Box::new(producer.map_err(failed)?))
    }

    fn reported_loss(&self) -> Result<Option<String>, DriverError> {
        for topic in &self.topics {
            let state = self.state(topic)?;
            if state["losses"].as_u64() != Some(0) {
                return Ok(Some(format!("STATE: possible_loss {}", state["possible_loss"])));
            }
        }
        Ok(None)
    }

    fn start_offset(&self, topic: usize) -> Result<u64, DriverError> {
        self.offset(&self.topics[topic], "first_offset")
    }

    fn consumer(&self, topic: usize, at_end: bool) -> Result<Box<dyn Consumer + '_>, DriverError> {
        let client = self.client()?;
        let node = self.nodes.iter().find(|node| node.addr == client.addr()).unwrap_or(&self.nodes[0]).clone();
        let topic = &self.topics[topic];
        let offset = self.offset(topic, if at_end { "next_offset" } else { "first_offset" })?;
        let config = ReaderConfig { offset, max_bytes: self.fetch_bytes, wait: FETCH_WAIT, ..ReaderConfig::default() };
        Ok(Box::new(OffsetConsumer { reader: Reader::open(node.clone(), topic, config).map_err(failed)?, node }))
    }
}

struct OffsetConsumer {
    reader: Reader,
    node: ClientConfig,
}

impl Consumer for OffsetConsumer {
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
        let deadline = Instant::now() + wait;
        loop {
            let batch = match self.reader.next_batch() {
                // Act as the operator, so that the records behind a loss are counted. `reported_loss` still finds it.
                Err(error) if error.code() == Some(ErrorCode::Corrupt) && error.to_string().contains("accept-loss") => {
                    Client::with_config(self.node.clone()).map_err(failed)?.accept_loss().map_err(failed)?;
                    continue;
                }
                batch => batch.map_err(failed)?,
            };
            let mut count = 0;
            for record in batch.records {
                sink(record);
                count += 1;
            }
            if count > 0 || Instant::now() >= deadline {
                return Ok(count);
            }
        }
    }
}

#[expect(clippy::needless_pass_by_value, reason = "fits `map_err`")]
pub(super) fn failed(error: ClientError) -> DriverError {
    DriverError::System(error.to_string())
}
