//! Client protocols. A server that speaks one of them needs no Rust driver.
//!
//! ```text
//! redis.rs   streams: XADD, XREAD   socket.rs  many requests in flight on one connection
//! nats.rs    JetStream: PUB, pull consumers
//! ```
//! The Kafka and Walrus clients are in the modules `kafka` and `walrus`.

mod nats;
mod redis;
pub(crate) mod socket;

use serde::Deserialize;

use crate::{Ack, DriverError, Guarantees, Session, Setup};

/// A client protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protocol {
    /// Kafka's protocol, through librdkafka.
    Kafka,
    /// NATS `JetStream`, with one stream per topic.
    NatsJetstream,
    /// Redis streams, with one key per topic.
    RedisStreams,
    /// The Walrus text protocol.
    Walrus,
}

impl Protocol {
    /// Fails if the client for this protocol is not compiled in.
    pub(crate) fn check(self) -> Result<(), DriverError> {
        if self == Protocol::Kafka && !cfg!(feature = "kafka") {
            return Err(DriverError::Unavailable {
                cause: "this build has no Kafka client".into(),
                remedy: "build with --features kafka".into(),
            });
        }
        Ok(())
    }

    /// Returns true if a server at `endpoint` responds.
    pub(crate) fn is_responding(self, endpoint: &str) -> bool {
        match self {
            #[cfg(feature = "kafka")]
            Protocol::Kafka => crate::kafka::is_responding(endpoint),
            #[cfg(not(feature = "kafka"))]
            Protocol::Kafka => false,
            Protocol::NatsJetstream => nats::is_responding(endpoint),
            Protocol::RedisStreams => redis::is_responding(endpoint),
            Protocol::Walrus => crate::walrus::is_responding(endpoint),
        }
    }

    /// Returns what the client's producers promise in this setup.
    #[cfg_attr(not(feature = "kafka"), allow(unused_variables))]
    pub(crate) fn guarantees(self, setup: &Setup) -> Result<Guarantees, DriverError> {
        self.check()?;
        match self {
            #[cfg(feature = "kafka")]
            Protocol::Kafka => crate::kafka::guarantees(setup),
            _ => Ok(Guarantees::ORDERED),
        }
    }

    /// Opens the client for one run.
    pub(crate) fn open(self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        self.check()?;
        Ok(match self {
            #[cfg(feature = "kafka")]
            Protocol::Kafka => Box::new(crate::kafka::KafkaSession::open(setup)?),
            #[cfg(not(feature = "kafka"))]
            Protocol::Kafka => return Err(DriverError::System("no Kafka client".into())),
            Protocol::NatsJetstream => Box::new(nats::NatsSession::open(setup)?),
            Protocol::RedisStreams => Box::new(redis::RedisSession::open(setup)?),
            Protocol::Walrus => Box::new(crate::walrus::ClientSession::open(setup)?),
        })
    }
}

/// Returns the address of the setup's server.
fn endpoint(setup: &Setup) -> Result<String, DriverError> {
    setup.endpoint.clone().ok_or_else(|| DriverError::System("the setup names no running server".into()))
}

/// Records the outcome of one record, extending the last range if possible.
pub(crate) fn push_ack(acks: &mut Vec<Ack>, sequence_number: u64, ok: bool) {
    match acks.last_mut() {
        Some(last) if last.ok == ok && last.first_sequence + last.count == sequence_number => last.count += 1,
        _ => acks.push(Ack { first_sequence: sequence_number, count: 1, ok }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_join_into_ranges() {
        let mut acks = Vec::new();
        for (sequence_number, ok) in [(0, true), (1, true), (2, false), (3, true), (5, true), (6, true)] {
            push_ack(&mut acks, sequence_number, ok);
        }
        let ranges: Vec<_> = acks.iter().map(|a| (a.first_sequence, a.count, a.ok)).collect();
        assert_eq!(ranges, [(0, 2, true), (2, 1, false), (3, 1, true), (5, 2, true)]);
    }
}
