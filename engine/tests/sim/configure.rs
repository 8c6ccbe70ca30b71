//! An admin client that constantly changes a harmless topic config. Such changes must not restart operations in
//! progress on the topic, or those would never finish. Occasionally it makes a topic synced for a moment.

use std::io;
use std::rc::Rc;

use walrus_common::types::split_partition;
use walrus_testkit::frames::{alter_request, frame};

use crate::client::Client;
use crate::load::{Shared, pause};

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

async fn alter(node: u64, topic: &str, setting: &str, value: Option<&str>) -> io::Result<()> {
    let request = alter_request(topic, setting, value);
    Client::connect(node).await?.call_kafka(&frame(&request, 0, 1)).await.map(drop)
}
