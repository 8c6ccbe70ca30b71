//! Readers that record their results in the history.

use std::io;
use std::rc::Rc;

use serde_json::Value;
use walrus_client::protocol::error_code::Retry;
use walrus_client::protocol::reply::Fetched;
use walrus_client::protocol::{ErrorCode, Reply, Request};
use walrus_common::sim::trace;
use walrus_common::types::PartitionId;
use walrus_testkit::checker::Log;
use walrus_testkit::history::{Delivery, Fetch, FetchResult, FinalState, decode};

use crate::client::Client;
use crate::load::{Shared, Topic, now, pause};

/// Follows all topics with `FETCH` through random nodes, and occasionally rereads older offsets.
pub async fn read_by_offset(shared: Rc<Shared>, mut round: u64) {
    let mut next = vec![0; shared.topics.len()];
    while !shared.stop.get() {
        let Ok(mut client) = Client::connect(shared.any_node()).await else {
            pause(5, 30).await;
            continue;
        };
        let topic_index = shared.any_topic();
        let (topic, next) = (&shared.topics[topic_index], &mut next[topic_index]);
        for _ in 0..8 {
            round += 1;
            let look_back = round.is_multiple_of(4);
            let from = if look_back { *next * (round * 7 % 10) / 10 } else { *next };
            let Ok(fetch) = fetch_once(&mut client, &topic.name, from, 100, 20).await else {
                topic.error("(fetch failed)");
                break;
            };
            if let (FetchResult::Records { first, records }, false) = (&fetch.answer, look_back) {
                *next = (*next).max(first + records.len() as u64);
            }
            topic.history.borrow_mut().fetches.push(fetch);
            pause(5, 40).await;
            if shared.stop.get() {
                return;
            }
        }
    }
}

async fn fetch_once(client: &mut Client, topic: &str, from: u64, max_records: u64, wait_ms: u64) -> io::Result<Fetch> {
    let sent_at = now();
    let wait_ms = (wait_ms > 0).then_some(wait_ms);
    let request = Request::Fetch { topic, offset: from, max_records, max_bytes: Some(64 << 10), wait_ms };
    let body = client.call(&request).await?;
    let answer = match Reply::parse(&body) {
        Ok(Reply::Payload(payload)) => {
            let fetched = Fetched::parse(payload).map_err(io::Error::other)?;
            FetchResult::Records {
                first: fetched.first_offset(),
                records: fetched.records.iter().map(decode).collect(),
            }
        }
        Ok(Reply::Err { code: ErrorCode::OffsetOutOfRange, .. }) => FetchResult::OutOfRange,
        _ => return Err(io::ErrorKind::Other.into()),
    };
    trace::event("fetched", &[client.node, from], &body);
    Ok(Fetch { node: client.node, sent_at, completed_at: now(), from, answer })
}

/// Reads one topic with `GET` as the only consumer of its group.
pub async fn read_by_cursor(shared: Rc<Shared>, topic_index: usize) {
    const GROUP: &str = "g";
    let topic = &shared.topics[topic_index];
    while !shared.stop.get() {
        let Ok(mut client) = Client::connect(shared.any_node()).await else {
            pause(5, 30).await;
            continue;
        };
        while !shared.stop.get() {
            let sent_at = now();
            let body = client.call(&Request::Get { topic: &topic.name, group: Some(GROUP) }).await;
            let (delivery, succeeded) = match body.as_deref().map(Reply::parse) {
                Ok(Ok(Reply::Payload(record))) => (Some(Delivery::Record(decode(record))), true),
                Ok(Ok(Reply::Empty)) => (Some(Delivery::Nothing { sent_at }), true),
                Ok(Ok(Reply::Err { code, .. })) if code.retry() == Retry::Safe => (None, false),
                _ => (Some(Delivery::Unknown), false),
            };
            topic.history.borrow_mut().deliveries.entry(GROUP.to_owned()).or_default().extend(delivery);
            if !succeeded {
                break;
            }
            pause(1, 20).await;
        }
        pause(5, 30).await;
    }
}

/// Reads a whole topic through `node`, retrying until it reaches the end.
pub async fn read_all(node: u64, topic: &Topic) -> Log {
    let mut log = Log { node, ..Log::default() };
    let mut next = 0;
    loop {
        let Ok(mut client) = Client::connect(node).await else {
            pause(20, 50).await;
            continue;
        };
        while let Ok(fetch) = fetch_once(&mut client, &topic.name, next, 10_000, 0).await {
            // Record this fetch too, so that the checker detects a stale read.
            topic.history.borrow_mut().fetches.push(fetch.clone());
            let FetchResult::Records { first, records } = fetch.answer else { break };
            if first > next {
                log.gaps.push(next..first);
            }
            next = first + records.len() as u64;
            if records.is_empty() {
                return log;
            }
            log.records.extend(records);
        }
        pause(20, 50).await;
    }
}

/// Returns the partition id and final `STATE` of a topic.
pub async fn final_state(node: u64, topic: &str) -> (PartitionId, FinalState) {
    loop {
        if let Ok(mut client) = Client::connect(node).await
            && let Ok(body) = client.call(&Request::State { topic }).await
            && let Ok(state) = serde_json::from_slice::<Value>(&body)
        {
            let number = |value: &Value| value.as_u64().expect("a number");
            let cursors = state["cursors"].as_object().expect("groups and positions");
            let lost = state["possible_loss"].as_array().expect("a list");
            let final_state = FinalState {
                next_offset: number(&state["next_offset"]),
                cursors: cursors.iter().map(|(group, position)| (group.clone(), number(position))).collect(),
                lost: lost.iter().map(|loss| number(&loss["from"])..number(&loss["next"])).collect(),
            };
            return (PartitionId(number(&state["partition_id"])), final_state);
        }
        pause(20, 50).await;
    }
}
