//! Quotas: the rates at which a user may work, and how much of a shared budget it may hold.

mod entity;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU64;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use walrus_common::collections::CollectOrdered;

pub use self::entity::{Entity, Parts};
use crate::Principal;

/// The stored value that stands for 1 in a unit with fractions.
pub const THOUSANDTHS: u64 = 1000;

/// What the value of a quota counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    BytesPerSecond,
    Bytes,
    Count,
    /// Stored in [`THOUSANDTHS`].
    Percent,
    /// Stored in [`THOUSANDTHS`].
    PerSecond,
}

impl Unit {
    pub fn has_fractions(self) -> bool {
        matches!(self, Unit::Percent | Unit::PerSecond)
    }

    /// Converts a stored value to the number in Kafka's protocol.
    pub fn encode(self, stored: u64) -> f64 {
        if self.has_fractions() { stored as f64 / THOUSANDTHS as f64 } else { stored as f64 }
    }

    /// Converts a number in Kafka's protocol to the stored value. The error describes the valid numbers.
    #[allow(clippy::cast_sign_loss, reason = "a negative number becomes 0, which is rejected")]
    pub fn decode(self, value: f64) -> Result<NonZeroU64, &'static str> {
        if self.has_fractions() {
            let stored = NonZeroU64::new((value * THOUSANDTHS as f64).round() as u64);
            stored.filter(|_| value.is_finite()).ok_or("a number of at least 0.001")
        } else {
            let is_valid = value.fract() == 0.0 && value <= i64::MAX as f64;
            NonZeroU64::new(value as u64).filter(|_| is_valid).ok_or("a whole number from 1 to 2^63")
        }
    }
}

/// How a [`QuotaKind`] appears in the Kafka protocol and in `walrus-cli`.
#[derive(Debug, Clone, Copy)]
pub struct QuotaKey {
    /// The key in `AlterClientQuotas`.
    pub name: &'static str,
    /// The flag of `walrus-cli quota`, without its dashes.
    pub flag: &'static str,
    pub unit: Unit,
    pub help: &'static str,
}

macro_rules! quota_kinds {
    ($($kind:ident: $name:literal, $flag:literal, $unit:ident, $help:literal;)*) => {
        /// What a quota limits. The metadata stores the names of the variants.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum QuotaKind {
            $(#[doc = $help] $kind,)*
        }

        impl QuotaKind {
            pub const ALL: [QuotaKind; [$($name),*].len()] = [$(QuotaKind::$kind),*];

            pub fn key(self) -> QuotaKey {
                match self {
                    $(QuotaKind::$kind => {
                        QuotaKey { name: $name, flag: $flag, unit: Unit::$unit, help: $help }
                    })*
                }
            }
        }
    };
}

quota_kinds! {
    Produce: "producer_byte_rate", "produce", BytesPerSecond, "Bytes per second for producing to each node";
    Consume: "consumer_byte_rate", "consume", BytesPerSecond, "Bytes per second for consuming from each node";
    RequestTime: "request_percentage", "request-time", Percent, "Percent of one core on each node";
    Mutations: "controller_mutation_rate", "mutations", PerSecond,
        "Partitions created or deleted, and other metadata changes, per second through each node";
    ConnectionRate: "connection_creation_rate", "connection-rate", Count,
        "New connections per second from an address to each node";
    Connections: "max_connections", "connections", Count, "Connections to each node";
    GroupMembers: "max_group_members", "group-members", Count, "Members of consumer groups on each node";
    Groups: "max_groups", "groups", Count, "Consumer groups on each node";
    TransactionalIds: "max_transactional_ids", "transactional-ids", Count, "Transactional ids on each node";
    Partitions: "max_partitions", "partitions", Count, "Partitions of the user's topics";
    StorageBytes: "max_storage_bytes", "storage", Bytes, "Bytes in the user's topics, not counting replication";
}

