//! Compares the declarations with the JSON schemas in Kafka's `kafka-clients` jar, which `make setup` downloads.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::{access, cluster, configs, groups, offsets, partitions, records, sasl, topics, transactions};
use crate::server::kafka::versions::{Api, SERVED};
use crate::server::kafka::wire::declared::{Declared, Field, Type};

/// Prints the jar's schemas as one JSON array, without their comments.
const EXTRACT: &str = r"
import re, sys, zipfile
jar = zipfile.ZipFile(sys.argv[1])
names = [name for name in jar.namelist() if re.fullmatch(r'common/message/\w+(Request|Response)\.json', name)]
print('[', ','.join(re.sub(r'(?m)^\s*//.*$', '', jar.read(name).decode()) for name in names), ']')
";

fn declarations(api: Api) -> [Type; 2] {
    fn pair<Request: Declared, Response: Declared>() -> [Type; 2] {
        [Request::declared(), Response::declared()]
    }
    match api {
        Api::Produce => pair::<records::ProduceRequest<'_>, records::ProduceResponse<'_>>(),
        Api::InitProducerId => pair::<records::InitProducerIdRequest<'_>, records::InitProducerIdResponse>(),
        Api::AddPartitionsToTxn => {
            pair::<transactions::AddPartitionsToTxnRequest<'_>, transactions::AddPartitionsToTxnResponse<'_>>()
        }
        Api::AddOffsetsToTxn => {
            pair::<transactions::AddOffsetsToTxnRequest<'_>, transactions::AddOffsetsToTxnResponse>()
        }
        Api::EndTxn => pair::<transactions::EndTxnRequest<'_>, transactions::EndTxnResponse>(),
        Api::DescribeTransactions => {
            pair::<transactions::DescribeTransactionsRequest<'_>, transactions::DescribeTransactionsResponse<'_>>()
        }
        Api::ListTransactions => {
            pair::<transactions::ListTransactionsRequest<'_>, transactions::ListTransactionsResponse<'_>>()
        }
        Api::Fetch => pair::<records::FetchRequest<'_>, records::FetchResponse<'_>>(),
        Api::ListOffsets => pair::<records::ListOffsetsRequest<'_>, records::ListOffsetsResponse<'_>>(),
        Api::FindCoordinator => pair::<groups::FindCoordinatorRequest<'_>, groups::FindCoordinatorResponse<'_>>(),
        Api::JoinGroup => pair::<groups::JoinGroupRequest<'_>, groups::JoinGroupResponse<'_>>(),
        Api::SyncGroup => pair::<groups::SyncGroupRequest<'_>, groups::SyncGroupResponse<'_>>(),
        Api::Heartbeat => pair::<groups::HeartbeatRequest<'_>, groups::HeartbeatResponse>(),
        Api::LeaveGroup => pair::<groups::LeaveGroupRequest<'_>, groups::LeaveGroupResponse<'_>>(),
        Api::ConsumerGroupHeartbeat => {
            pair::<groups::ConsumerGroupHeartbeatRequest<'_>, groups::ConsumerGroupHeartbeatResponse<'_>>()
        }
        Api::ConsumerGroupDescribe => {
            pair::<groups::ConsumerGroupDescribeRequest<'_>, groups::ConsumerGroupDescribeResponse<'_>>()
        }
        Api::DescribeGroups => pair::<groups::DescribeGroupsRequest<'_>, groups::DescribeGroupsResponse<'_>>(),
        Api::ListGroups => pair::<groups::ListGroupsRequest<'_>, groups::ListGroupsResponse<'_>>(),
        Api::DeleteGroups => pair::<groups::DeleteGroupsRequest<'_>, groups::DeleteGroupsResponse<'_>>(),
        Api::OffsetCommit => pair::<offsets::OffsetCommitRequest<'_>, offsets::OffsetCommitResponse<'_>>(),
        Api::TxnOffsetCommit => {
            pair::<transactions::TxnOffsetCommitRequest<'_>, transactions::TxnOffsetCommitResponse<'_>>()
        }
        Api::OffsetFetch => pair::<offsets::OffsetFetchRequest<'_>, offsets::OffsetFetchResponse<'_>>(),
        Api::OffsetDelete => pair::<offsets::OffsetDeleteRequest<'_>, offsets::OffsetDeleteResponse<'_>>(),
        Api::Metadata => pair::<topics::MetadataRequest<'_>, topics::MetadataResponse>(),
        Api::CreateTopics => pair::<topics::CreateTopicsRequest<'_>, topics::CreateTopicsResponse<'_>>(),
        Api::DeleteTopics => pair::<topics::DeleteTopicsRequest<'_>, topics::DeleteTopicsResponse<'_>>(),
        Api::CreatePartitions => {
            pair::<partitions::CreatePartitionsRequest<'_>, partitions::CreatePartitionsResponse<'_>>()
        }
        Api::DeleteRecords => pair::<partitions::DeleteRecordsRequest<'_>, partitions::DeleteRecordsResponse<'_>>(),
        Api::DescribeProducers => {
            pair::<transactions::DescribeProducersRequest<'_>, transactions::DescribeProducersResponse<'_>>()
        }
        Api::WriteTxnMarkers => {
            pair::<transactions::WriteTxnMarkersRequest<'_>, transactions::WriteTxnMarkersResponse<'_>>()
        }
        Api::DescribeLogDirs => pair::<partitions::DescribeLogDirsRequest<'_>, partitions::DescribeLogDirsResponse>(),
        Api::ElectLeaders => pair::<partitions::ElectLeadersRequest<'_>, partitions::ElectLeadersResponse<'_>>(),
        Api::AlterPartitionReassignments => pair::<
            partitions::AlterPartitionReassignmentsRequest<'_>,
            partitions::AlterPartitionReassignmentsResponse<'_>,
        >(),
        Api::ListPartitionReassignments => {
            pair::<partitions::ListPartitionReassignmentsRequest<'_>, partitions::ListPartitionReassignmentsResponse<'_>>(
            )
        }
        Api::DescribeConfigs => pair::<configs::DescribeConfigsRequest<'_>, configs::DescribeConfigsResponse<'_>>(),
        Api::AlterConfigs => pair::<configs::AlterConfigsRequest<'_>, configs::AlterConfigsResponse<'_>>(),
        Api::IncrementalAlterConfigs => {
            pair::<configs::IncrementalAlterConfigsRequest<'_>, configs::AlterConfigsResponse<'_>>()
        }
        Api::SaslHandshake => pair::<sasl::SaslHandshakeRequest<'_>, sasl::SaslHandshakeResponse<'_>>(),
        Api::SaslAuthenticate => pair::<sasl::SaslAuthenticateRequest<'_>, sasl::SaslAuthenticateResponse<'_>>(),
        Api::DescribeAcls => pair::<access::DescribeAclsRequest<'_>, access::DescribeAclsResponse<'_>>(),
        Api::CreateAcls => pair::<access::CreateAclsRequest<'_>, access::CreateAclsResponse>(),
        Api::DeleteAcls => pair::<access::DeleteAclsRequest<'_>, access::DeleteAclsResponse<'_>>(),
        Api::DescribeClientQuotas => {
            pair::<access::DescribeClientQuotasRequest<'_>, access::DescribeClientQuotasResponse<'_>>()
        }
        Api::AlterClientQuotas => pair::<access::AlterClientQuotasRequest<'_>, access::AlterClientQuotasResponse<'_>>(),
        Api::DescribeUserScramCredentials => {
            pair::<access::DescribeUserScramCredentialsRequest<'_>, access::DescribeUserScramCredentialsResponse<'_>>()
        }
        Api::AlterUserScramCredentials => {
            pair::<access::AlterUserScramCredentialsRequest<'_>, access::AlterUserScramCredentialsResponse<'_>>()
        }
        Api::Versions => pair::<cluster::ApiVersionsRequest<'_>, cluster::ApiVersionsResponse<'_>>(),
        Api::UpdateFeatures => pair::<cluster::UpdateFeaturesRequest<'_>, cluster::UpdateFeaturesResponse<'_>>(),
        Api::DescribeCluster => pair::<cluster::DescribeClusterRequest, cluster::DescribeClusterResponse<'_>>(),
        Api::DescribeQuorum => pair::<cluster::DescribeQuorumRequest<'_>, cluster::DescribeQuorumResponse<'_>>(),
    }
}

