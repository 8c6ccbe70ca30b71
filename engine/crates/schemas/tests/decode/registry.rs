//! The client: its address, login, cache and limits.

use std::time::Duration;

use walrus_schemas::Address;
use walrus_testkit::registry::FakeRegistry;

use super::{assert_fails, client, decode, lookup};

/// Moves the clock. It runs otherwise, or every request would time out at once.
async fn advance(seconds: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

#[test]
fn an_invalid_address_is_rejected_without_quoting_it() {
    for (text, problem) in [
        ("https://a:secret@h", "password-file="),
        ("https://a:secret,x@h", "expected a URL"),
        ("https://h,password=secret", "the options"),
        ("h:8081", "expected a URL"),
        ("http://h:99999", "expected a URL"),
        ("http://h,ca=c", "no effect"),
        ("http://h,user=a", "give both"),
        ("http://h,user=a:b,password-file=p", "colon"),
        ("https://h,ca=a,ca=b", "one value"),
    ] {
        let error = text.parse::<Address>().expect_err(text);
        assert!(error.contains(problem) && !error.contains("secret"), "{text}: {error}");
    }
}

#[tokio::test]
async fn the_login_is_sent_and_never_shown() {
    let (registry, dir) = (FakeRegistry::start(), tempfile::tempdir().expect("a directory"));
    let path = dir.path().join("password");
    std::fs::write(&path, "secret\n").expect("the write succeeds");
    let client = client(&format!("{}/base/,user=a,password-file={}", registry.url(), path.display()));
    for (id, status, problem) in [(1, 200, "not that of a schema registry"), (2, 302, "302"), (3, 401, "the login")] {
        registry.answer(&format!("/base/schemas/ids/{id}"), status, r#""secret""#);
        let error = decode(&client, id, &[]).await.expect_err(problem);
        assert!(error.contains(problem) && !error.contains("secret"), "{error}");
    }
    assert!(registry.requests()[0].contains(&"authorization: Basic YTpzZWNyZXQ=".to_owned()));
}

#[tokio::test]
async fn a_schema_and_its_absence_are_cached_for_a_while() {
    let registry = FakeRegistry::start();
    let client = client(&registry.url());
    assert_fails(decode(&client, 1, &[0]).await, "does not have it");
    registry.add(1, "s", "AVRO", r#""int""#, &[]);
    assert_fails(decode(&client, 1, &[0]).await, "does not have it");
    advance(30).await;
    assert_eq!(decode(&client, 1, &[0]).await.as_deref(), Ok("0"));
    registry.add(1, "s", "AVRO", r#""boolean""#, &[]);
    assert_eq!(decode(&client, 1, &[0]).await.as_deref(), Ok("0"));
    advance(300).await;
    assert_eq!(decode(&client, 1, &[0]).await.as_deref(), Ok("false"));
}

#[tokio::test]
async fn an_outage_costs_one_timeout_and_keeps_the_known_schemas() {
    let registry = FakeRegistry::start();
    let client = client(&registry.url());
    (1..=2).for_each(|id| registry.add(id, "s", "AVRO", r#""int""#, &[]));
    assert!(decode(&client, 1, &[0]).await.is_ok());
    advance(300).await;
    registry.stall(true);
    // The caller gives up, but the load goes on.
    tokio::select! {
        _ = client.load(lookup(2)) => panic!("the registry does not answer"),
        () = async { while registry.requests().len() < 2 { tokio::task::yield_now().await } } => {}
    }
    advance(5).await;
    for id in 2..100 {
        assert_fails(decode(&client, id, &[0]).await, "unavailable: the request timed out");
    }
    assert!(decode(&client, 1, &[0]).await.is_ok());
    assert_eq!(registry.requests().len(), 2);
    registry.stall(false);
    advance(30).await;
    assert!(decode(&client, 2, &[0]).await.is_ok());
}

#[tokio::test]
async fn responses_schemas_and_references_are_limited() {
    let registry = FakeRegistry::start();
    let client = client(&registry.url());
    let padded = |bytes| format!(r#""int"{}"#, " ".repeat(bytes));
    registry.add(1, "a", "AVRO", &padded(2 << 20), &[]);
    assert_fails(decode(&client, 1, &[0]).await, "larger than 2 MiB");
    registry.add(2, "b", "AVRO", &padded(300 << 10), &[]);
    registry.add(3, "c", "AVRO", &padded(300 << 10), &["b"]);
    assert!(decode(&client, 2, &[0]).await.is_ok());
    assert_fails(decode(&client, 3, &[0]).await, "larger than 512 KiB");

    registry.add(100, "r100", "AVRO", r#""int""#, &[]);
    (101..=201).for_each(|id| registry.add(id, &format!("r{id}"), "AVRO", r#""int""#, &[&format!("r{}", id - 1)]));
    assert!(decode(&client, 200, &[0]).await.is_ok());
    assert_fails(decode(&client, 201, &[0]).await, "more than 100 schemas");

    registry.add(4, "cycle", "AVRO", r#""int""#, &["cycle"]);
    assert!(decode(&client, 4, &[0]).await.is_ok());
    registry.add(5, "e", "AVRO", r#""int""#, &["../x?\x1b"]);
    assert_fails(decode(&client, 5, &[0]).await, "version 1 of ../x? , but the registry does not have it");
    assert!(registry.requests().last().expect("a request")[0].starts_with("GET /subjects/..%2Fx%3F%1B/versions/1?"));
}

#[tokio::test]
async fn the_cache_is_limited() {
    let registry = FakeRegistry::start();
    let client = client(&registry.url());
    // Each value's full name repeats the package, which makes about 9 MB.
    let values: String = (0..3000).map(|number| format!("V{number} = {number};")).collect();
    let schema = format!("package {}; message M {{}} enum E {{ {values} }}", "p".repeat(500));
    for id in 1..=4 {
        registry.add(id, "s", "PROTOBUF", &schema, &[]);
        assert!(decode(&client, id, &[0]).await.is_ok());
    }
    assert!(client.cached(&lookup(1)).is_none() && client.cached(&lookup(2)).is_some());
}

#[tokio::test]
async fn the_subject_selects_the_context_of_a_schema_and_of_its_references() {
    let registry = FakeRegistry::start();
    let unit = |symbol| format!(r#"{{"type": "enum", "name": "Unit", "symbols": ["{symbol}"]}}"#);
    registry.add(1, "unit", "AVRO", &unit("USD"), &[]);
    registry.add(2, "%3A.eu%3Aunit", "AVRO", &unit("EUR"), &[]);
    registry.add(
        3,
        ":.eu:s-value",
        "AVRO",
        r#"{"type": "record", "name": "R", "fields": [{"name": "u", "type": "Unit"}]}"#,
        &["unit"],
    );
    assert_eq!(decode(&client(&registry.url()), 3, &[0]).await.as_deref(), Ok(r#"{"u":"EUR"}"#));
    assert!(registry.requests()[..2].iter().all(|request| request[0].contains("subject=s-value")));
}

#[tokio::test]
async fn eight_bytes_are_decoded_only_with_a_schema_of_their_topic_and_part() {
    for (subject, is_own) in [("s-value", true), (":.eu:s-a.B", true), ("s-key", false), ("s-2-value", false)] {
        let registry = FakeRegistry::start();
        registry.add(1, subject, "AVRO", r#""long""#, &[]);
        let client = client(&registry.url());
        assert!(decode(&client, 1, &[130, 1]).await.is_ok());
        assert_eq!(decode(&client, 1, &[130, 129, 1]).await.is_ok(), is_own, "{subject}");
    }
}
