//! samsa. It never reloads its metadata, and its consumer ignores the errors of partitions.

use samsa::prelude::{
    BrokerAddress, ConsumerBuilder, KafkaCode, ProduceMessage, ProducerBuilder, TcpConnection, TopicPartitionsBuilder,
};
use tokio::runtime::Runtime;

use crate::{FETCH_BYTES, Result, send_each_key};

/// Converts samsa's error, which does not implement `Error`.
fn explain(error: samsa::prelude::Error) -> String {
    format!("{error:?}")
}

fn addresses(brokers: &str) -> Result<Vec<BrokerAddress>> {
    let parse = |address: &str| {
        let (host, port) = address.split_once(':').ok_or("an address lacks its port")?;
        Ok(BrokerAddress { host: host.into(), port: port.parse()? })
    };
    brokers.split(',').map(parse).collect()
}

pub fn produce(brokers: &str, topic: &str, partitions: i32) -> Result<()> {
    let runtime = Runtime::new()?;
    let mut builder = runtime
        .block_on(ProducerBuilder::<TcpConnection>::new(addresses(brokers)?, vec![topic.into()]))
        .map_err(explain)?;
    // By default it asks for no acknowledgement, and each send waits a second for more records.
    // With `acks=-1` it would not read the responses.
    builder.required_acks(1).max_batch_size(partitions as usize);
    let mut producer = runtime.block_on(builder.build());

    send_each_key(|key| {
        for partition_id in 0..partitions {
            let text = Some(key.to_owned().into());
            let record =
                ProduceMessage { topic: topic.into(), partition_id, key: text.clone(), value: text, headers: vec![] };
            runtime.block_on(producer.produce(record));
        }
        let responses = producer.receiver.blocking_recv().ok_or("the producer has ended")?;

        let mut offsets = vec![-1; partitions as usize];
        let topics = responses.into_iter().flatten().flat_map(|response| response.responses);
        for partition in topics.flat_map(|topic| topic.partition_responses) {
            if partition.error_code != KafkaCode::None {
                return Err(format!("{:?}", partition.error_code).into());
            }
            offsets[partition.index as usize] = partition.base_offset;
        }
        Ok(offsets)
    })
}

/// Reads only the first partition of the first topic, and without a group. samsa misparses a response with several
/// partitions, and a member of a group ignores its settings for fetches.
pub fn consume(brokers: &str, topic: &str) -> Result<()> {
    Runtime::new()?.block_on(async {
        let partitions = TopicPartitionsBuilder::new().assign(topic.into(), vec![0]).build();
        let builder = ConsumerBuilder::<TcpConnection>::new(addresses(brokers)?, partitions).await.map_err(explain)?;
        let mut consumer = builder.max_bytes(FETCH_BYTES).max_partition_bytes(FETCH_BYTES).build();

        loop {
            let (records, _) = consumer.next_batch().await.map_err(explain)?;
            for record in records {
                println!("record {}", str::from_utf8(&record.key)?);
            }
        }
    })
}