fn newest_jar() -> Option<PathBuf> {
    let starting_with = |dir: &Path, prefix: &str| {
        let entries = dir.read_dir().ok()?.flatten();
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|entry| entry.path()).max()
    };
    let libs = starting_with(&std::env::home_dir()?.join(".cache/walrus"), "kafka-libs-")?;
    starting_with(&libs, "kafka-clients-")
}

/// Returns true if a schema's range, such as `3`, `3+` or `3-5`, includes the version.
fn includes(range: &Value, version: i16) -> bool {
    let Some(range) = range.as_str().filter(|range| *range != "none") else { return false };
    let range = range.replace('+', "-999");
    let (first, last) = range.split_once('-').unwrap_or((&range, &range));
    let number = |text: &str| text.parse::<i16>().expect("a version");
    (number(first)..=number(last)).contains(&version)
}

fn default_of(field: &Value) -> i64 {
    let text = field["default"].as_str().map_or_else(|| field["default"].to_string(), str::to_owned);
    match text.as_str() {
        "" | "null" | "false" => 0,
        "true" => 1,
        _ => {
            text.strip_prefix("0x").map_or_else(|| text.parse(), |hex| i64::from_str_radix(hex, 16)).expect("a number")
        }
    }
}

fn elements(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// One version of a schema.
struct Schema<'a> {
    message: &'a Value,
    version: i16,
}