impl QuotaKind {
    /// The kinds that delay requests. They come first in the table, so that they can index an array.
    pub const RATES: [QuotaKind; 4] =
        [QuotaKind::Produce, QuotaKind::Consume, QuotaKind::RequestTime, QuotaKind::Mutations];

    /// Returns the key in the Kafka protocol.
    pub fn name(self) -> &'static str {
        self.key().name
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

/// The limits of one [`Entity`], each in the [`Unit`] of its kind.
pub type Quota = BTreeMap<QuotaKind, NonZeroU64>;

/// All quotas of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Quotas {
    /// Applies to each user separately, for the kinds that the user has no limit of.
    pub default: Quota,
    /// Quotas by name, without `User:`. None of them is empty.
    pub users: BTreeMap<String, Quota>,
    /// The quotas of all other entities. None of them is empty.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(serialize_with = "to_pairs", deserialize_with = "from_pairs")]
    others: BTreeMap<Entity, Quota>,
}

/// JSON allows only strings as keys.
fn to_pairs<S: Serializer>(quotas: &BTreeMap<Entity, Quota>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(quotas)
}

fn from_pairs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<Entity, Quota>, D::Error> {
    Vec::<(Entity, Quota)>::deserialize(deserializer).map(Vec::collect_ordered)
}

/// How the entity of a quota has matched a client id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientMatch {
    Named,
    /// By the default client id, so each id has the rate to itself.
    Default,
    /// The entity has no client id, so the user's ids share the rate.
    Any,
}

impl Quotas {
    /// Maximum number of users that have a quota of their own, and of other entities that have one.
    pub const USERS_MAX: usize = 10_000;

    /// Returns the limit that applies to a user, in the [`Unit`] of its kind.
    pub fn limit(&self, user: &str, kind: QuotaKind) -> Option<NonZeroU64> {
        self.users.get(user).and_then(|quota| quota.get(&kind)).or_else(|| self.default.get(&kind)).copied()
    }

    /// Returns the most specific limit of a client, for one of [`QuotaKind::RATES`]. The order is that of KIP-55.
    pub fn client_limit(&self, user: &str, client_id: &str, kind: QuotaKind) -> Option<(NonZeroU64, ClientMatch)> {
        let by_id = |entity: &dyn Fn(Option<String>) -> Entity| {
            let named = self.other(&entity(Some(client_id.to_owned())), kind).zip(Some(ClientMatch::Named));
            named.or_else(|| self.other(&entity(None), kind).zip(Some(ClientMatch::Default)))
        };
        let by_user = |user: Option<&str>, quota: Option<&Quota>| {
            by_id(&|id| Entity::UserAndClientId(user.map(str::to_owned), id))
                .or_else(|| Some((*quota?.get(&kind)?, ClientMatch::Any)))
        };
        let own = by_user(Some(user), self.users.get(user));
        // A default must not delay the requests with which an operator would undo it, or clean up after a user.
        if user == Principal::ADMIN && matches!(kind, QuotaKind::RequestTime | QuotaKind::Mutations) {
            return own;
        }
        own.or_else(|| by_user(None, Some(&self.default))).or_else(|| by_id(&Entity::ClientId))
    }

    /// Returns the number of connections that an address may open per second.
    pub fn connection_rate(&self, host: IpAddr) -> Option<NonZeroU64> {
        let rate = |address| self.other(&Entity::Ip(address), QuotaKind::ConnectionRate);
        rate(Some(host.to_canonical().to_string())).or_else(|| rate(None))
    }

    fn other(&self, entity: &Entity, kind: QuotaKind) -> Option<NonZeroU64> {
        self.others.get(entity)?.get(&kind).copied()
    }

    /// Iterates over all quotas, each with the [parts](Entity::parts) of its entity.
    pub fn entries(&self) -> impl Iterator<Item = (Parts<'_>, &Quota)> {
        let default = (!self.default.is_empty()).then(|| (vec![(Entity::USER, None)], &self.default));
        let users = self.users.iter().map(|(user, quota)| (vec![(Entity::USER, Some(user.as_str()))], quota));
        default.into_iter().chain(users).chain(self.others.iter().map(|(entity, quota)| (entity.parts(), quota)))
    }

