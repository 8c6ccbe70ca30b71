//! A consumer that names a rack, and so reads from followers (KIP-392).

use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{FetchRequest, FetchResponse, ResponseHeader};
use kafka_protocol::protocol::{Decodable, StrBytes};
use walrus_common::types::split_partition;

use super::{Clients, Protocol, Read, records};
use crate::environment::Environment;
use crate::frames::{frame, name};

const VERSION: i16 = 11;
const OFFSET_OUT_OF_RANGE: i16 = 1;
/// Number of fetches after which the consumer moves to another partition, node and rack.
const STAY_FETCHES: usize = 12;

/// Returns the rack in which a test must put this node. Nodes 1 and 4 share one.
pub fn rack_of(node: u64) -> String {
    format!("rack-{}", node % 3)
}

/// Starts at any node, like a consumer with old metadata, and follows redirects. It asks only for offsets that exist,
/// often right behind the newest acknowledged record, which a follower may not have yet.
pub(super) async fn roam<E: Environment>(clients: &Clients<E>) {
    let environment = &clients.environment;
    while !environment.is_stopped() {
        environment.pause(5, 30).await;
        let mut node = environment.one_of(&environment.nodes());
        let Some(mut stream) = environment.connect_as_any_client(node).await else { continue };
        let rack = rack_of(if environment.one_in(3) { environment.one_of(&environment.nodes()) } else { node });
        let partition = environment.below(clients.partitions.len() as u64) as usize;
        let mut from = environment.below(clients.history().acked_end(partition) + 1);
        for _ in 0..STAY_FETCHES {
            if environment.one_in(3) {
                from = clients.history().acked_end(partition);
            }
            let max_bytes = environment.one_of(&[1, 1 << 20]);
            // These segments are so small that only a consumer without long polls is referred to their holders.
            let wait_ms = environment.one_of(&[0, 20]);
            let request = request(&clients.partitions[partition], from, max_bytes, &rack).with_max_wait_ms(wait_ms);
            let request = frame(&request, VERSION, 1);
            let sent_at = environment.now();
            let Ok(mut body) = environment.call(&mut stream, &request, u32::from_be_bytes).await else { break };
            ResponseHeader::decode(&mut body, 0).expect("a response header");
            let response = FetchResponse::decode(&mut body, VERSION);
            let fetched = response.expect("a response").responses.remove(0).partitions.remove(0);
            if fetched.error_code == OFFSET_OUT_OF_RANGE {
                clients.history().out_of_range.push((partition, from));
            }
            if fetched.error_code != 0 || environment.is_stopped() {
                break;
            }
            if let Ok(follower) = u64::try_from(fetched.preferred_read_replica.0) {
                let Some(connected) = environment.connect_as_any_client(follower).await else { break };
                (node, stream) = (follower, connected);
                continue;
            }
            let (records, next) = records::committed(fetched, from);
            let completed_at = environment.now();
            // A follower's last stable offset may trail one that the leader has reported, so it is not recorded.
            clients.history().reads.push(Read {
                partition,
                node,
                protocol: Protocol::Kafka,
                sent_at,
                completed_at,
                offsets: from..next,
                records,
                last_stable_offset: None,
            });
            from = next;
            environment.pause(1, 20).await;
        }
    }
}

fn request(partition: &str, from: u64, max_bytes: i32, rack: &str) -> FetchRequest {
    let (topic, index) = split_partition(partition);
    let wanted = FetchPartition::default()
        .with_partition(index as i32)
        .with_fetch_offset(from as i64)
        .with_partition_max_bytes(max_bytes);
    FetchRequest::default()
        .with_isolation_level(1)
        .with_min_bytes(1)
        .with_rack_id(StrBytes::from_string(rack.to_owned()))
        .with_topics(vec![FetchTopic::default().with_topic(name(topic)).with_partitions(vec![wanted])])
}
