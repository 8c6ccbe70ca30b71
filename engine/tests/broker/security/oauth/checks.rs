//! Which tokens are valid, and whom they name.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, timeout};
use walrus_security::Password;
use walrus_security::access::Access;
use walrus_security::sasl::{Disclosure, Logins, Mechanism};
use walrus_security::token::{KeySet, UNTRUSTED_TEXT};
use walrus_testkit::oauth::{SigningKey, claims, issuer};

use super::HOUR;

/// The issuer `a` has the prefix `a:`, and `bare` has none.
fn logins(of_a: &[Value], of_bare: &[Value]) -> Logins {
    let issuers = [issuer("a", "a:", of_a), issuer("bare", "", of_bare)];
    Logins::new(&Password::new("unused")).expect("a valid password").with_issuers(issuers)
}

/// Returns the principal, or what the client learns.
async fn verdict(logins: &Logins, token: &str) -> String {
    match logins.check_token(token.as_bytes(), &Access::default()).await.map_err(|error| error.disclosure) {
        Ok(principal) => principal.to_string(),
        Err(Disclosure::Text(text)) => text.to_owned(),
        Err(other) => format!("{other:?}"),
    }
}

fn with(mut object: Value, name: &str, value: Value) -> Value {
    object[name] = value;
    object.as_object_mut().expect("an object").retain(|_, value| !value.is_null());
    object
}

#[tokio::test]
async fn every_type_of_key_accepts_only_its_own_signatures() {
    for generate in [SigningKey::ed25519, SigningKey::p256, SigningKey::p384, SigningKey::rsa] {
        let [key, other] = ["k", "k"].map(generate);
        let logins = logins(&[json!({"kty": "future"}), key.jwk()], &[other.jwk()]);
        assert_eq!(verdict(&logins, &key.token(&claims("a", "alice", HOUR))).await, "User:a:alice");
        for token in [
            other.token(&claims("a", "alice", HOUR)),
            other.token(&claims("a", "alice", -HOUR)),
            key.token(&claims("foreign", "alice", HOUR)),
        ] {
            assert_eq!(verdict(&logins, &token).await, UNTRUSTED_TEXT);
        }
    }
}

#[tokio::test]
async fn a_key_is_used_only_for_its_purpose_and_algorithm() {
    let key = SigningKey::rsa("k");
    let token = key.token(&claims("a", "alice", HOUR));
    let verdict_with = async |name, value| verdict(&logins(&[with(key.jwk(), name, value)], &[]), &token).await;
    assert_eq!(verdict_with("alg", Value::Null).await, "User:a:alice");
    for (name, value) in [
        ("alg", json!("PS256")),
        ("alg", json!("HS256")),
        ("kty", json!("oct")),
        ("use", json!("enc")),
        ("key_ops", json!(["encrypt"])),
    ] {
        assert_eq!(verdict_with(name, value).await, UNTRUSTED_TEXT, "{name}");
    }
}

#[tokio::test]
async fn every_key_with_the_same_id_is_tried() {
    let keys = [SigningKey::ed25519, SigningKey::p256, SigningKey::ed25519].map(|generate| generate("k"));
    let logins = logins(&keys.each_ref().map(SigningKey::jwk), &[]);
    for key in keys {
        assert_eq!(verdict(&logins, &key.token(&claims("a", "alice", HOUR))).await, "User:a:alice");
    }
    assert_eq!(verdict(&logins, &SigningKey::ed25519("k").token(&claims("a", "alice", HOUR))).await, UNTRUSTED_TEXT);
}

/// The provider may have rotated its key just after the last fetch began.
#[tokio::test(start_paused = true)]
async fn only_a_fetch_that_began_after_a_token_arrived_rejects_it() {
    let known = SigningKey::ed25519("k");
    for id in ["k", "other"] {
        let logins = logins(&[], &[]);
        let issuer = &logins.issuers()[0];
        let install = |began| issuer.install(KeySet::parse(&json!({"keys": [known.jwk()]})).expect("keys"), 0, began);
        let token = SigningKey::ed25519(id).token(&claims("a", "alice", HOUR));
        let earlier = Instant::now();
        tokio::time::advance(Duration::from_millis(1)).await;
        for (began, expected) in [(Some(earlier), "Undecided"), (None, UNTRUSTED_TEXT)] {
            install(None);
            let fetch = async {
                issuer.key_missed().await;
                install(began.or(Some(Instant::now())));
            };
            let both = async { tokio::join!(biased; verdict(&logins, &token), fetch) };
            let (verdict, ()) = timeout(Duration::from_mins(1), both).await.expect("the login asks for a fetch");
            assert_eq!(verdict, expected, "{id}");
        }
    }
}

