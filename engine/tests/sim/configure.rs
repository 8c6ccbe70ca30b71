//! An admin client that constantly changes a harmless topic config. Such changes must not restart operations in
//! progress on the topic, or those would never finish.

use std::io;
use std::rc::Rc;

use kafka_protocol::messages::IncrementalAlterConfigsRequest;
use kafka_protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::protocol::StrBytes;
use walrus_common::types::split_partition;
use walrus_testkit::frames::frame;

use crate::client::Client;
use crate::load::{Shared, pause};

/// Kafka's resource type for topics.
const TOPIC: i8 = 2;

pub async fn run(shared: Rc<Shared>) {
    // No segment reaches this size, so the setting has no effect.
    for segment_bytes in (1u64 << 30).. {
        if shared.stop.get() {
            return;
        }
        let topic = &shared.topics[shared.any_topic()];
        // Failures do not matter.
        let _ = alter(shared.any_node(), split_partition(&topic.name).0, segment_bytes).await;
        pause(10, 100).await;
    }
}

async fn alter(node: u64, topic: &str, segment_bytes: u64) -> io::Result<()> {
    let setting = AlterableConfig::default()
        .with_name(StrBytes::from_static_str("segment.bytes"))
        .with_value(Some(StrBytes::from_string(segment_bytes.to_string())));
    let resource = AlterConfigsResource::default()
        .with_resource_type(TOPIC)
        .with_resource_name(StrBytes::from_string(topic.to_owned()))
        .with_configs(vec![setting]);
    let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
    Client::connect(node).await?.call_kafka(&frame(&request, 0, 1)).await.map(drop)
}
