//! Limits how many failures the audit log records per period. The limits apply per user and address, so that the
//! failures of one cannot hide those of another.

use std::collections::BTreeMap;
use std::net::IpAddr;

use walrus_security::login_slots::source_of;

/// Lines for one user at one address, or for one address if the user is unknown.
const PER_ADDRESS: usize = 50;
/// Lines for one user at all addresses.
const PER_USER: usize = 100;
/// Once this many lines have been logged in total, only the first line of each pair of user and address is logged.
const REPEATS_MAX: usize = 200;
/// Maximum number of lines in total. It also bounds the size of the table that counts them.
const LINES_MAX: usize = 1000;

/// The lines that were logged in one period.
pub(super) struct LineLimit {
    total: usize,
    /// The empty name stands for clients that have not logged in.
    by_user: BTreeMap<String, BTreeMap<IpAddr, usize>>,
}

impl LineLimit {
    pub(super) const fn new() -> Self {
        LineLimit { total: 0, by_user: BTreeMap::new() }
    }

    /// Counts a line and returns true, or returns false if it must be left out.
    pub(super) fn admit(&mut self, user: Option<&str>, host: IpAddr) -> bool {
        let address = source_of(host);
        let name = user.unwrap_or_default();
        let of_user = self.by_user.get(name);
        let of_address = of_user.and_then(|lines| lines.get(&address)).copied().unwrap_or(0);
        let is_admitted = of_address < PER_ADDRESS
            && self.total < (if of_address == 0 { LINES_MAX } else { REPEATS_MAX })
            && user.and(of_user).is_none_or(|lines| lines.values().sum::<usize>() < PER_USER);
        if is_admitted {
            self.total += 1;
            *self.by_user.entry(name.to_owned()).or_default().entry(address).or_default() += 1;
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    #[test]
    fn a_flood_leaves_lines_for_other_users_and_addresses() {
        let mut limit = LineLimit::new();
        let flood =
            |(user, host): (&str, u8)| (0..500).filter(|_| limit.admit(Some(user), [10, 0, 0, host].into())).count();
        let sources = [("a", 1), ("a", 2), ("a", 3), ("b", 1), ("c", 1), ("d", 1)];
        assert_eq!(sources.map(flood), [50, 50, 0, 50, 50, 1]);
    }

    #[test]
    fn an_ipv6_network_counts_as_one_address() {
        let mut limit = LineLimit::new();
        assert_eq!((0..500).filter(|host| limit.admit(None, Ipv6Addr::from_bits(*host).into())).count(), PER_ADDRESS);
    }
}
