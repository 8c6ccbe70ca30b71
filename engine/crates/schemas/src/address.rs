//! The syntax of `--schema-registry`.

use std::path::PathBuf;
use std::str::FromStr;

use hyper::Uri;

use crate::formats;

/// Where a registry is, and how to log in: `URL[,ca=FILE][,user=NAME,password-file=FILE]`.
///
/// The errors of parsing never quote the text, because a user may have put a password into it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    pub(crate) url: Uri,
    /// The CAs of the registry's certificate, in place of the system's.
    pub(crate) ca: Option<PathBuf>,
    /// The user, and the file with its password.
    pub(crate) login: Option<(String, PathBuf)>,
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        if !formats::IS_AVAILABLE {
            return Err("this build cannot decode records; build it with the Cargo feature `schemas`");
        }

        let mut parts = text.split(',');
        let url = parts.next().unwrap_or_default();
        if url.contains('@') {
            return Err("other users could see a password in the URL; append ,user=NAME,password-file=FILE instead");
        }
        let is_usable = |url: &Uri| {
            let has_port = url.authority().map(hyper::http::uri::Authority::as_str) != url.host();
            matches!(url.scheme_str(), Some("http" | "https"))
                && url.host().is_some_and(|host| !host.is_empty())
                && has_port == url.port_u16().is_some()
                && url.query().is_none()
        };
        let url = url.parse().ok().filter(is_usable).ok_or("expected a URL such as http://localhost:8081")?;

        let mut ca = None;
        let mut user = None;
        let mut password_file = None;
        for part in parts {
            let (option, value) = match part.split_once('=') {
                Some(("ca", value)) => (&mut ca, value),
                Some(("user", value)) => (&mut user, value),
                Some(("password-file", value)) => (&mut password_file, value),
                _ => return Err("the options after the URL are ca=FILE, user=NAME and password-file=FILE"),
            };
            if option.replace(value).is_some() || value.is_empty() {
                return Err("give each option exactly one value");
            }
        }

        if ca.is_some() && url.scheme_str() == Some("http") {
            return Err("ca= has no effect without https; remove it");
        }
        let login = match (user, password_file) {
            (None, None) => None,
            (Some(user), Some(_)) if user.contains(':') => return Err("the user's name must not contain a colon"),
            (Some(user), Some(path)) => Some((user.to_owned(), path.into())),
            _ => return Err("user= and password-file= belong together; give both"),
        };
        Ok(Address { url, ca: ca.map(PathBuf::from), login })
    }
}
