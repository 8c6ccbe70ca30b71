//! An admin client that changes the settings of topics.

use std::io;
use std::rc::Rc;

use kafka_protocol::messages::{IncrementalAlterConfigsResponse, ResponseHeader};
use kafka_protocol::protocol::Decodable;
use walrus_common::types::split_partition;
use walrus_testkit::frames::{alter_request, frame};
use walrus_testkit::transactions::COMPACTION_SETTINGS;

use crate::client::Client;
use crate::load::{Shared, pause};

/// Makes all topics compacted.
pub async fn compact(shared: &Shared) {
    for topic in &shared.topics {
        for (setting, value) in COMPACTION_SETTINGS {
            while !alter(shared.any_node(), split_partition(&topic.name).0, setting, Some(value)).await.unwrap_or(false)
            {
                pause(20, 50).await;
            }
        }
    }
}

/// Constantly changes a harmless setting. Such changes must not restart operations in progress on the topic, or those
/// would never finish. Occasionally it makes a topic synced for a moment.
pub async fn run(shared: Rc<Shared>) {
    // No segment reaches this size, so the setting has no effect.
    for segment_bytes in (1u64 << 30).. {
        if shared.stop.get() {
            return;
        }
        let topic = split_partition(&shared.topics[shared.any_topic()].name).0;
        // Failures do not matter.
        let _ = alter(shared.any_node(), topic, "segment.bytes", Some(&segment_bytes.to_string())).await;
        if segment_bytes % 32 == 31 {
            for value in [Some("1"), None] {
                pause(10, 100).await;
                let _ = alter(shared.any_node(), topic, "flush.messages", value).await;
            }
        }
        pause(10, 100).await;
    }
}

/// Returns true if the node confirms the change.
async fn alter(node: u64, topic: &str, setting: &str, value: Option<&str>) -> io::Result<bool> {
    let request = alter_request(topic, setting, value);
    let mut body = Client::connect(node).await?.call_kafka(&frame(&request, 0, 1)).await?;
    ResponseHeader::decode(&mut body, 0).map_err(io::Error::other)?;
    let response = IncrementalAlterConfigsResponse::decode(&mut body, 0).map_err(io::Error::other)?;
    Ok(response.responses[0].error_code == 0)
}
