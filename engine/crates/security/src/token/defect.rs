//! Why a token is not accepted, and how much of that its sender learns.

use crate::sasl::{Disclosure, LoginError};

/// All that a client learns about a token without a valid signature.
pub const UNTRUSTED_TEXT: &str =
    "the token is malformed or not signed by a trusted issuer; the node's audit log has the reason";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "crypto"), allow(dead_code, reason = "only the library finds some of these"))]
pub(crate) enum Defect {
    Malformed,
    UnknownIssuer,
    UnknownKey,
    WrongSignature,
    /// The token may be valid.
    KeysUnavailable,
    // The signature of the remaining ones is valid.
    Expired,
    NotValidYet,
    OtherAudience,
    Incomplete,
    NoName,
    InvalidName,
    TakenName,
    OtherIdentity,
}

impl Defect {
    fn reason(self) -> &'static str {
        match self {
            Defect::Malformed => "the token is malformed; send a signed JWT with the claim iss",
            Defect::UnknownIssuer => "the token's issuer is unknown; its iss must equal the URL of an --oauth-issuer",
            Defect::UnknownKey => "the issuer publishes no supported signing key with the token's kid; get a new token",
            Defect::WrongSignature => "the token's signature or algorithm does not match its key; get a new token",
            Defect::KeysUnavailable => {
                "no key that this node knows has signed the token, and it has failed to fetch the issuer's keys; retry"
            }
            Defect::Expired => "the token has expired; get a new one, or check the clocks",
            Defect::NotValidYet => "the token is not valid yet; check the clocks",
            Defect::OtherAudience => "the token is for another audience; request the one that --oauth-issuer names",
            Defect::Incomplete => "the token's exp, aud or nbf is missing or malformed; check the issuer's settings",
            Defect::NoName => "the token lacks the claim that names the user; check claim= of --oauth-issuer",
            Defect::InvalidName => {
                "the token's user name is reserved, or is not 1 to 255 printable ASCII characters without spaces; \
                 check claim= and prefix= of --oauth-issuer"
            }
            Defect::TakenName => {
                "the token's user name belongs to a user with a password or to another issuer; check prefix= of \
                 --oauth-issuer"
            }
            Defect::OtherIdentity => "the authorization id is not the token's user; remove it from the client",
        }
    }
}

impl From<Defect> for LoginError {
    fn from(defect: Defect) -> Self {
        let reason = defect.reason();
        let disclosure = match defect {
            Defect::Malformed | Defect::UnknownIssuer | Defect::UnknownKey | Defect::WrongSignature => {
                Disclosure::Text(UNTRUSTED_TEXT)
            }
            Defect::KeysUnavailable => Disclosure::Undecided,
            _ => Disclosure::Text(reason),
        };
        LoginError { user: None, reason, disclosure }
    }
}
