//! kafkang. It reloads its metadata only if the application asks for that, which this one does not.

use std::time::Duration;

use kafkang::consumer::{Consumer, FetchOffset, GroupOffsetStorage};
use kafkang::producer::{Producer, Record};

use crate::{FETCH_BYTES, Result, send_each_key};

/// It fetches from one node after the other, so its default waits at the quiet nodes would add up.
const FETCH_WAIT: Duration = Duration::from_millis(10);

fn hosts(brokers: &str) -> Vec<String> {
    brokers.split(',').map(String::from).collect()
}

pub fn produce(brokers: &str, topic: &str, partitions: i32) -> Result<()> {
    let mut producer = Producer::from_hosts(hosts(brokers)).create()?;

    send_each_key(|key| {
        let record_for = |partition| Record::from_key_value(topic, key, key).with_partition(partition);
        let records: Vec<_> = (0..partitions).map(record_for).collect();

        let mut offsets = vec![-1; records.len()];
        for confirm in producer.send_all(&records)?.into_iter().flat_map(|topic| topic.partition_confirms) {
            offsets[confirm.partition as usize] = confirm.offset.map_err(|code| format!("{code:?}"))?;
        }
        Ok(offsets)
    })
}

pub fn consume(brokers: &str, group: &str, topics: &[&str]) -> Result<()> {
    let mut builder = Consumer::from_hosts(hosts(brokers))
        .with_group(group.into())
        .with_offset_storage(Some(GroupOffsetStorage::Kafka))
        .with_fallback_offset(FetchOffset::Earliest)
        .with_fetch_max_wait_time(FETCH_WAIT)
        .with_fetch_max_bytes_per_partition(FETCH_BYTES);
    for topic in topics {
        builder = builder.with_topic(topic.to_string());
    }
    let mut consumer = builder.create()?;

    loop {
        for batch in consumer.poll()?.into_iter() {
            for record in batch.messages() {
                println!("record {}", str::from_utf8(record.key)?);
            }
            consumer.consume_messageset(&batch)?;
        }
        consumer.commit_consumed()?;
    }
}
