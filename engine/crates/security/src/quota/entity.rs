//! Whom a quota applies to (KIP-546).

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use walrus_common::collections::SortCold;

use super::QuotaKind;
use crate::acl::is_name;
use crate::{SecurityError, require};

/// Pairs of an entity type and a name.
pub type Parts<'a> = Vec<(&'static str, Option<&'a str>)>;

/// Whom a quota applies to. A name of `None` is the default, which applies to each of its type separately.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Entity {
    User(Option<String>),
    UserAndClientId(Option<String>, Option<String>),
    ClientId(Option<String>),
    /// An address in its canonical form.
    Ip(Option<String>),
}

impl Entity {
    pub const USER: &str = "user";
    pub const CLIENT_ID: &str = "client-id";
    pub const IP: &str = "ip";
    /// Maximum length of a client id that a quota names.
    pub const CLIENT_ID_BYTES_MAX: usize = 255;

    /// Builds an entity from Kafka's pairs of a type and a name. Returns `None` if the types form none.
    pub fn from_parts<'a>(parts: impl IntoIterator<Item = (&'a str, Option<&'a str>)>) -> Option<Self> {
        let owned = |name: Option<&str>| name.map(str::to_owned);
        let mut parts: Vec<_> = parts.into_iter().take(3).collect();
        parts.sort_cold();
        match parts[..] {
            [(Self::USER, user)] => Some(Entity::User(owned(user))),
            [(Self::CLIENT_ID, id), (Self::USER, user)] => Some(Entity::UserAndClientId(owned(user), owned(id))),
            [(Self::CLIENT_ID, id)] => Some(Entity::ClientId(owned(id))),
            [(Self::IP, address)] => Some(Entity::Ip(address.map(Self::canonical_address))),
            _ => None,
        }
    }

    /// Returns the one spelling under which an address is stored. Other text stays as it is.
    pub fn canonical_address(text: &str) -> String {
        text.parse::<IpAddr>().map_or_else(|_| text.to_owned(), |address| address.to_canonical().to_string())
    }

    /// Returns the entity as Kafka's protocol names it.
    pub fn parts(&self) -> Parts<'_> {
        match self {
            Entity::User(user) => vec![(Self::USER, user.as_deref())],
            Entity::UserAndClientId(user, id) => vec![(Self::USER, user.as_deref()), (Self::CLIENT_ID, id.as_deref())],
            Entity::ClientId(id) => vec![(Self::CLIENT_ID, id.as_deref())],
            Entity::Ip(address) => vec![(Self::IP, address.as_deref())],
        }
    }

    /// Checks the names, and that a limit of this kind would be enforced for the entity.
    pub(crate) fn validate(&self, kind: QuotaKind) -> Result<(), SecurityError> {
        for (entity_type, name) in self.parts() {
            match entity_type {
                // A quota may also name the subject of a certificate, `admin` or `ANONYMOUS`.
                Self::USER => require(
                    name.is_none_or(is_name),
                    "the user of a quota must have 1 to 1024 bytes and no control characters",
                ),
                Self::CLIENT_ID => require(
                    name.is_none_or(|id| is_name(id) && id.len() <= Self::CLIENT_ID_BYTES_MAX),
                    "the client id of a quota must have 1 to 255 bytes and no control characters",
                ),
                _ => require(
                    name.is_none_or(|address| address.parse::<IpAddr>().is_ok()),
                    "a quota cannot name a host or a network; give one IPv4 or IPv6 address",
                ),
            }?;
        }
        require(
            matches!(self, Entity::Ip(_)) == (kind == QuotaKind::ConnectionRate),
            "only addresses have a connection_creation_rate, and they have no other quota; name another entity",
        )?;
        require(
            matches!(self, Entity::User(_) | Entity::Ip(_)) || QuotaKind::RATES.contains(&kind),
            "this quota limits what a user holds; set it without a client id",
        )
    }
}

impl fmt::Display for Entity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.parts().into_iter().map(|(entity_type, name)| match name {
            Some(name) => format!("{entity_type} {name}"),
            None => format!("default {entity_type}"),
        });
        f.write_str(&parts.collect::<Vec<_>>().join(", "))
    }
}
