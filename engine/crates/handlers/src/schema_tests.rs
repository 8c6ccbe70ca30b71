//! Compares the declarations with the JSON schemas in Kafka's `kafka-clients` jar, which `make setup` downloads.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use walrus_server::kafka::apis::{Api, SERVED};
use walrus_server::kafka::messages::{records, sasl, share};
use walrus_server::kafka::wire::declared::{Field, Type, pair};

use crate::table;

/// Prints the jar's schemas as one JSON array, without their comments.
const EXTRACT: &str = r"
import re, sys, zipfile
jar = zipfile.ZipFile(sys.argv[1])
names = [name for name in jar.namelist() if re.fullmatch(r'common/message/\w+(Request|Response)\.json', name)]
print('[', ','.join(re.sub(r'(?m)^\s*//.*$', '', jar.read(name).decode()) for name in names), ']')
";

fn declarations(api: Api) -> [Type; 2] {
    match api {
        Api::Produce => pair::<records::ProduceRequest<'_>, records::ProduceResponse<'_>>(),
        Api::Fetch => pair::<records::FetchRequest<'_>, records::FetchResponse<'_>>(),
        Api::ShareFetch => pair::<share::ShareFetchRequest<'_>, share::ShareFetchResponse>(),
        Api::ShareAcknowledge => pair::<share::ShareAcknowledgeRequest<'_>, share::ShareAcknowledgeResponse>(),
        Api::SaslHandshake => pair::<sasl::SaslHandshakeRequest<'_>, sasl::SaslHandshakeResponse<'_>>(),
        Api::SaslAuthenticate => pair::<sasl::SaslAuthenticateRequest<'_>, sasl::SaslAuthenticateResponse<'_>>(),
        _ => table::declarations(api).expect("the connection serves only the APIs above"),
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
    for served in SERVED.iter().filter(|served| !served.api.is_extension()) {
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
