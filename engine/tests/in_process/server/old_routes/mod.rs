//! The quick tests of a former leader that serves Kafka clients. `tests/cluster` has those with real processes.

mod fetch;
mod produce;

use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::protocol::Request;
use tempfile::{TempDir, tempdir};
use walrus_common::platform::Platform;
use walrus_config::Config;
use walrus_partitions::partition::{Partition, Route};
use walrus_store::disk::faulty::FaultDisk;
use walrus_testkit::WAIT_TIMEOUT;
use walrus_testkit::frames::{alter_request, call, frame, name};

use crate::nodes::{RECORDS, Running, config_in, eventually};

const NOT_LEADER_OR_FOLLOWER: i16 = 6;

/// Two nodes. Each topic has moved from the first to the second, and stays there.
struct Moved {
    former: Running,
    leader: Running,
    former_disk: Arc<FaultDisk>,
    _dirs: [TempDir; 2],
}

impl Moved {
    fn start() -> Self {
        Moved::start_as(config_in)
    }

    fn start_as(config: impl Fn(&Path) -> Config) -> Self {
        let dirs = [(); 2].map(|()| tempdir().expect("a directory"));
        let former_disk = Arc::new(FaultDisk::default());
        let platforms = [Platform { disk: Arc::clone(&former_disk) as _, ..Platform::default() }, Platform::default()];
        let mut nodes = Running::start_cluster_as(config, &platforms, &dirs.each_ref().map(TempDir::path));
        let leader = nodes.remove(1);
        Moved { former: nodes.remove(0), leader, former_disk, _dirs: dirs }
    }

    /// Creates a topic and moves it. Returns its next offset. The former leader holds the last segment before that.
    fn topic(&self, topic: &str, replicas: u32) -> i64 {
        let mut client = self.former.client();
        client.call_raw(format!("REGISTER {topic} replicas={replicas} rotate=always").as_bytes()).expect("is created");
        let at_former = partition(&self.former, topic);
        let mut end = 0;
        while end == 0 || at_former.route() == Route::Here {
            let before = eventually("it has a leader", || Some(at_former.route()).filter(|it| *it != Route::Wait));
            (0..RECORDS).for_each(|_| client.put(topic, b"x").expect("is stored"));
            eventually("it moves", || ![before, Route::Wait].contains(&at_former.route()));
            end += RECORDS.cast_signed();
        }
        self.configure(topic, "walrus.rotation", "never");
        eventually("the leader serves", || self.leader.log().knows_high_watermark(&partition(&self.leader, topic)));
        end
    }

    /// Changes a setting, and waits until both nodes have applied it.
    fn configure(&self, topic: &str, setting: &str, value: &str) {
        let altered = call(&mut connect(&self.leader), &alter_request(topic, setting, Some(value)), 1);
        assert_eq!(altered.expect("is answered").responses[0].error_code, 0);
        for node in [&self.former, &self.leader] {
            node.runtime.block_on(node.log().catch_up()).expect("the metadata is available");
        }
    }

    fn put(&self, topic: &str) {
        self.leader.client().put(topic, b"x").expect("is stored");
    }

    fn end(&self, topic: &str) -> i64 {
        partition(&self.leader, topic).offsets().high_watermark.0.cast_signed()
    }
}

fn partition(node: &Running, topic: &str) -> Arc<Partition> {
    eventually("the node knows the topic", || node.log().partitions().get(topic))
}

fn connect(node: &Running) -> TcpStream {
    let stream = TcpStream::connect(node.node.client_address()).expect("connects");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
    stream
}

fn send<R: Request>(stream: &mut TcpStream, request: &R, version: i16) {
    stream.write_all(&frame(request, version, 1)).expect("is sent");
}

/// Returns a request for the first partition of each topic, from its offset on.
fn fetch_request(wanted: &[(&str, i64)], wait_ms: u32) -> FetchRequest {
    let topic = |(topic, offset): &(&str, i64)| {
        let partition = FetchPartition::default().with_fetch_offset(*offset).with_partition_max_bytes(1 << 20);
        FetchTopic::default().with_topic(name(topic)).with_partitions(vec![partition])
    };
    let request = FetchRequest::default().with_max_wait_ms(wait_ms.cast_signed()).with_min_bytes(1);
    request.with_topics(wanted.iter().map(topic).collect())
}
