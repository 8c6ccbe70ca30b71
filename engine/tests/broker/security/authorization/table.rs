//! Sends every request of both protocols, in every version: before the login, without its ACLs, and with exactly them.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io::{BufRead, BufReader, Read};
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{ApiKey, ApiVersionsRequest, MetadataRequest, ResponseHeader};
use kafka_protocol::protocol::{Decodable, HeaderVersion, Request};
use walrus_client::protocol::Verb;
use walrus_security::acl::Operation::All;
use walrus_security::acl::Resource;
use walrus_testkit::frames::{self, name};
use walrus_testkit::oauth::Provider;
use walrus_testkit::process::Broker;
use walrus_testkit::secure::{ADMIN_PASSWORD, SecurityFiles};
use walrus_testkit::text::{self, RawClient};

use super::{Admin, Grant, LISTENER, PASSWORD, USER, error_codes, kafka_as, log_in, rows, start};
use crate::kafka::client::Client;

/// The "versions" of a text request.
const FRAMED: i16 = 0;
const LINES: i16 = 1;

/// What a request is built for.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub version: i16,
    /// Names the topic `t` by its id.
    pub topic: &'a MetadataRequestTopic,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Kafka(i16),
    Text(Verb),
}

/// One request, and what it needs.
pub struct Row {
    kind: Kind,
    versions: RangeInclusive<i16>,
    encode: Box<dyn Fn(Context<'_>) -> Vec<u8>>,
    /// Reads the response in this version, and returns it as text.
    receive: fn(&mut RawClient, i16) -> String,
    needs: Vec<Grant>,
    /// An ACL that can replace the last one in `needs`.
    alternative: Option<Grant>,
    /// What the response contains only if the request is allowed. A denial is then not an error.
    shows: Option<&'static str>,
    /// The error with which the request fails after it has passed its checks.
    fails_with: Option<&'static str>,
    is_part_of_login: bool,
}

impl Row {
    pub fn kafka<R: Request<Response: Debug>>(needs: &[Grant], build: impl Fn(Context<'_>) -> R + 'static) -> Self {
        let encode = move |context: Context<'_>| frames::frame(&build(context), context.version, 0);
        Row::new(Kind::Kafka(R::KEY), R::VERSIONS.min..=R::VERSIONS.max, Box::new(encode), receive_kafka::<R>, needs)
    }

    pub fn text(needs: &[Grant], request: &'static str) -> Self {
        let verb = request.split(' ').next().and_then(Verb::from_name).expect("a verb");
        let encode = move |context: Context<'_>| match context.version {
            FRAMED => text::frame(request.as_bytes()),
            _ => format!("{request}\n").into_bytes(),
        };
        let versions = FRAMED..=if verb == Verb::Append { FRAMED } else { LINES };
        Row::new(Kind::Text(verb), versions, Box::new(encode), receive_text, needs)
    }

