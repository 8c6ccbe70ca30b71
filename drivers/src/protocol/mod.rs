//! What the harness speaks with a server. A system that speaks one of these needs no Rust.
//!
//! ```text
//! redis.rs   streams: XADD, XREAD   socket.rs  many requests in flight on one connection
//! nats.rs    JetStream: PUB, pull consumers
//! ```
//! Kafka's client is in `kafka`, ours in `walrus`.

mod nats;
mod redis;
mod socket;

use serde::Deserialize;

use crate::{Ack, DriverError, Session, Setup};

/// A client protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protocol {
    /// Kafka's, by librdkafka.
    Kafka,
    /// NATS with `JetStream`: a stream a topic.
    NatsJetstream,
    /// Redis with its streams: a key a topic.
    RedisStreams,
    /// Ours.
    Walrus,
}

impl Protocol {
    /// Was it built in?
    pub(crate) fn check(self) -> Result<(), DriverError> {
        if self == Protocol::Kafka && !cfg!(feature = "kafka") {
            return Err(DriverError::Unavailable {
                cause: "this build has no Kafka client".into(),
                remedy: "build with --features kafka".into(),
            });
        }
        Ok(())
    }

    /// Does a server at `endpoint` answer?
    pub(crate) fn is_answered(self, endpoint: &str) -> bool {
        match self {
            #[cfg(feature = "kafka")]
            Protocol::Kafka => crate::kafka::is_answered(endpoint),
            #[cfg(not(feature = "kafka"))]
            Protocol::Kafka => false,
            Protocol::NatsJetstream => nats::is_answered(endpoint),
            Protocol::RedisStreams => redis::is_answered(endpoint),
            Protocol::Walrus => crate::walrus::is_answered(endpoint),
        }
    }

    /// The client side of one run.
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

/// The address of the setup's server.
fn endpoint(setup: &Setup) -> Result<String, DriverError> {
    setup.endpoint.clone().ok_or_else(|| DriverError::System("the setup names no running server".into()))
}

/// Adds the outcome of one record; one that follows the last ones extends them.
pub(crate) fn push_ack(acks: &mut Vec<Ack>, ticket: u64, ok: bool) {
    match acks.last_mut() {
        Some(last) if last.ok == ok && last.first_ticket + last.count == ticket => last.count += 1,
        _ => acks.push(Ack { first_ticket: ticket, count: 1, ok }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_join_into_ranges() {
        let mut acks = Vec::new();
        for (ticket, ok) in [(0, true), (1, true), (2, false), (3, true), (5, true), (6, true)] {
            push_ack(&mut acks, ticket, ok);
        }
        let ranges: Vec<_> = acks.iter().map(|a| (a.first_ticket, a.count, a.ok)).collect();
        assert_eq!(ranges, [(0, 2, true), (2, 1, false), (3, 1, true), (5, 2, true)]);
    }
}
