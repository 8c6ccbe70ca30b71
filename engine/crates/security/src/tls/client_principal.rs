//! The choice of the name by which a client certificate is known.

use std::str::FromStr;

/// The part of a client's certificate that becomes the name of its principal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClientPrincipal {
    /// The subject in the form of RFC 2253, such as `CN=alice,O=Example`.
    #[default]
    Subject,
    /// The value of the subject's only common name, such as `alice`.
    CommonName,
    /// The only URI among the subject alternative names, such as a SPIFFE ID.
    Uri,
    /// The first DNS name among the subject alternative names, in lower case.
    Dns,
}

impl FromStr for ClientPrincipal {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "subject" => Ok(Self::Subject),
            "cn" => Ok(Self::CommonName),
            "uri" => Ok(Self::Uri),
            "dns" => Ok(Self::Dns),
            _ => Err("expected subject, cn, uri or dns"),
        }
    }
}