    fn new(
        kind: Kind,
        versions: RangeInclusive<i16>,
        encode: Box<dyn Fn(Context<'_>) -> Vec<u8>>,
        receive: fn(&mut RawClient, i16) -> String,
        needs: &[Grant],
    ) -> Self {
        let needs = needs.to_vec();
        Row {
            kind,
            versions,
            encode,
            receive,
            needs,
            alternative: None,
            shows: None,
            fails_with: None,
            is_part_of_login: false,
        }
    }

    pub fn since(self, version: i16) -> Self {
        Row { versions: version..=*self.versions.end(), ..self }
    }

    pub fn or(self, alternative: Grant) -> Self {
        Row { alternative: Some(alternative), ..self }
    }

    pub fn shows(self, text: &'static str) -> Self {
        Row { shows: Some(text), ..self }
    }

    pub fn fails_with(self, error: &'static str) -> Self {
        Row { fails_with: Some(error), ..self }
    }

    pub fn part_of_login(self) -> Self {
        Row { is_part_of_login: true, ..self }
    }

    /// Returns Kafka's error codes in a response, or the code of a text reply.
    fn errors(&self, response: &str) -> Vec<String> {
        match self.kind {
            Kind::Kafka(_) => error_codes(response).iter().map(ToString::to_string).collect(),
            Kind::Text(_) => response
                .strip_prefix("ERR ")
                .into_iter()
                .flat_map(|rest| rest.split(' ').take(1))
                .map(str::to_owned)
                .collect(),
        }
    }

    fn denial(&self, resource: Resource<'_>) -> &'static str {
        match (self.kind, resource) {
            (Kind::Text(_), _) => "Forbidden",
            (_, Resource::Topic(_)) => "29",
            (_, Resource::Group(_)) => "30",
            (_, Resource::Cluster) => "31",
            (_, Resource::TransactionalId(_)) => "53",
        }
    }
}

fn receive_kafka<R: Request<Response: Debug>>(client: &mut RawClient, version: i16) -> String {
    let mut length = [0; 4];
    client.stream.read_exact(&mut length).expect("a response comes");
    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    client.stream.read_exact(&mut body).expect("the response is complete");
    let mut body = Bytes::from(body);
    ResponseHeader::decode(&mut body, R::Response::header_version(version)).expect("a header");
    let response = R::Response::decode(&mut body, version).expect("a response of this version");
    assert!(body.is_empty(), "the response has trailing bytes");
    format!("{response:?}")
}

/// Reads a reply, which must have only one line in line mode.
fn receive_text(client: &mut RawClient, version: i16) -> String {
    if version == FRAMED {
        return client.receive_text();
    }
    let mut line = String::new();
    BufReader::new(&client.stream).read_line(&mut line).expect("a line comes");
    line
}

/// Asks with the client id of `walrus-cli`, to which the broker also lists its own APIs.
fn offered_apis(admin: &mut Admin) -> Vec<ApiVersion> {
    admin.kafka.send_as("walrus-cli", &ApiVersionsRequest::default(), 0);
    admin.kafka.receive::<ApiVersionsRequest>(0).api_keys
}

/// Returns the rows, limited to the versions that the broker offers.
fn offered_rows(admin: &mut Admin) -> Vec<Row> {
    let offered = offered_apis(admin);
    let mut rows = rows::kafka();
    for row in &mut rows {
        let api = offered.iter().find(|api| Kind::Kafka(api.api_key) == row.kind).expect("the API is offered");
        row.versions = api.min_version.max(*row.versions.start())..=api.max_version.min(*row.versions.end());
        assert!(!row.versions.is_empty(), "{:?} is tested in no version", row.kind);
    }
    rows
}

/// The user's connections stay open throughout, so every step also tests that they notice changed ACLs.
struct Bench {
    admin: Admin,
    kafka: RawClient,
    /// The connections for [`FRAMED`] and [`LINES`].
    text: [RawClient; 2],
    topic: MetadataRequestTopic,
}

impl Bench {
    fn new(mut admin: Admin) -> Self {
        admin.start_coordinators();
        admin.start_transactions();
        admin.run(&["REGISTER empty"]);
        let mut lines = RawClient::connect(admin.address);
        lines.send_bytes(format!("AUTH {USER} {PASSWORD}\n").as_bytes());
        assert_eq!(receive_text(&mut lines, LINES), "OK\n");
        let (kafka, text) = (admin.kafka_user().raw, [admin.text_user(), lines]);
        Bench { admin, kafka, text, topic: MetadataRequestTopic::default() }
    }

    /// Ensures that the topic `t` exists with the Kafka group `g` or the cursor `c`, and that the topic `new` does not.
    fn prepare(&mut self, kind: Kind) {
        self.admin.text.call("DELETE new");
        self.admin.run(&["REGISTER t"]);
        match kind {
            Kind::Kafka(_) => self.admin.commit("g", "t"),
            Kind::Text(_) => self.admin.run(&["SEEK t c first"]),
        }
        let by_name = MetadataRequestTopic::default().with_name(Some(name("t")));
        let id =
            self.admin.kafka.call(&MetadataRequest::default().with_topics(Some(vec![by_name])), 12).topics[0].topic_id;
        self.topic = MetadataRequestTopic::default().with_name(None).with_topic_id(id);
    }

    /// Returns the offsets of all partitions other than the internal ones.
    fn contents(&mut self) -> Vec<String> {
        let topics = self.admin.text.json("TOPICS");
        let rows = topics.as_array().expect("a list").iter();
        let rows = rows.map(|row| format!("{} {} {}", row["topic"], row["first_offset"], row["next_offset"]));
        rows.filter(|row| !row.starts_with("\"__")).collect()
    }

    fn call(&mut self, row: &Row, version: i16) -> String {
        let client = match row.kind {
            Kind::Kafka(_) => &mut self.kafka,
            Kind::Text(_) => &mut self.text[version as usize],
        };
        client.send_bytes(&(row.encode)(Context { version, topic: &self.topic }));
        (row.receive)(client, version)
    }

    fn expect_allowed(&mut self, row: &Row, grants: &[Grant]) {
        self.admin.set_acls(grants, &[]);
        for version in row.versions.clone() {
            self.prepare(row.kind);
            let response = self.call(row, version);
            let what = format!("{:?} version {version} with {grants:?}: {response}", row.kind);
            assert_eq!(row.errors(&response), Vec::from_iter(row.fails_with), "{what}");
            assert!(row.shows.is_none_or(|text| response.contains(text)), "{what}");
        }
    }

    /// Checks that the request is denied for lack of `missing`, and changes no topic.
    fn expect_denied(&mut self, row: &Row, missing: Grant, topic_exists: bool) {
        let before = self.contents();
        for version in row.versions.clone() {
            let response = self.call(row, version);
            let what = format!("{:?} version {version} without {missing:?}: {response}", row.kind);
            let errors = row.errors(&response);
            let is_denied = match row.shows {
                Some(text) => !response.contains(text) && errors.iter().all(|error| error == row.denial(missing.1)),
                // The periodic cleanup removes a group whose only topic was deleted: GROUP_ID_NOT_FOUND.
                None if !topic_exists && errors == ["69", "29"] => true,
                // As in Kafka, an id that belongs to no topic is UNKNOWN_TOPIC_ID for everyone.
                None => errors == [row.denial(missing.1)] || !topic_exists && errors == ["100"],
            };
            assert!(is_denied, "{what}");
        }
        assert_eq!(self.contents(), before, "{:?} has taken effect without {missing:?}", row.kind);
    }

    fn check(&mut self, row: &Row) {
        for (position, missing) in row.needs.iter().copied().enumerate() {
            self.prepare(row.kind);
            let everything =
                [Resource::Topic("*"), Resource::Group("*"), Resource::Cluster, Resource::TransactionalId("*")];
            let alternative = row.alternative.filter(|_| position + 1 == row.needs.len());
            let denied: Vec<Grant> = [missing].into_iter().chain(alternative).collect();
            self.admin.set_acls(&everything.map(|resource| (All, resource)), &denied);
            self.expect_denied(row, missing, true);

            let others: Vec<Grant> = row.needs.iter().copied().filter(|need| *need != missing).collect();
            self.admin.set_acls(&others, &[]);
            self.expect_denied(row, missing, true);
            if missing.1 == Resource::Topic("t") {
                self.admin.run(&["DELETE t"]);
                self.expect_denied(row, missing, false);
            }
        }
        self.expect_allowed(row, &row.needs);
        if let (Some(alternative), Some((_, others))) = (row.alternative, row.needs.split_last()) {
            self.expect_allowed(row, &[others, &[alternative]].concat());
        }
    }
}

#[test]
fn every_request_has_a_row() {
    let (_node, mut admin) = start();
    let kinds: Vec<Kind> = rows::kafka().iter().chain(&rows::text()).map(|row| row.kind).collect();
    let apis = offered_apis(&mut admin);
    for kind in apis.iter().map(|api| Kind::Kafka(api.api_key)).chain(Verb::ALL.map(Kind::Text)) {
        assert!(kinds.contains(&kind), "{kind:?} has no row; add it to rows.rs and to docs/reference/acls.md");
    }
}

#[test]
fn no_request_is_served_before_the_login() {
    let (_node, mut admin) = start();
    let rows: Vec<Row> = offered_rows(&mut admin).into_iter().chain(rows::text()).collect();
    let topic = MetadataRequestTopic::default();
    // All requests are sent first, because the broker may delay each refusal.
    let mut sent = Vec::new();
    for row in rows.iter().filter(|row| !row.is_part_of_login) {
        for version in BTreeSet::from([*row.versions.start(), *row.versions.end()]) {
            let mut client = RawClient::connect(admin.address);
            client.send_bytes(&(row.encode)(Context { version, topic: &topic }));
            sent.push((row, version, client));
        }
    }
    for (row, version, mut client) in sent {
        if let Kind::Text(verb) = row.kind {
            assert_eq!(row.errors(&receive_text(&mut client, version)), ["Unauthenticated"], "{verb:?}");
        }
        client.expect_closed();
    }
    assert_eq!(admin.text.call("TOPICS"), "[]");
}

#[test]
#[ignore = "slow"]
fn no_request_is_served_after_the_session_has_ended() {
    let (_node, mut admin) = start();
    let mut rows: Vec<Row> = offered_rows(&mut admin).into_iter().chain(rows::text()).collect();
    let sasl = [ApiKey::SaslHandshake, ApiKey::SaslAuthenticate].map(|key| Kind::Kafka(key as i16));
    rows.retain(|row| !sasl.contains(&row.kind));
    let files = SecurityFiles::generate();
    let provider = Provider::start();
    let broker = Broker::start_secure(&files, &["--listener", LISTENER, "--max-session-ms=1s", &provider.flag()]);
    let login = format!("AUTH-TOKEN {}", provider.token(USER, 3600.0));
    let text_login = |client: &mut RawClient, version: i16| {
        let request = if version == FRAMED { text::frame(login.as_bytes()) } else { format!("{login}\n").into_bytes() };
        client.send_bytes(&request);
        assert_eq!(receive_text(client, version).trim_end(), "OK session 1000");
    };
    let mut sessions = Vec::new();
    for row in &rows {
        if let Kind::Kafka(_) = row.kind {
            sessions.push((row, *row.versions.end(), kafka_as(broker.address, "admin", ADMIN_PASSWORD)));
            continue;
        }
        for version in row.versions.clone() {
            let mut client = RawClient::connect(broker.address);
            text_login(&mut client, version);
            sessions.push((row, version, Client::over(client)));
        }
    }
    // A second session begins before its reply is sent, so it has certainly ended a second later.
    for (row, version, client) in &mut sessions {
        match row.kind {
            Kind::Kafka(_) => log_in(client, "admin", ADMIN_PASSWORD),
            Kind::Text(_) => text_login(&mut client.raw, *version),
        }
    }
    std::thread::sleep(Duration::from_secs(1));
    let topic = MetadataRequestTopic::default();
    for (row, version, mut client) in sessions {
        client.raw.send_bytes(&(row.encode)(Context { version, topic: &topic }));
        if let Kind::Text(verb) = row.kind {
            assert_eq!(row.errors(&receive_text(&mut client.raw, version)), ["Unauthenticated"], "{verb:?}");
        }
        client.raw.expect_closed();
    }
}

#[test]
fn every_kafka_request_needs_exactly_its_acls() {
    let (_node, mut admin) = start();
    let rows = offered_rows(&mut admin);
    let mut bench = Bench::new(admin);
    for row in &rows {
        bench.check(row);
    }
}

#[test]
fn every_text_request_needs_exactly_its_acls() {
    let (_node, admin) = start();
    let mut bench = Bench::new(admin);
    for row in &rows::text() {
        bench.check(row);
    }
}
