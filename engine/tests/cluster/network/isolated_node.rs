//! A node is cut off from its peers but not from its clients. It must stop answering from its stale metadata, so
//! that its clients move to the majority.

use std::io::{self, Read};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::Request;
use serde_json::Value;
use walrus_client::protocol::ErrorCode;
use walrus_client::{Client, Reader, ReaderConfig};
use walrus_testkit::cluster::{Cluster, Network, client_config};
use walrus_testkit::eventually;
use walrus_testkit::frames::{idempotent_batch, produce_request};
use walrus_testkit::history::{History, Id, Outcome, Sent, encode, now};
use walrus_testkit::timing::FAILOVER;

use crate::support::kafka_client::{self, KafkaClient};
use crate::support::load::{Load, PACE};

/// A producer number that [`Load`] does not use.
const PRODUCER: u32 = 1_000_000;
/// Successful requests that show progress. The first few may have been answered before the cut.
const PROGRESS: u64 = 20;

/// A client that repeats one request on its own thread and counts the successes.
struct Worker {
    name: &'static str,
    successes: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<History>,
}

impl Worker {
    fn start(name: &'static str, mut attempt: impl FnMut(&mut History) -> Option<()> + Send + 'static) -> Self {
        let (successes, stop) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let (counter, stopped) = (Arc::clone(&successes), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            let mut history = History::default();
            // It stops only after a success, so that no write is left with an unknown outcome.
            loop {
                if attempt(&mut history).is_some() {
                    counter.fetch_add(1, Ordering::Relaxed);
                    if stopped.load(Ordering::Relaxed) {
                        return history;
                    }
                }
                std::thread::sleep(PACE);
            }
        });
        Worker { name, successes, stop, thread }
    }

    fn finish(self) -> History {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the client does not panic")
    }
}

/// Waits until every worker has made progress from now on.
fn wait_for_progress(workers: &[Worker]) {
    let targets: Vec<u64> = workers.iter().map(|worker| worker.successes.load(Ordering::Relaxed) + PROGRESS).collect();
    for (worker, target) in workers.iter().zip(targets) {
        let what = format!("the {} makes progress", worker.name);
        eventually(&what, || (worker.successes.load(Ordering::Relaxed) >= target).then_some(()));
    }
}

/// Starts a Kafka producer, consumer and group client, all of which depend on node `victim`.
fn kafka_workers(cluster: &Cluster, topic: &str, victim: u64) -> [Worker; 3] {
    let client = || KafkaClient::new(cluster.addresses(), topic);
    let (mut producer, mut consumer, mut committer) = (client(), client(), client());
    let (mut sequence, mut first_attempt, mut offset) = (0, None, 0);
    let produce = move |history: &mut History| {
        let (id, sent_at) = (Id { producer: PRODUCER, sequence }, *first_attempt.get_or_insert_with(now));
        let offset = producer.produce(idempotent_batch(&[encode(id)], (PRODUCER.into(), 0, sequence as i32)))?;
        let outcome = Outcome::Acked(Some(offset));
        history.sent.push(Sent { id, connection: 0, sent_at, completed_at: now(), outcome });
        (sequence, first_attempt) = (sequence + 1, None);
        Some(())
    };
    let mut groups = (0..).map(|number| format!("group-{number}"));
    let group = eventually("the victim coordinates a group", || {
        groups.next().filter(|group| committer.coordinator(group) == Some(victim))
    });
    [
        Worker::start("Kafka producer", produce),
        Worker::start("Kafka consumer", move |_| consumer.fetch(offset).map(|next| offset = next)),
        Worker::start("Kafka group client", move |_| committer.commit(&group, 1)),
    ]
}

