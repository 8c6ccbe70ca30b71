//! JSON Schema, and the framing.

use walrus_schemas::{Framed, Part};

use super::{assert_fails, decode_with};

#[tokio::test]
async fn json_becomes_one_line_that_is_safe_for_a_terminal_and_keeps_its_numbers() {
    let document = "{ \"b\": [1.10, 123456789012345678901234567890],\n \"a\": \"x \\\" [ \u{9b} \\\\\" }";
    let line = r#"{"b":[1.10,123456789012345678901234567890],"a":"x \" [ \u009b \\"}"#;
    assert_eq!(decode_with("JSON", "{}", document.as_bytes()).await.as_deref(), Ok(line));
    assert_fails(decode_with("JSON", "{}", b"{").await, "not JSON");
    assert_fails(decode_with("XML", "", b"").await, "its type is XML");
}

#[tokio::test]
async fn the_depth_is_limited() {
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    assert_eq!(decode_with("JSON", "{}", nested(100).as_bytes()).await, Ok(nested(100)));
    assert_fails(decode_with("JSON", "{}", nested(101).as_bytes()).await, "100 levels");
}

#[test]
fn a_header_takes_precedence_over_a_prefix() {
    let guid: Vec<u8> = [1].into_iter().chain(0..16).collect();
    let id = |part, bytes: &[u8]| {
        let headers = [(&b"__value_schema_id"[..], Some(&guid[..]))];
        Framed::find(part, bytes, headers.into_iter()).map(|framed| framed.id().to_string())
    };
    assert_eq!(id(Part::Value, b"\0\0\0\0\x2a").as_deref(), Some("00010203-0405-0607-0809-0a0b0c0d0e0f"));
    assert_eq!(id(Part::Key, b"\0\0\0\0\x2a").as_deref(), Some("42"));
    for plain in [&b"text"[..], b"\0\0\0\x2a", &42_u64.to_be_bytes(), b"\0\xff\0\0\0", &guid] {
        assert_eq!(id(Part::Key, plain), None);
    }
}

#[tokio::test]
async fn brackets_in_a_string_do_not_count_as_nesting() {
    let document = r#"{"a":"]} ]}","b":"[{"}"#;
    assert_eq!(decode_with("JSON", "{}", document.as_bytes()).await.as_deref(), Ok(document));
}

#[tokio::test]
async fn a_string_has_one_spelling() {
    assert_eq!(
        decode_with("JSON", "{}", br#"{"\u0061":"R\u0026D\/\u000a"}"#).await.as_deref(),
        Ok(r#"{"a":"R&D/\n"}"#)
    );
}