impl Schema<'_> {
    fn check_struct(&self, path: &str, declared: &[Field], schema: &Value) {
        let ours: Vec<&Field> = declared.iter().filter(|field| (field.is_in)(self.version)).collect();
        let is_expected = |field: &&Value| {
            let is_optional = field["tag"].is_u64() && declared.iter().all(|ours| ours.tag != field["tag"].as_u64());
            includes(&field["versions"], self.version) && !is_optional
        };
        let theirs: Vec<&Value> = elements(&schema["fields"]).iter().filter(is_expected).collect();
        let our_names: Vec<String> = ours.iter().map(|field| field.name.replace('_', "")).collect();
        let their_names: Vec<String> =
            theirs.iter().filter_map(|it| it["name"].as_str()).map(str::to_lowercase).collect();
        assert_eq!(our_names, their_names, "the fields of {path}");
        for (ours, theirs) in ours.into_iter().zip(theirs) {
            let path = format!("{path}.{}", ours.name);
            assert_eq!(ours.tag, theirs["tag"].as_u64(), "the tag of {path}");
            assert_eq!(ours.default, default_of(theirs), "the default of {path}");
            let kind = if let Type::Nullable(kind) = &ours.kind {
                assert!(theirs["nullableVersions"].is_string(), "{path} is never null");
                kind
            } else {
                let may_be_null = includes(&theirs["nullableVersions"], self.version);
                assert!(!may_be_null || self.message["type"] == "response", "clients may send null in {path}");
                &ours.kind
            };
            self.check_type(&path, kind, theirs["type"].as_str().expect("a type"), theirs);
        }
    }

    fn check_type(&self, path: &str, declared: &Type, name: &str, field: &Value) {
        match (declared, name.strip_prefix("[]")) {
            (Type::Array(element), Some(name)) => self.check_type(path, element, name, field),
            (Type::Named(ours), None) => assert_eq!(*ours, name.replace("records", "bytes"), "the type of {path}"),
            (Type::Struct(fields), None) => {
                let common = elements(&self.message["commonStructs"]).iter().find(|common| common["name"] == name);
                self.check_struct(path, fields, common.unwrap_or(field));
            }
            _ => panic!("{path} must be {name}"),
        }
    }
}

#[test]
#[ignore = "slow"]
fn declarations_match_the_schemas_of_kafka() {
    let Some(jar) = newest_jar() else { return walrus_testkit::skipped("Kafka's jars are missing; run `make setup`") };
    let extracted = Command::new("python3").args(["-c", EXTRACT]).arg(jar).output().expect("Python runs");
    let all: Vec<Value> = serde_json::from_slice(&extracted.stdout).expect("the schemas are JSON");
    let by_key: HashMap<_, _> = all.iter().map(|it| ((it["apiKey"].as_i64(), it["type"].as_str()), it)).collect();
    for served in SERVED {
        for (declared, kind) in declarations(served.api).iter().zip(["request", "response"]) {
            let message = by_key[&(Some(i64::from(served.api as i16)), Some(kind))];
            let is_valid = |version: &i16| includes(&message["validVersions"], *version);
            assert!(is_valid(served.versions.end()), "Kafka lacks the newest version of {:?}", served.api);
            // Kafka 4 has removed the oldest versions from its schemas. `tests/broker/kafka/versions.rs` covers them.
            for version in served.versions.clone().filter(is_valid) {
                let path = format!("{} version {version}", message["name"]);
                let is_flexible = includes(&message["flexibleVersions"], version);
                assert_eq!(version >= served.first_flexible, is_flexible, "the encoding of {path}");
                Schema { message, version }.check_type(&path, declared, "", message);
            }
        }
    }
}
