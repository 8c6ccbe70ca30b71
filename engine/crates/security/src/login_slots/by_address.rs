//! A bounded table with one value per client address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;

/// The number of new addresses after which the values that are not in use are forgotten.
pub(super) const ADDRESSES_MAX: usize = 4096;

/// Returns the address under which `host` gets its share. One IPv6 machine usually has a whole /64 (RFC 7934).
pub fn source_of(host: IpAddr) -> IpAddr {
    match host.to_canonical() {
        IpAddr::V6(host) => Ipv6Addr::from_bits(host.to_bits() >> 64 << 64).into(),
        host @ IpAddr::V4(_) => host,
    }
}

/// Holds the values that are in use, and those of recent addresses. Making it forget one takes thousands of addresses,
/// each of which has a fresh value anyway.
#[derive(Debug, Default)]
pub(crate) struct ByAddress<T>(Mutex<Table<T>>);

#[derive(Debug, Default)]
struct Table<T> {
    values: BTreeMap<IpAddr, Arc<T>>,
    /// The number of values that the last sweep left.
    kept: usize,
}

impl<T: Default> ByAddress<T> {
    /// Returns the value of `address`, which stays in the table for at least as long as the caller holds it.
    pub(crate) fn get(&self, address: IpAddr) -> Arc<T> {
        let mut table = self.0.lock();
        if table.values.len() >= table.kept + ADDRESSES_MAX {
            table.values.retain(|_, value| Arc::strong_count(value) > 1);
            table.kept = table.values.len();
        }
        Arc::clone(table.values.entry(address).or_default())
    }
}
