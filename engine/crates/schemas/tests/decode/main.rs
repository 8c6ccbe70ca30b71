//! Tests the decoders through a registry. `make check SUITE=schemas` does so with real serializers and registries.
//!
//! The tests of a limit use input just beyond it, which would be harmless without the limit.

mod avro;
mod json;
mod protobuf;
mod registry;

use walrus_schemas::{Framed, Lookup, Part, Registry};
use walrus_testkit::registry::{FakeRegistry, framed};

const MEMORY_BYTES: usize = 16 << 20;

fn client(address: &str) -> Registry {
    Registry::open(&address.parse().expect("a valid address"), false).expect("the files are usable")
}

async fn decode(client: &Registry, id: u32, data: &[u8]) -> Result<String, String> {
    let bytes = framed(id, data);
    let framed = Framed::find(Part::Value, &bytes, std::iter::empty()).expect("it has an id");
    let schema = client.load(framed.lookup("s")).await;
    schema.and_then(|schema| schema.decode(&framed, MEMORY_BYTES)).map(|it| it.json).map_err(|error| error.to_string())
}

fn lookup(id: u32) -> Lookup {
    Framed::find(Part::Value, &framed(id, &[]), std::iter::empty()).expect("it has an id").lookup("s")
}

/// Decodes a record with a schema that has no references.
async fn decode_with(kind: &str, schema: &str, data: &[u8]) -> Result<String, String> {
    let registry = FakeRegistry::start();
    registry.add(1, "s", kind, schema, &[]);
    decode(&client(&registry.url()), 1, data).await
}

#[track_caller]
fn assert_fails(outcome: Result<String, String>, problem: &str) {
    let error = outcome.expect_err(problem);
    assert!(error.contains(problem), "{error}");
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 128 {
        bytes.push(number as u8 | 128);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}

fn zigzag(number: i64) -> Vec<u8> {
    varint(((number << 1) ^ (number >> 63)) as u64)
}
