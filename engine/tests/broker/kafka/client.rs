//! A minimal Kafka client on one connection.

use std::io::{Read, Write};
use std::ops::RangeInclusive;

use bytes::Bytes;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::produce_response::PartitionProduceResponse;
use kafka_protocol::messages::{ApiVersionsRequest, FetchRequest, ResponseHeader};
use kafka_protocol::protocol::{Decodable, HeaderVersion, Request};
use kafka_protocol::records::{Record, RecordBatchDecoder};
use walrus_testkit::frames::{API_VERSIONS_VERSION, as_known_client, frame_as, name, produce_request};
use walrus_testkit::text::RawClient;

use crate::support::TestBroker;

pub struct Client {
    pub raw: RawClient,
    sent: i32,
}

impl Client {
    pub fn connect(broker: &TestBroker) -> Self {
        Client::over(broker.client())
    }

    /// Connects as a client that is known to handle leader hints and referrals.
    pub fn connect_as_known(broker: &TestBroker) -> Self {
        let mut client = Client::connect(broker);
        client.call(&as_known_client(), API_VERSIONS_VERSION);
        client
    }

    pub fn over(raw: RawClient) -> Self {
        Client { raw, sent: 0 }
    }

    /// Sends one request and decodes its response, which must have no trailing bytes.
    pub fn call<R: Request>(&mut self, request: &R, version: i16) -> R::Response {
        self.send(request, version);
        self.receive::<R>(version)
    }

    pub fn send<R: Request>(&mut self, request: &R, version: i16) {
        self.send_as("test", request, version);
    }

    pub fn send_as<R: Request>(&mut self, client_id: &'static str, request: &R, version: i16) {
        self.sent += 1;
        self.raw.send_bytes(&frame_as(client_id, request, version, self.sent));
    }

    /// Sends a hand-encoded request, for versions that the library does not support. Returns the response body.
    pub fn call_raw(&mut self, key: i16, version: i16, body: &[u8]) -> Bytes {
        self.sent += 1;
        self.raw.send_bytes(&raw_request(key, version, self.sent, body));
        self.receive_raw().split_off(4)
    }

    fn receive_raw(&mut self) -> Bytes {
        let mut length = [0; 4];
        self.raw.stream.read_exact(&mut length).expect("a reply comes");
        let mut body = vec![0; u32::from_be_bytes(length) as usize];
        self.raw.stream.read_exact(&mut body).expect("the reply is complete");
        Bytes::from(body)
    }

    /// Reads the next response. It must belong to the request that was followed by `back` further requests.
    pub fn receive_earlier<R: Request>(&mut self, version: i16, back: i32) -> R::Response {
        let mut body = self.receive_raw();
        let header = ResponseHeader::decode(&mut body, R::Response::header_version(version)).expect("a header");
        assert_eq!(header.correlation_id, self.sent - back, "replies come in the order of the requests");
        let response = R::Response::decode(&mut body, version).expect("a reply of this version");
        assert!(body.is_empty(), "{} bytes are left of the reply in version {version}", body.len());
        response
    }

    pub fn receive<R: Request>(&mut self, version: i16) -> R::Response {
        self.receive_earlier::<R>(version, 0)
    }

    /// Returns the versions of a request that both the broker and the library support.
    pub fn versions<R: Request>(&mut self) -> RangeInclusive<i16> {
        let offered = self.call(&ApiVersionsRequest::default(), 0).api_keys;
        let served = offered.iter().find(|served| served.api_key == R::KEY).expect("the API is offered");
        served.min_version.max(R::VERSIONS.min)..=served.max_version.min(R::VERSIONS.max)
    }

    /// Produces one batch to partition 0.
    pub fn produce(&mut self, topic: &str, batch: Bytes) -> PartitionProduceResponse {
        let response = self.call(&produce_request(topic, batch, -1), 7);
        response.responses[0].partition_responses[0].clone()
    }

    pub fn fetch(&mut self, topic: &str, offset: i64, wait_ms: i32) -> PartitionData {
        let response = self.call(&fetch_request(topic, offset, wait_ms), 11);
        response.responses[0].partitions[0].clone()
    }

    /// Returns the offsets and values of all records from `offset` on.
    pub fn fetch_all(&mut self, topic: &str, mut offset: i64) -> Vec<(i64, Vec<u8>)> {
        let mut all = Vec::new();
        loop {
            let found = records(&self.fetch(topic, offset, 0));
            let Some(last) = found.last() else { return all };
            let next = last.offset + 1;
            // Fetch returns whole batches, so the first one may start before the requested offset.
            let wanted = found.into_iter().filter(|record| record.offset >= offset);
            all.extend(wanted.map(|record| (record.offset, record.value.unwrap_or_default().to_vec())));
            offset = next;
        }
    }

    /// Asserts that the broker has closed the connection without responding.
    pub fn expect_closed(&mut self) {
        self.raw.expect_closed();
    }

    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.raw.stream.write_all(bytes).expect("the write succeeds");
    }
}

/// Encodes a request with the correlation id `number` and a null client id.
pub fn raw_request(key: i16, version: i16, number: i32, body: &[u8]) -> Vec<u8> {
    let header =
        [&key.to_be_bytes()[..], &version.to_be_bytes(), &number.to_be_bytes(), &(-1i16).to_be_bytes()].concat();
    let length = (header.len() + body.len()) as u32;
    [&length.to_be_bytes()[..], &header, body].concat()
}

pub fn fetch_request(topic: &str, offset: i64, wait_ms: i32) -> FetchRequest {
    let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
    let topic = FetchTopic::default().with_topic(name(topic)).with_partitions(vec![partition]);
    FetchRequest::default().with_max_wait_ms(wait_ms).with_min_bytes(1).with_max_bytes(1 << 20).with_topics(vec![topic])
}

pub fn records(fetched: &PartitionData) -> Vec<Record> {
    let Some(mut batches) = fetched.records.clone() else { return Vec::new() };
    let sets = RecordBatchDecoder::decode_all(&mut batches).expect("whole batches with good checksums");
    sets.into_iter().flat_map(|set| set.records).collect()
}
