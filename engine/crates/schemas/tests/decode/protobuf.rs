//! Protobuf's types, message indexes, imports and limits.

use walrus_schemas::{Framed, Part};
use walrus_testkit::registry::FakeRegistry;

use super::{MEMORY_BYTES, assert_fails, client, decode, decode_with, varint};

/// Decodes the first message of a proto3 file.
async fn proto3(definitions: &str, data: &[u8]) -> Result<String, String> {
    decode_with("PROTOBUF", &format!(r#"syntax = "proto3"; {definitions}"#), &[&[0], data].concat()).await
}

fn sized(number: u64, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    [&varint(number << 3 | 2), &varint(bytes.as_ref().len() as u64), bytes.as_ref()].concat()
}

#[tokio::test]
async fn fields_keep_their_names_and_none_is_lost() {
    let schema = "message M { uint64 big_number = 1; E e = 2; repeated sint32 list = 3; map<int32, E> table = 4;
        string absent = 5; optional string unset = 6; oneof o { bytes b = 7; } } enum E { A = 0; B = 1; }";
    let entry = |key| sized(4, [8, key, 16, 9]);
    let data =
        [vec![8], varint(u64::MAX), vec![16, 1], sized(3, [1, 2]), entry(2), entry(1), sized(7, ""), vec![72, 1]];
    let expected = r#"{"big_number":18446744073709551615,"e":"B","list":[-1,1],"table":{"1":9,"2":9},"absent":"","#;
    assert_eq!(proto3(schema, &data.concat()).await, Ok(format!(r#"{expected}"b":"","@unknown":"SAE="}}"#)));
    assert_fails(proto3(schema, &[26, 9]).await, "ends too early");
    assert_fails(proto3("message {", &[]).await, "failed to load schema 1");
}

#[tokio::test]
async fn message_indexes_choose_the_type_also_in_a_header() {
    let schema = r#"syntax = "proto2"; message A { optional int32 a = 1; }
        message B { map<int32, int32> m = 1; message C { optional int32 c = 1; } }"#;
    // With and without counting the type of the map's entries.
    for indexes in [[4, 2, 2], [4, 2, 0]] {
        let data = [&indexes[..], &[8, 7]].concat();
        assert_eq!(decode_with("PROTOBUF", schema, &data).await.as_deref(), Ok(r#"{"c":7}"#));
    }
    assert_fails(decode_with("PROTOBUF", schema, &[2, 4]).await, "does not have");

    let registry = FakeRegistry::start();
    let body = serde_json::json!({ "schemaType": "PROTOBUF", "schema": schema }).to_string();
    registry.answer("/schemas/guids/01010101-0101-0101-0101-010101010101", 200, &body);
    let header = [&[1; 17][..], &[4, 2, 2]].concat();
    let headers = [(&b"__key_schema_id"[..], Some(&header[..]))];
    let framed = Framed::find(Part::Key, &[8, 7], headers.into_iter()).expect("it has an id");
    let schema = client(&registry.url()).load(framed.lookup("s")).await.expect("the registry has it");
    let document = schema.decode(&framed, MEMORY_BYTES).expect("is valid");
    assert_eq!((&*document.json, document.message_type.as_deref()), (r#"{"c":7}"#, Some("B.C")));
}

#[tokio::test]
async fn imports_are_references_or_built_in_or_needed_only_for_options() {
    let registry = FakeRegistry::start();
    registry.add(1, "dir/a.proto", "PROTOBUF", r#"syntax = "proto3"; package p; message A { int32 n = 1; }"#, &[]);
    let schema = r#"syntax = "proto3"; import "dir/a.proto"; import "confluent/meta.proto";
        import "confluent/type/decimal.proto"; import "google/type/date.proto"; import "google/protobuf/any.proto";
        import "google/protobuf/timestamp.proto"; import "google/protobuf/wrappers.proto";
        message M { p.A a = 1 [(confluent.field_meta) = { doc: "x" }]; confluent.type.Decimal price = 2;
            google.type.Date day = 3; repeated google.protobuf.Any any = 4; google.protobuf.Timestamp at = 5;
            google.protobuf.Int64Value count = 6; }"#;
    registry.add(2, "s", "PROTOBUF", schema, &["dir/a.proto"]);
    let any = |url: &str| sized(4, [sized(1, url), sized(2, [8, 1])].concat());
    let price = sized(2, [sized(1, [123]), vec![24, 2]].concat());
    let data =
        [vec![0], sized(1, [8, 1]), price, sized(3, [16, 2]), any("x/p.A"), any("x/B"), sized(5, [8, 1]), sized(6, "")];
    let expected = concat!(
        r#"{"a":{"n":1},"price":"1.23","day":{"year":0,"month":2,"day":0},"any":[{"@type":"x/p.A","value":{"n":1}},"#,
        r#"{"@type":"x/B","value":"CAE="}],"at":"1970-01-01T00:00:01Z","count":0}"#
    );
    assert_eq!(decode(&client(&registry.url()), 2, &data.concat()).await.as_deref(), Ok(expected));
}

#[tokio::test]
async fn well_known_types_have_their_own_form_unless_they_are_out_of_range() {
    let schema = r#"import "google/protobuf/duration.proto"; import "google/protobuf/struct.proto";
        message M { repeated google.protobuf.Duration d = 1; google.protobuf.Struct s = 2; }"#;
    let negative = [vec![16], varint(-500_000_000_i64 as u64)].concat();
    let list = sized(6, [sized(1, [8, 0]), sized(1, [32, 0]), sized(1, sized(3, "x"))].concat());
    let object = sized(2, sized(1, [sized(1, "k"), sized(2, list)].concat()));
    let data = [sized(1, [8, 10]), sized(1, &negative), sized(1, [vec![8, 1], negative].concat()), object];
    let expected = r#"{"d":["10s","-0.5s",{"seconds":1,"nanos":-500000000}],"s":{"k":[null,false,"x"]}}"#;
    assert_eq!(proto3(schema, &data.concat()).await.as_deref(), Ok(expected));
}

#[tokio::test]
async fn a_schema_may_be_a_descriptor_in_base64() {
    use base64::Engine;
    let field = [sized(1, "n"), vec![24, 1, 32, 1, 40, 5]].concat();
    let file = sized(4, [sized(1, "M"), sized(2, field)].concat());
    let schema = base64::engine::general_purpose::STANDARD.encode(file);
    assert_eq!(decode_with("PROTOBUF", &schema, &[0, 8, 7]).await.as_deref(), Ok(r#"{"n":7}"#));
}

#[tokio::test]
async fn the_entry_type_of_a_map_may_be_spelled_out_but_is_checked() {
    let schema = |key: &str| {
        format!(
            "message M {{ repeated E m = 1; message E {{ option map_entry = true; {key} key = 1; int32 value = 2; }} }}"
        )
    };
    assert_eq!(proto3(&schema("int32"), &sized(1, [8, 1, 16, 2])).await.as_deref(), Ok(r#"{"m":{"1":2}}"#));
    assert_fails(proto3(&schema("double"), &[]).await, "not a valid entry");
}

#[tokio::test]
async fn a_record_is_limited_in_depth_also_through_any() {
    let schema = r#"import "google/protobuf/any.proto"; message M { M next = 1; google.protobuf.Any any = 2; }"#;
    let nested = |depth| (1..depth).fold(Vec::new(), |inner, _| sized(1, inner));
    assert!(proto3(schema, &nested(100)).await.is_ok());
    assert_fails(proto3(schema, &nested(101)).await, "100 levels");
    let packed = |count| (0..count).fold(Vec::new(), |inner, _| sized(2, [sized(1, "/M"), sized(2, inner)].concat()));
    assert!(proto3(schema, &packed(49)).await.is_ok());
    assert_fails(proto3(schema, &packed(50)).await, "100 levels");
}

#[tokio::test]
async fn a_record_is_limited_in_memory_before_it_is_decoded() {
    let schema = "message M { repeated M items = 1; repeated bool flags = 2; }";
    assert!(proto3(schema, &sized(1, "").repeat(10_000)).await.is_ok());
    assert_fails(proto3(schema, &sized(1, "").repeat(15_000)).await, "too large");
    assert_fails(proto3(schema, &sized(2, vec![1; 140_000])).await, "too large");
    for (kind, width) in [("fixed32", 4), ("fixed64", 8)] {
        let schema = format!("message M {{ repeated {kind} list = 1; }}");
        assert!(proto3(&schema, &sized(1, vec![0; width * 120_000])).await.is_ok(), "{kind}");
        assert_fails(proto3(&schema, &sized(1, vec![0; width * 140_000])).await, "too large");
    }
    let unknown_group = [3 << 3 | 3, 3 << 3 | 4];
    assert!(proto3(schema, &unknown_group).await.is_ok());
    assert_fails(proto3(schema, &unknown_group.repeat(15_000)).await, "too large");
}

#[tokio::test]
async fn a_schema_is_limited_in_its_definitions_and_names() {
    let values: String = (0..10_000).map(|number| format!("V{number} = {number};")).collect();
    assert_fails(proto3(&format!("message M {{}} enum E {{ {values} }}"), &[]).await, "too many definitions");
    let extensions: String = (1..=500).map(|number| format!("optional int32 e{number} = {number};")).collect();
    let extended = format!("message M {{ extensions 1 to 500; }} extend M {{ {extensions} }}");
    assert_fails(decode_with("PROTOBUF", &extended, &[0]).await, "too many definitions");
    assert_fails(proto3(&format!("package {0}; message {0} {{}}", "n".repeat(256)), &[]).await, "512 bytes");
    let nested = |depth| "message M {".repeat(depth) + &"}".repeat(depth);
    assert!(proto3(&nested(31), &[]).await.is_ok());
    assert_fails(proto3(&nested(32), &[]).await, "recursion limit");
}

#[tokio::test]
async fn a_type_after_a_map_is_shown_only_if_its_index_or_its_fields_identify_it() {
    let schema = r#"syntax = "proto2"; message Event { map<string, string> tags = 1;
        message Created { optional int32 created = 1; optional int32 by = 2; }
        message Deleted { optional int32 deleted = 1; optional int32 at = 3; } }"#;
    for (index, tag, field) in [(0, 8, "created"), (4, 8, "deleted"), (2, 16, "by"), (2, 24, "at")] {
        assert_eq!(decode_with("PROTOBUF", schema, &[4, 0, index, tag, 7]).await, Ok(format!(r#"{{"{field}":7}}"#)));
    }
    // Both types fit, or neither does.
    for tag in [8, 32] {
        assert_fails(decode_with("PROTOBUF", schema, &[4, 0, 2, tag, 7]).await, "Event.Created or Event.Deleted");
    }
}

#[tokio::test]
async fn a_record_without_indexes_is_shown_if_it_fits_the_only_message() {
    let schema = "message M { optional int32 n = 1; }";
    assert_eq!(decode_with("PROTOBUF", schema, &[8, 7]).await.as_deref(), Ok(r#"{"n":7}"#));
    assert_fails(decode_with("PROTOBUF", schema, &[16, 7]).await, "lacks the message indexes");
    assert_fails(
        decode_with("PROTOBUF", &format!("{schema} message N {{}}"), &[8, 7]).await,
        "lacks the message indexes",
    );
}

#[tokio::test]
async fn proto2_may_lack_its_labels_and_editions_are_named_as_unsupported() {
    let schema = r#"syntax = "proto2"; message M { int32 n = 1; int32 unset = 2; }"#;
    assert_eq!(decode_with("PROTOBUF", schema, &[0, 8, 7]).await.as_deref(), Ok(r#"{"n":7}"#));
    assert_fails(
        decode_with("PROTOBUF", r#"edition = "2023"; message M {}"#, &[0]).await,
        "editions are not supported",
    );
}

#[tokio::test]
async fn comments_strings_and_options_may_contain_anything() {
    let schema = r#"option java_package = "a\"}'[//é"; /* ] " */ message M { // [ '
        int32/**/n = 1 [(a).b = { list: [1, 2] text: "]" }, deprecated = true]; reserved "x"; } option go_package = 'y\\';"#;
    assert_eq!(proto3(schema, &[8, 7]).await.as_deref(), Ok(r#"{"n":7}"#));
    for (text, problem) in [("/* ", "comment without"), ("option a = \"", "string without"), ("]", "without a `[`")] {
        assert_fails(proto3(text, &[]).await, problem);
    }
}

#[tokio::test]
async fn a_text_is_limited_in_its_tokens_and_names_before_it_is_parsed() {
    let empty_statements = |count| format!("message M {{ {} }}", ";".repeat(count));
    assert!(proto3(&empty_statements(94_000), &[]).await.is_ok());
    assert_fails(proto3(&empty_statements(94_200), &[]).await, "too many definitions");
    let service = |parts| format!("message M {{}} service S {{ rpc R({}a) returns (M); }}", "a . ".repeat(parts));
    assert!(proto3(&service(255), &[]).await.is_ok());
    assert_fails(proto3(&service(256), &[]).await, "512 bytes");
    let named = |bytes| format!("message M {{}} service {} {{}}", "s".repeat(bytes));
    assert!(proto3(&named(512), &[]).await.is_ok());
    assert_fails(proto3(&named(513), &[]).await, "512 bytes");
}
