//! Reads the subject and the validity of X.509 certificates and their chains.

use std::path::Path;
use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_cert::Certificate;
use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::asn1::{Any, OctetString};
use x509_cert::der::{Decode, Encode, Tag, Tagged};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{AuthorityKeyIdentifier, SubjectAltName, SubjectKeyIdentifier};
use x509_cert::name::Name;

use crate::acl::is_name;
use crate::tls::ClientPrincipal;
use crate::{Principal, SecurityError};

const COMMON_NAME: &str = "2.5.4.3";
/// The attribute types that RFC 2253 has names for.
const KEYWORDS: [(&str, &str); 9] = [
    (COMMON_NAME, "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// Returns the certificates of a PEM file, of which there is at least one.
pub(crate) fn parse_certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, SecurityError> {
    let parsed = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok();
    parsed.filter(|all| !all.is_empty()).ok_or_else(|| {
        SecurityError(format!("{} holds no valid certificate; it must be in PEM format", path.display()))
    })
}

/// What Walrus itself needs to know about a certificate.
pub(crate) struct Details {
    /// The subject as Java's `X500Principal.getName()` writes it, so that ACLs written for Kafka apply unchanged.
    pub(crate) subject: String,
    pub(crate) not_before: SystemTime,
    pub(crate) not_after: SystemTime,
    alternative_names: Vec<GeneralName>,
    own: Identity,
    issuer: Identity,
}

/// How a certificate refers to itself or to its issuer. The key id tells apart two CAs of the same name.
struct Identity {
    name: Name,
    key_id: Option<OctetString>,
}

impl Details {
    pub(crate) fn parse(der: &[u8]) -> Option<Self> {
        let certificate = Certificate::from_der(der).ok()?;
        let signed = certificate.tbs_certificate();
        let mut names = Vec::new();
        for name in signed.subject().iter_rdn() {
            names.push(name.iter().map(format_attribute).collect::<Option<Vec<_>>>()?.join("+"));
        }
        names.reverse();
        let validity = signed.validity();
        let own_key = signed.get_extension::<SubjectKeyIdentifier>().ok().flatten();
        let issuer_key = signed.get_extension::<AuthorityKeyIdentifier>().ok().flatten();
        let alternatives = signed.get_extension::<SubjectAltName>().ok().flatten();
        Some(Details {
            alternative_names: alternatives.map_or_else(Vec::new, |(_, names)| names.0),
            own: Identity { name: signed.subject().clone(), key_id: own_key.map(|(_, id)| id.0) },
            issuer: Identity {
                name: signed.issuer().clone(),
                key_id: issuer_key.and_then(|(_, id)| id.key_identifier),
            },
            subject: names.join(","),
            not_before: validity.not_before.to_system_time(),
            not_after: validity.not_after.to_system_time(),
        })
    }

    /// Returns the name of a client with this certificate, or the problem, phrased to follow "the certificate".
    pub(crate) fn client_name(&self, part: ClientPrincipal) -> Result<String, &'static str> {
        let mut alternatives = self.alternative_names.iter().filter_map(|name| match (part, name) {
            (ClientPrincipal::Uri, GeneralName::UniformResourceIdentifier(uri)) => Some(uri.as_str().to_owned()),
            (ClientPrincipal::Dns, GeneralName::DnsName(name)) => Some(name.as_str().to_ascii_lowercase()),
            _ => None,
        });
        let name = match part {
            ClientPrincipal::Subject => {
                return self.subject.contains('=').then(|| self.subject.clone()).ok_or("has no subject");
            }
            ClientPrincipal::CommonName => self.common_name().ok_or("must have exactly one common name")?,
            // SPIFFE's X509-SVID specification requires that a certificate with several is rejected.
            ClientPrincipal::Uri => only(alternatives).ok_or("must have exactly one URI")?,
            ClientPrincipal::Dns => alternatives.next().ok_or("has no DNS name")?,
        };
        if [Principal::ADMIN, Principal::ANONYMOUS, "*"].contains(&name.as_str()) {
            return Err("has one of the reserved names admin, ANONYMOUS and *");
        }
        if is_name(&name) { Ok(name) } else { Err("must have a name of 1 to 1024 bytes without control characters") }
    }

    fn common_name(&self) -> Option<String> {
        let named = self.own.name.iter().filter(|attribute| attribute.oid.to_string() == COMMON_NAME);
        text_of(&only(named)?.value).map(str::to_owned)
    }

    /// Returns when the longest-lived chain from this certificate through `intermediates` stops being valid. A chain
    /// ends at one of `roots`, or where the issuer is unknown. Signatures are not checked.
    pub(crate) fn chain_not_after(&self, intermediates: &[&Details], roots: &[Details]) -> SystemTime {
        let by_roots = roots.iter().filter(|root| self.is_issued_by(root)).map(|root| root.not_after);
        let issuers = intermediates.iter().enumerate().filter(|(_, issuer)| self.is_issued_by(issuer));
        // Each issuer is used once, because self-signed and cross-signed certificates form cycles.
        let by_intermediates = issuers.map(|(at, issuer)| {
            issuer.chain_not_after(&[&intermediates[..at], &intermediates[at + 1..]].concat(), roots)
        });
        by_roots.chain(by_intermediates).max().map_or(self.not_after, |chain| chain.min(self.not_after))
    }

    fn is_issued_by(&self, other: &Details) -> bool {
        let key_ids = self.issuer.key_id.as_ref().zip(other.own.key_id.as_ref());
        self.issuer.name == other.own.name && key_ids.is_none_or(|(wanted, found)| wanted == found)
    }
}

fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.next().is_none().then_some(first)
}

fn text_of(value: &Any) -> Option<&str> {
    let is_text = matches!(value.tag(), Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::TeletexString);
    str::from_utf8(value.value()).ok().filter(|_| is_text)
}

fn format_attribute(AttributeTypeAndValue { oid, value }: &AttributeTypeAndValue) -> Option<String> {
    let oid = oid.to_string();
    let keyword = KEYWORDS.iter().find(|(known, _)| *known == oid).map(|(_, keyword)| *keyword);
    if let Some((keyword, text)) = keyword.zip(text_of(value)) {
        return Some(format!("{keyword}={}", escape(text)));
    }
    let hex: String = value.to_der().ok()?.iter().map(|byte| format!("{byte:02x}")).collect();
    Some(format!("{}=#{hex}", keyword.unwrap_or(&oid)))
}

/// Escapes a value as Java does, which includes every `=` and `#`.
fn escape(text: &str) -> String {
    let blanks = [' ', '\r'];
    let inner = text.len() - text.trim_start_matches(blanks).len()..text.trim_end_matches(blanks).len();
    let escape = |(at, letter): (usize, char)| match letter {
        '\0' => "\\00".to_owned(),
        _ if ",=+<>#;\"\\".contains(letter) || !inner.contains(&at) => format!("\\{letter}"),
        _ => letter.to_string(),
    };
    text.char_indices().map(escape).collect()
}
