//! Quotas: the rates at which a user may work, and how much of a shared budget it may hold.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};
use walrus_common::level::Level;

/// What the value of a quota counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    BytesPerSecond,
    Bytes,
    Count,
}

/// How a [`QuotaKind`] appears in the Kafka protocol and in `walrus-cli`.
#[derive(Debug, Clone, Copy)]
pub struct QuotaKey {
    /// The key in `AlterClientQuotas`.
    pub name: &'static str,
    /// The flag of `walrus-cli quota`, without its dashes.
    pub flag: &'static str,
    pub unit: Unit,
    /// The feature level from which the metadata can hold it.
    pub level: Level,
    pub help: &'static str,
}

macro_rules! quota_kinds {
    ($($kind:ident: $name:literal, $flag:literal, $unit:ident, $level:ident, $help:literal;)*) => {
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
                        QuotaKey { name: $name, flag: $flag, unit: Unit::$unit, level: Level::$level, help: $help }
                    })*
                }
            }
        }
    };
}

quota_kinds! {
    Produce: "producer_byte_rate", "produce", BytesPerSecond, ACCESS, "Bytes per second for producing to each node";
    Consume: "consumer_byte_rate", "consume", BytesPerSecond, ACCESS, "Bytes per second for consuming from each node";
    Connections: "max_connections", "connections", Count, OWNERS, "Connections to each node";
    GroupMembers: "max_group_members", "group-members", Count, OWNERS, "Members of consumer groups on each node";
    Groups: "max_groups", "groups", Count, OWNERS, "Consumer groups on each node";
    TransactionalIds: "max_transactional_ids", "transactional-ids", Count, OWNERS, "Transactional ids on each node";
    Partitions: "max_partitions", "partitions", Count, OWNERS, "Partitions of the user's topics";
    StorageBytes: "max_storage_bytes", "storage", Bytes, OWNERS, "Bytes in the user's topics, not counting replication";
}

impl QuotaKind {
    /// The kinds that pause a connection. They come first in the table, so that they can index an array.
    pub const RATES: [QuotaKind; 2] = [QuotaKind::Produce, QuotaKind::Consume];

    /// Returns the key in the Kafka protocol.
    pub fn name(self) -> &'static str {
        self.key().name
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

/// The limits of one user, each in the [`Unit`] of its kind.
pub type Quota = BTreeMap<QuotaKind, NonZeroU64>;

/// All quotas of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Quotas {
    /// Applies to each user separately, for the kinds that the user has no limit of.
    pub default: Quota,
    /// Quotas by name, without `User:`. None of them is empty.
    pub users: BTreeMap<String, Quota>,
}

impl Quotas {
    /// Maximum number of users that have a quota of their own.
    pub const USERS_MAX: usize = 10_000;

    /// Returns the limit that applies to a user, in the [`Unit`] of its kind.
    pub fn limit(&self, user: &str, kind: QuotaKind) -> Option<NonZeroU64> {
        self.users.get(user).and_then(|quota| quota.get(&kind)).or_else(|| self.default.get(&kind)).copied()
    }

    /// Sets or removes a limit. Returns false if too many users have one.
    pub(crate) fn set(&mut self, user: Option<&str>, kind: QuotaKind, rate: Option<NonZeroU64>) -> bool {
        let quota = match user {
            Some(user) => self.users.entry(user.to_owned()).or_default(),
            None => &mut self.default,
        };
        match rate {
            Some(rate) => quota.insert(kind, rate),
            None => quota.remove(&kind),
        };
        let is_unused = quota.is_empty();
        let fits = self.users.len() <= Self::USERS_MAX;
        if let Some(user) = user.filter(|_| is_unused || !fits) {
            self.users.remove(user);
        }
        fits || rate.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_falls_back_to_the_default_for_each_kind() {
        let (mut quotas, rate) = (Quotas::default(), NonZeroU64::new);
        for kind in QuotaKind::ALL {
            assert!(quotas.set(None, kind, rate(1)));
        }
        assert!(quotas.set(Some("a"), QuotaKind::Produce, rate(2)));
        assert_eq!([QuotaKind::Produce, QuotaKind::Consume].map(|kind| quotas.limit("a", kind)), [rate(2), rate(1)]);
        assert!(quotas.set(Some("a"), QuotaKind::Produce, None));
        assert!(quotas.users.is_empty());
    }
}
