//! Byte rate quotas.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

/// What a quota limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum QuotaKind {
    Produce,
    Consume,
}

impl QuotaKind {
    pub const ALL: [QuotaKind; 2] = [QuotaKind::Produce, QuotaKind::Consume];

    /// Returns Kafka's key.
    pub fn name(self) -> &'static str {
        match self {
            QuotaKind::Produce => "producer_byte_rate",
            QuotaKind::Consume => "consumer_byte_rate",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

/// The limits of one user, in bytes per second and node.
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

    /// Returns the limit that applies to a user, in bytes per second.
    pub fn rate(&self, user: &str, kind: QuotaKind) -> Option<NonZeroU64> {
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
        assert_eq!(QuotaKind::ALL.map(|kind| quotas.rate("a", kind)), [rate(2), rate(1)]);
        assert!(quotas.set(Some("a"), QuotaKind::Produce, None));
        assert!(quotas.users.is_empty());
    }
}
