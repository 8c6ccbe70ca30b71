//! The syntax of `--oauth-issuer`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use hyper::Uri;
use walrus_common::collections::SmallMap;
use walrus_security::check_user_name;
use walrus_security::token::TokenRules;

const OPTIONS: [&str; 6] = ["audience", "claim", "prefix", "jwks", "ca", "token-file"];

/// An identity provider whose tokens the node accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OauthIssuer {
    /// Appears in metrics and in a file name.
    pub name: String,
    pub rules: TokenRules,
    pub keys: KeySource,
    /// The CAs of the provider's certificate, in place of the system's.
    pub ca: Option<PathBuf>,
    /// Holds the token with which the node itself may read the keys.
    pub token_file: Option<PathBuf>,
}

/// Where an issuer's public keys are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    /// The provider's discovery document, which has the URL of the keys.
    Discovery(Uri),
    Url(Uri),
    File(PathBuf),
}

/// Parses a URL from which keys may be fetched. Fails if the network could alter them.
pub fn parse_provider_url(text: &str) -> Result<Uri, String> {
    let is_loopback = |host: &str| {
        host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    };
    let is_safe = |url: &Uri| match url.scheme_str().zip(url.host()) {
        Some(("https", _)) => true,
        Some(("http", host)) => is_loopback(host),
        _ => false,
    };
    let url = text.parse::<Uri>().ok().filter(is_safe);
    url.ok_or_else(|| format!("cannot fetch keys from {text:?}; use an https URL, or http on a loopback address"))
}

impl FromStr for OauthIssuer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let first = parts.next().and_then(|part| part.split_once('=')).filter(|(_, issuer)| !issuer.is_empty());
        let (name, issuer) = first.ok_or("expected NAME=URL,audience=AUDIENCE")?;
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        if !(1..=64).contains(&name.len()) || !name.bytes().all(is_plain) {
            return Err("the name must be 1 to 64 of the characters A-Z a-z 0-9 _ -".into());
        }

        let mut options = SmallMap::new();
        for part in parts {
            let option = part.split_once('=').filter(|(key, _)| OPTIONS.contains(key));
            let (key, value) =
                option.ok_or_else(|| format!("unknown option `{part}`; there are {}=", OPTIONS.join("=, ")))?;
            if options.insert(key, value).is_some() || value.is_empty() && key != "prefix" {
                return Err(format!("give {key}= exactly one value"));
            }
        }

        let option = |key: &str| options.get(key).copied();
        let audience = option("audience").ok_or("add audience=, or tokens for any other service would log in")?;
        let prefix = option("prefix").map_or_else(|| format!("{name}:"), str::to_owned);
        check_user_name(&format!("{prefix}x")).map_err(|error| format!("invalid prefix: {error}"))?;

        let keys = match option("jwks") {
            Some(url) if url.contains("://") => KeySource::Url(parse_provider_url(url)?),
            Some(path) => KeySource::File(path.into()),
            None => {
                let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
                KeySource::Discovery(parse_provider_url(&url)?)
            }
        };
        let unused = match &keys {
            KeySource::File(_) => &["ca", "token-file"][..],
            KeySource::Url(url) | KeySource::Discovery(url) if url.scheme_str() == Some("http") => &["ca"][..],
            _ => &[][..],
        };
        if let Some(key) = unused.iter().find(|key| options.contains_key(**key)) {
            return Err(format!("{key}= has no effect, because the keys are not fetched with https; remove it"));
        }

        let claim = option("claim").unwrap_or("sub").to_owned();
        Ok(OauthIssuer {
            name: name.to_owned(),
            rules: TokenRules { issuer: issuer.to_owned(), audience: audience.to_owned(), claim, prefix },
            keys,
            ca: option("ca").map(PathBuf::from),
            token_file: option("token-file").map(PathBuf::from),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_needs_only_its_url_and_an_audience() {
        let issuer: OauthIssuer = "sso=https://sso.example/a/,audience=walrus".parse().unwrap();
        assert_eq!(
            [issuer.rules.issuer, issuer.rules.claim, issuer.rules.prefix],
            ["https://sso.example/a/", "sub", "sso:"]
        );
        let url = Uri::from_static("https://sso.example/a/.well-known/openid-configuration");
        assert_eq!(issuer.keys, KeySource::Discovery(url));
    }

    #[test]
    fn an_unsafe_or_ineffective_issuer_is_rejected() {
        for (text, problem) in [
            ("a=https://h", "add audience="),
            ("../a=https://h,audience=w", "the name"),
            ("a=http://h,audience=w", "https"),
            ("a=https://h,audience=w,jwks=http://localhost@h/keys", "https"),
            ("a=https://h,audience=", "one value"),
            ("a=https://h,audience=w,audience=x", "one value"),
            ("a=https://h,audience=w,scope=x", "unknown option"),
            ("a=https://h,audience=w,prefix=CN=", "invalid prefix"),
            ("a=https://h,audience=w,jwks=keys.json,token-file=t", "no effect"),
            ("a=http://[::1]:1,audience=w,ca=c", "no effect"),
        ] {
            let error = text.parse::<OauthIssuer>().expect_err(text);
            assert!(error.contains(problem), "{text}: {error}");
        }
    }
}