#[test]
fn clients_of_an_isolated_node_move_to_the_majority() {
    let Some(network) = Network::build(3) else { return };
    let mut cluster = Cluster::start_on(&network, 3, &[FAILOVER]);
    cluster.register("t", &["rotate=load"]);
    let load = Load::start(&cluster, "t");
    // The first call creates the groups' internal topic, which may take long enough for leaders to move.
    eventually("groups have coordinators", || KafkaClient::new(cluster.addresses(), "t").coordinator("any"));
    let victim = cluster.leader(1, "t");
    let mut workers = Vec::from(kafka_workers(&cluster, "t", victim));

    // The text clients know all nodes and start at the victim. Their writes are forwarded.
    let other = cluster.register_led_by(&["rotate=load"], |leader| leader != victim);
    let mut nodes = cluster.addresses();
    nodes.sort_by_key(|(id, _)| *id != victim);
    let config = client_config(&nodes.into_iter().map(|(_, address)| address).collect::<Vec<_>>().join(","));
    let mut writer = Client::with_config(config.clone()).expect("connects");
    let long_poll = ReaderConfig { wait: Duration::from_secs(30), ..ReaderConfig::default() };
    let mut reader = Reader::open(config, "t", long_poll).expect("connects");
    workers.push(Worker::start("text writer", move |_| writer.put(&other, b"x").ok()));
    workers.push(Worker::start("text reader", move |_| reader.next_batch().ok()?.records.iter().next().map(drop)));
    wait_for_progress(&workers);

    network.isolate(victim);
    wait_for_progress(&workers);
    let address = cluster.node(victim).client_address();
    let metadata = || kafka_client::call(&mut kafka_client::connect(&address)?, &kafka::MetadataRequest::default(), 8);
    eventually("the isolated node rejects Metadata", || metadata().err());

    network.heal();
    cluster.wait_healthy();
    eventually("the node answers Metadata again", || metadata().ok());
    let histories: Vec<History> = workers.into_iter().map(Worker::finish).collect();
    let mut history = load.finish();
    histories.into_iter().for_each(|other| history.merge(other));
    cluster.verify("t", history);
}

/// Asserts that the node answers `ApiVersions` and then resets the connection instead of answering `request`.
fn assert_reset<R: Request>(address: &str, request: &R, version: i16) {
    let mut stream: TcpStream = kafka_client::connect(address).expect("connects");
    kafka_client::call(&mut stream, &kafka::ApiVersionsRequest::default(), 2).expect("ApiVersions is answered");
    let error = kafka_client::call(&mut stream, request, version).err().map(|error| error.kind());
    assert_eq!(error, Some(io::ErrorKind::ConnectionReset), "API key {}", R::KEY);
}

#[test]
fn an_isolated_node_ends_an_established_connection_with_a_close_that_tcp_retransmits() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    let mut stream = kafka_client::connect(&cluster.node(1).client_address()).expect("connects");
    for _ in 0..2 {
        kafka_client::call(&mut stream, &kafka::MetadataRequest::default(), 8).expect("Metadata is answered");
    }
    [2, 3].into_iter().for_each(|id| cluster.node_mut(id).kill());
    assert_eq!(stream.read(&mut [0]).map_err(|error| error.kind()), Ok(0));
}

#[test]
fn a_node_without_a_majority_serves_only_its_own_status() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("t", &[]);
    let survivor = cluster.leader(1, "t");
    let mut client = cluster.client(survivor);
    eventually("a record is stored", || client.put("t", b"committed").ok());
    eventually("the survivor has it", || client.fetch("t", 0, 1, 1000, Duration::ZERO).ok().map(drop));
    cluster.ids().into_iter().filter(|id| *id != survivor).for_each(|id| cluster.node_mut(id).kill());
    let not_ready = Some(ErrorCode::NotReady);
    eventually("STATE is rejected", || (client.state("t").err()?.code() == not_ready).then_some(()));

    let address = cluster.node(survivor).client_address();
    assert_reset(&address, &kafka::MetadataRequest::default(), 8);
    assert_reset(&address, &produce_request("t", idempotent_batch(&[b"x"], (1, 0, 0)), -1), 7);
    assert_reset(&address, &kafka::FetchRequest::default(), 11);
    assert_reset(&address, &kafka::ListOffsetsRequest::default(), 5);
    assert_reset(&address, &kafka::FindCoordinatorRequest::default(), 2);
    assert_reset(&address, &kafka::HeartbeatRequest::default(), 3);
    assert_reset(&address, &kafka::OffsetFetchRequest::default(), 5);
    assert_reset(&address, &kafka::ListGroupsRequest::default(), 2);
    assert_reset(&address, &kafka::DescribeConfigsRequest::default(), 2);
    assert_reset(&address, &kafka::DescribeLogDirsRequest::default(), 1);

    let rejected = [
        "PUT t x",
        "GET t",
        "SEEK t g first",
        "GROUPS t",
        "REGISTER t",
        "DELETE t",
        "FETCH t 0 1",
        "FETCH t 1 1 1000 30000",
    ];
    for request in rejected {
        let reply = String::from_utf8_lossy(client.call_raw(request.as_bytes()).expect("a reply")).into_owned();
        assert!(reply.starts_with("ERR NotReady"), "{request}: {reply}");
    }
    let topics: Value = serde_json::from_str(client.topics().expect("TOPICS is answered")).expect("JSON");
    assert_eq!((&topics[0]["stale"], &topics[0]["leader_node"]), (&Value::Bool(true), &Value::Null));
    client.metrics().expect("METRICS is answered");
    client.ping().expect("PING is answered");
}
