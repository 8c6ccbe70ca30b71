//! JSON Web Tokens (RFC 7519) and their public keys (RFC 7517), from `jsonwebtoken`.

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Validation, dangerous};
use serde::Deserialize;
use serde_json::Value;

use crate::token::{CLOCK_SKEW, Defect, TokenRules};

/// Maximum size of a token's encoded header, which leaves room for a certificate chain. The library builds a tree of
/// the whole header before it checks the signature, so this bounds what a stranger can make the login thread allocate.
const HEADER_BYTES_MAX: usize = 8 << 10;

/// Returns the issuer and the key id that a token claims. Nothing has been verified.
pub(crate) fn claimed_signer(token: &[u8]) -> Option<(String, Option<String>)> {
    #[derive(Deserialize)]
    struct Claims {
        iss: String,
    }
    if token.iter().position(|byte| *byte == b'.')? > HEADER_BYTES_MAX {
        return None;
    }
    let decoded = dangerous::insecure_decode::<Claims>(token).ok()?;
    Some((decoded.claims.iss, decoded.header.kid))
}

/// A public key for signatures.
pub(crate) struct PublicKey {
    key: DecodingKey,
    /// The key decides these. If the token did, it could have the public key taken for the secret of an HMAC.
    algorithms: Vec<Algorithm>,
}

impl PublicKey {
    /// Returns `None` for a key that is malformed, symmetric, of an unknown type or not for signatures.
    pub(crate) fn parse(jwk: &Value) -> Option<Self> {
        let text = |name: &str| jwk.get(name).and_then(Value::as_str);
        let may_verify = jwk["key_ops"].as_array().is_none_or(|all| all.iter().any(|it| it.as_str() == Some("verify")));
        if !may_verify || text("use").is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let (key, mut algorithms) = match (text("kty")?, text("crv")) {
            ("RSA", _) => {
                (DecodingKey::from_rsa_components(text("n")?, text("e")?), AlgorithmFamily::Rsa.algorithms().to_vec())
            }
            ("EC", Some("P-256")) => (DecodingKey::from_ec_components(text("x")?, text("y")?), vec![Algorithm::ES256]),
            ("EC", Some("P-384")) => (DecodingKey::from_ec_components(text("x")?, text("y")?), vec![Algorithm::ES384]),
            ("OKP", Some("Ed25519")) => (DecodingKey::from_ed_components(text("x")?), vec![Algorithm::EdDSA]),
            _ => return None,
        };
        if let Some(name) = text("alg") {
            let only: Algorithm = name.parse().ok()?;
            algorithms.retain(|algorithm| *algorithm == only);
        }
        let key = key.ok()?;
        (!algorithms.is_empty()).then_some(PublicKey { key, algorithms })
    }

    /// Checks the signature, then the issuer, the audience and the times. Returns the claims.
    pub(crate) fn verify(&self, token: &[u8], rules: &TokenRules) -> Result<Value, Defect> {
        let mut validation = Validation {
            algorithms: self.algorithms.clone(),
            leeway: CLOCK_SKEW.as_secs(),
            validate_nbf: true,
            ..Validation::default()
        };
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.set_issuer(&[&rules.issuer]);
        validation.set_audience(&[&rules.audience]);
        let decoded = jsonwebtoken::decode::<Value>(token, &self.key, &validation);
        decoded.map(|decoded| decoded.claims).map_err(|error| match error.kind() {
            ErrorKind::ExpiredSignature => Defect::Expired,
            ErrorKind::ImmatureSignature => Defect::NotValidYet,
            ErrorKind::InvalidAudience => Defect::OtherAudience,
            ErrorKind::MissingRequiredClaim(_) | ErrorKind::InvalidClaimFormat(_) => Defect::Incomplete,
            ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm => Defect::WrongSignature,
            _ => Defect::Malformed,
        })
    }
}