    /// Sets or removes a limit. Returns false if too many entities have one.
    pub(crate) fn set(&mut self, entity: &Entity, kind: QuotaKind, rate: Option<NonZeroU64>) -> bool {
        match entity {
            Entity::User(None) => {
                update(&mut self.default, kind, rate);
                true
            }
            Entity::User(Some(user)) => set_in(&mut self.users, user, kind, rate),
            _ => set_in(&mut self.others, entity, kind, rate),
        }
    }
}

fn set_in<K: Ord + Clone>(quotas: &mut BTreeMap<K, Quota>, key: &K, kind: QuotaKind, rate: Option<NonZeroU64>) -> bool {
    if quotas.len() >= Quotas::USERS_MAX && !quotas.contains_key(key) {
        return rate.is_none();
    }
    let quota = quotas.entry(key.clone()).or_default();
    update(quota, kind, rate);
    if quota.is_empty() {
        quotas.remove(key);
    }
    true
}

fn update(quota: &mut Quota, kind: QuotaKind, rate: Option<NonZeroU64>) {
    match rate {
        Some(rate) => quota.insert(kind, rate),
        None => quota.remove(&kind),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_entity_applies() {
        let name = |name: &str| Some(name.to_owned());
        let rising = [
            (Entity::ClientId(None), ClientMatch::Default),
            (Entity::ClientId(name("c")), ClientMatch::Named),
            (Entity::User(None), ClientMatch::Any),
            (Entity::UserAndClientId(None, None), ClientMatch::Default),
            (Entity::UserAndClientId(None, name("c")), ClientMatch::Named),
            (Entity::User(name("u")), ClientMatch::Any),
            (Entity::UserAndClientId(name("u"), None), ClientMatch::Default),
            (Entity::UserAndClientId(name("u"), name("c")), ClientMatch::Named),
        ];
        let mut quotas = Quotas::default();
        for (rate, (entity, matched)) in (1..).map(NonZeroU64::new).zip(rising) {
            assert!(quotas.set(&entity, QuotaKind::RequestTime, rate));
            assert_eq!(quotas.client_limit("u", "c", QuotaKind::RequestTime), rate.zip(Some(matched)), "{entity}");
            assert_eq!(quotas.client_limit("admin", "c", QuotaKind::RequestTime), None);
            assert_eq!(quotas.client_limit("u", "c", QuotaKind::Produce), None);
        }
    }

    #[test]
    fn an_address_matches_in_every_spelling() {
        let mut quotas = Quotas::default();
        for (rate, address) in (1..).zip([Some("::ffff:10.0.0.1"), Some("0:0:0:0:0:0:0:1"), None]) {
            let entity = Entity::from_parts([(Entity::IP, address)]).expect("is an entity");
            assert!(quotas.set(&entity, QuotaKind::ConnectionRate, NonZeroU64::new(rate)));
        }
        let rates = ["10.0.0.1", "::1", "::2"].map(|host| quotas.connection_rate(host.parse().expect("is valid")));
        assert_eq!(rates, [1, 2, 3].map(NonZeroU64::new));
    }

    #[test]
    fn a_user_falls_back_to_the_default_for_each_kind() {
        let (mut quotas, rate) = (Quotas::default(), NonZeroU64::new);
        for kind in QuotaKind::ALL {
            assert!(quotas.set(&Entity::User(None), kind, rate(1)));
        }
        assert!(quotas.set(&Entity::User(Some("a".into())), QuotaKind::Produce, rate(2)));
        assert_eq!([QuotaKind::Produce, QuotaKind::Consume].map(|kind| quotas.limit("a", kind)), [rate(2), rate(1)]);
        assert!(quotas.set(&Entity::User(Some("a".into())), QuotaKind::Produce, None));
        assert!(quotas.users.is_empty());
    }
}
