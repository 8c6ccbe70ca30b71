//! A client that commits an offset after each record, as a service does that answers one message at a time.

use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::error::KafkaResult;
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use super::producer::KafkaProducer;
use super::{ADMIN_TIMEOUT, kafka_error};
use crate::{Ack, DriverError, Producer};

/// A producer whose records count as acknowledged only when its group has committed their number as its offset.
pub(super) struct CommittingProducer<'a> {
    producer: KafkaProducer<'a>,
    group: BaseConsumer,
    topic: &'a str,
    offset: i64,
}

impl<'a> CommittingProducer<'a> {
    /// Makes the first commit of the group in `config`. On a new cluster, this waits until the offsets topic exists.
    pub(super) fn new(producer: KafkaProducer<'a>, config: &ClientConfig, topic: &'a str) -> Result<Self, DriverError> {
        let group = config.create().map_err(|error| kafka_error("creating a consumer", &error))?;
        let client = Self { producer, group, topic, offset: 0 };
        let deadline = Instant::now() + ADMIN_TIMEOUT;
        while let Err(error) = client.commit() {
            if Instant::now() > deadline {
                return Err(kafka_error("committing the first offset", &error));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(client)
    }

    fn offsets(&self, offset: Offset) -> KafkaResult<TopicPartitionList> {
        let mut offsets = TopicPartitionList::new();
        offsets.add_partition_offset(self.topic, 0, offset).map(|()| offsets)
    }

    fn commit(&self) -> KafkaResult<()> {
        self.group.commit(&self.offsets(Offset::Offset(self.offset))?, CommitMode::Sync)
    }

    fn committed(&self) -> KafkaResult<Option<Offset>> {
        let offsets = self.group.committed_offsets(self.offsets(Offset::Invalid)?, ADMIN_TIMEOUT)?;
        Ok(offsets.find_partition(self.topic, 0).map(|partition| partition.offset()))
    }
}

impl Producer for CommittingProducer<'_> {
    fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        self.producer.send(topic, sequence_number, record)
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        let earlier = acks.len();
        self.producer.poll(wait, acks)?;
        for ack in acks[earlier..].iter().filter(|ack| ack.ok) {
            self.offset += ack.count.cast_signed();
            self.commit().map_err(|error| kafka_error("committing an offset", &error))?;
        }
        Ok(())
    }

    /// Also verifies that the broker has the last commit.
    fn flush(&mut self) -> Result<(), DriverError> {
        let committed = self.committed().map_err(|error| kafka_error("fetching the committed offset", &error))?;
        if committed != Some(Offset::Offset(self.offset)) {
            return Err(DriverError::System(format!("committed offset {}, but fetched {committed:?}", self.offset)));
        }
        self.producer.flush()
    }
}
