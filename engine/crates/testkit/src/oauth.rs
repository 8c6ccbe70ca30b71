//! An identity provider for tests. It signs tokens without the library that verifies them.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use parking_lot::Mutex;
use serde_json::{Value, json};
use walrus_security::token::{CLOCK_SKEW, Issuer, KeySet, TokenRules};

const AUDIENCE: &str = "walrus";

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns the claims of a token whose session ends in `seconds`.
pub fn claims(issuer: &str, subject: &str, seconds: f64) -> Value {
    let now = UNIX_EPOCH.elapsed().expect("the clock is set").as_secs_f64();
    json!({"iss": issuer, "sub": subject, "aud": AUDIENCE, "exp": now - CLOCK_SKEW.as_secs_f64() + seconds})
}

/// Returns an issuer that has these keys. They count as just fetched, so no login waits for others.
pub fn issuer(name: &str, prefix: &str, keys: &[Value]) -> Issuer {
    let rules =
        TokenRules { issuer: name.into(), audience: AUDIENCE.into(), claim: "sub".into(), prefix: prefix.into() };
    let issuer = Issuer::new(rules);
    let after_any_login = Instant::now() + Duration::from_hours(365 * 24);
    issuer.install(KeySet::parse(&json!({"keys": keys})).expect("a key set"), 0, Some(after_any_login.into()));
    issuer
}

type Sign = Box<dyn Fn(&[u8]) -> Vec<u8> + Send + Sync>;

/// A new private key.
pub struct SigningKey {
    jwk: Value,
    sign: Sign,
}

impl SigningKey {
    pub fn ed25519(id: &str) -> Self {
        let pair = Ed25519KeyPair::generate().expect("a key");
        let jwk = json!({"kid": id, "alg": "EdDSA", "kty": "OKP", "crv": "Ed25519", "x": encode(pair.public_key())});
        SigningKey { jwk, sign: Box::new(move |message| pair.sign(message).as_ref().to_vec()) }
    }

    pub fn p256(id: &str) -> Self {
        Self::ecdsa(id, &signature::ECDSA_P256_SHA256_FIXED_SIGNING, 256)
    }

    pub fn p384(id: &str) -> Self {
        Self::ecdsa(id, &signature::ECDSA_P384_SHA384_FIXED_SIGNING, 384)
    }

    fn ecdsa(id: &str, algorithm: &'static signature::EcdsaSigningAlgorithm, bits: usize) -> Self {
        let pair = EcdsaKeyPair::generate(algorithm).expect("a key");
        let (x, y) = pair.public_key().as_ref()[1..].split_at(bits / 8);
        let (name, curve) = (format!("ES{bits}"), format!("P-{bits}"));
        let jwk = json!({"kid": id, "alg": name, "kty": "EC", "crv": curve, "x": encode(x), "y": encode(y)});
        let sign = move |message: &[u8]| pair.sign(&SystemRandom::new(), message).expect("signs").as_ref().to_vec();
        SigningKey { jwk, sign: Box::new(sign) }
    }

    pub fn rsa(id: &str) -> Self {
        let pair = RsaKeyPair::generate(KeySize::Rsa2048).expect("a key");
        let modulus = encode(pair.public_key().modulus().big_endian_without_leading_zero());
        let jwk = json!({"kid": id, "alg": "RS256", "kty": "RSA", "n": modulus, "e": "AQAB"});
        let sign = move |message: &[u8]| {
            let mut bytes = vec![0; pair.public_modulus_len()];
            pair.sign(&signature::RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut bytes).expect("signs");
            bytes
        };
        SigningKey { jwk, sign: Box::new(sign) }
    }

    /// Returns the public key.
    pub fn jwk(&self) -> Value {
        self.jwk.clone()
    }

    pub fn token(&self, claims: &Value) -> String {
        let header = json!({"alg": self.jwk["alg"], "kid": self.jwk["kid"]});
        self.raw_token(header.to_string().as_bytes(), claims.to_string().as_bytes())
    }

    /// Like [`SigningKey::token`], for parts that need not be valid.
    pub fn raw_token(&self, header: &[u8], claims: &[u8]) -> String {
        let message = format!("{}.{}", encode(header), encode(claims));
        format!("{message}.{}", encode((self.sign)(message.as_bytes())))
    }
}

/// Serves a discovery document and one key on loopback, until the process ends.
pub struct Provider {
    url: String,
    key: SigningKey,
    /// `None` while the provider is down.
    published: Arc<Mutex<Option<Value>>>,
}

impl Provider {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let key = SigningKey::ed25519("first");
        let published = Arc::new(Mutex::new(Some(key.jwk())));
        let provider = Provider { url: url.clone(), key, published: Arc::clone(&published) };
        std::thread::spawn(move || {
            for mut socket in listener.incoming().flatten() {
                let lines = BufReader::new(&socket).lines().map_while(Result::ok);
                let head: String = lines.take_while(|line| !line.is_empty()).collect();
                let Some(jwk) = published.lock().clone() else { continue };
                let body = if head.starts_with("GET /keys ") {
                    json!({"keys": [jwk]}).to_string()
                } else {
                    json!({"issuer": url, "jwks_uri": format!("{url}/keys")}).to_string()
                };
                // The node may have been stopped.
                let _ = write!(socket, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            }
        });
        provider
    }

    /// Returns the flag with which a node accepts this provider's users as `sso:SUBJECT`.
    pub fn flag(&self) -> String {
        format!("--oauth-issuer=sso={},audience={AUDIENCE}", self.url)
    }

    /// Returns a token whose session ends in `seconds`.
    pub fn token(&self, subject: &str, seconds: f64) -> String {
        self.key.token(&claims(&self.url, subject, seconds))
    }

    /// Signs with a new key from now on. Nodes can fetch it after [`Provider::publish`].
    pub fn rotate(&mut self, id: &str) {
        self.key = SigningKey::ed25519(id);
    }

    /// Serves only the current key from now on.
    pub fn publish(&self) {
        *self.published.lock() = Some(self.key.jwk());
    }

    /// Closes all connections without a response, until [`Provider::publish`].
    pub fn go_down(&self) {
        *self.published.lock() = None;
    }
}