#[tokio::test]
async fn the_header_cannot_choose_the_key_or_weaken_the_check() {
    let [key, foreign] = ["k", "k"].map(SigningKey::ed25519);
    let logins = logins(&[key.jwk()], &[]);
    let claims = claims("a", "alice", HOUR).to_string();
    for (signer, name, value, expected) in [
        (&key, "kid", Value::Null, "User:a:alice"),
        (&key, "extra", json!("x".repeat(6000)), "User:a:alice"),
        (&key, "extra", json!("x".repeat(6200)), UNTRUSTED_TEXT),
        (&key, "alg", json!("none"), UNTRUSTED_TEXT),
        (&key, "alg", json!("HS256"), UNTRUSTED_TEXT),
        (&key, "crit", json!(["extra"]), UNTRUSTED_TEXT),
        (&foreign, "jwk", foreign.jwk(), UNTRUSTED_TEXT),
    ] {
        let header = with(json!({"alg": "EdDSA", "kid": "k"}), name, value).to_string();
        let token = signer.raw_token(header.as_bytes(), claims.as_bytes());
        assert_eq!(verdict(&logins, &token).await, expected, "{name}");
        let unsigned = token.trim_end_matches(|it: char| it != '.');
        assert_eq!(verdict(&logins, unsigned).await, UNTRUSTED_TEXT, "{name}");
    }
}

#[tokio::test]
async fn a_signed_token_learns_which_claim_is_wrong() {
    let key = SigningKey::ed25519("k");
    let logins = logins(&[], &[key.jwk()]);
    let in_seconds = |seconds: f64| claims("", "", seconds + 30.0)["exp"].clone();
    for (name, value, expected) in [
        ("exp", in_seconds(-2.0), "User:alice"),
        ("exp", in_seconds(-30.01), "has expired"),
        ("exp", json!(u64::MAX), "User:alice"),
        ("exp", Value::Null, "missing"),
        ("nbf", in_seconds(20.0), "User:alice"),
        ("nbf", in_seconds(HOUR), "not valid yet"),
        ("aud", json!(["other", "walrus"]), "User:alice"),
        ("aud", json!("other"), "another audience"),
        ("aud", Value::Null, "missing"),
        ("sub", Value::Null, "lacks the claim"),
        ("sub", json!(""), "lacks the claim"),
        ("sub", json!("admin"), "reserved"),
        ("sub", json!("ANONYMOUS"), "reserved"),
        ("sub", json!("*"), "reserved"),
        ("sub", json!("CN=alice"), "reserved"),
        ("sub", json!("a:alice"), "another issuer"),
    ] {
        let claims = with(claims("bare", "alice", HOUR), name, value);
        let verdict = verdict(&logins, &key.token(&claims)).await;
        assert!(verdict.contains(expected), "{claims}: {verdict}");
    }
}

#[tokio::test]
async fn a_sasl_message_may_have_extensions_but_no_other_identity() {
    let key = SigningKey::ed25519("k");
    let logins = logins(&[key.jwk()], &[]);
    let token = key.token(&claims("a", "alice", HOUR));
    for (template, is_valid) in [
        ("n,,^auth=Bearer $^^", true),
        ("n,a=a:alice,^host=h^auth=bearer $^key=a,^^", true),
        ("n,a=admin,^auth=Bearer $^^", false),
        ("p=tls-unique,,^auth=Bearer $^^", false),
        ("n,,^auth=Basic $^^", false),
        ("n,,^auth=Bearer $", false),
    ] {
        let message = template.replace('^', "\x01").replace('$', &token);
        let step = logins.start(Mechanism::OauthBearer).step(message.as_bytes(), &Access::default()).await;
        assert_eq!(step.is_ok(), is_valid, "{template}");
    }
}
