//! Limits that all clients of a node share, and how much of each a user holds.
//!
//! *Invariant:* one user's requests cannot take all that is left of a budget; see [`may_grow`]. The `admin` user, the
//! clients of open mode and the node's own work count as having no user, so only the total limit applies to them.

mod ledger;
#[cfg(test)]
mod tests;
pub mod turns;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
pub use walrus_security::fair_share::may_grow;

pub use self::ledger::Ledger;

/// A table with one shared value per name, such as a user name. A value is dropped with its last `Arc`.
pub struct WeakTable<T>(Mutex<Table<T>>);

struct Table<T> {
    by_name: BTreeMap<String, Weak<T>>,
    /// The size at which the entries of dropped values are next removed.
    prune_at: usize,
}

impl<T> Default for WeakTable<T> {
    fn default() -> Self {
        WeakTable(Mutex::new(Table { by_name: BTreeMap::new(), prune_at: 0 }))
    }
}

impl<T> WeakTable<T> {
    /// Returns the value for a name, which `new` creates if there is none.
    pub fn get(&self, name: &str, new: impl FnOnce() -> T) -> Arc<T> {
        let mut table = self.0.lock();
        if let Some(value) = table.by_name.get(name).and_then(Weak::upgrade) {
            return value;
        }
        if table.by_name.len() >= table.prune_at {
            table.by_name.retain(|_, value| value.strong_count() > 0);
            table.prune_at = 2 * table.by_name.len();
        }
        let value = Arc::new(new());
        table.by_name.insert(name.to_owned(), Arc::downgrade(&value));
        value
    }
}

/// A limit on the sum of all reservations, usually in bytes, or one user's [share](Budget::share) of such a limit.
/// Reserving and releasing take no lock.
pub struct Budget {
    total: Arc<Total>,
    user: Option<String>,
    /// The sums of the user's reservations. Both stay 0 without a user.
    held: AtomicUsize,
    items: AtomicUsize,
}

struct Total {
    limit: usize,
    used: AtomicUsize,
    shares: WeakTable<Budget>,
}

impl Budget {
    pub fn new(limit: usize) -> Self {
        Self::of(Arc::new(Total { limit, used: AtomicUsize::new(0), shares: WeakTable::default() }), None)
    }

    fn of(total: Arc<Total>, user: Option<String>) -> Self {
        Budget { total, user, held: AtomicUsize::new(0), items: AtomicUsize::new(0) }
    }

    /// Returns the budget through which `user` reserves, or this one for `None`. It takes a lock, so keep the result.
    pub fn share(self: &Arc<Self>, user: Option<&str>) -> Arc<Self> {
        let Some(user) = user else { return Arc::clone(self) };
        self.total.shares.get(user, || Self::of(Arc::clone(&self.total), Some(user.to_owned())))
    }

    /// Returns the shares that are in use, in the order of their users.
    pub fn shares(&self) -> Vec<Arc<Self>> {
        self.total.shares.0.lock().by_name.values().filter_map(Weak::upgrade).collect()
    }

    /// Returns the user whose share this is.
    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Returns the limit of the whole budget.
    pub fn limit(&self) -> usize {
        self.total.limit
    }

    /// Returns what all clients hold together.
    pub fn used(&self) -> usize {
        self.total.used.load(Relaxed)
    }

    /// Returns what this share's user holds.
    pub fn held(&self) -> usize {
        self.held.load(Relaxed)
    }

    /// Returns the number of [items](Budget::force_reserve_item) that this share's user holds.
    pub fn items(&self) -> usize {
        self.items.load(Relaxed)
    }

    /// Returns true if [`Budget::try_reserve`] would succeed.
    pub fn fits(&self, amount: usize) -> bool {
        self.allows(self.held(), amount, self.limit().saturating_sub(self.used()))
    }

    /// Returns true if `amount` more would fit in half of the budget. Memory that is held during a wait for a client or
    /// for a partition leader must pass this test, so that the other half stays available to requests that make
    /// progress.
    ///
    /// For a user's share, the test is whether the user would hold at most half of what it may hold. With the test
    /// above, one user who holds its whole share, which is half of the budget, would leave nothing spare for the
    /// others.
    pub fn has_spare(&self, amount: usize) -> bool {
        let used = self.used() + amount;
        if self.user.is_none() {
            return used <= self.limit() / 2;
        }
        // A user may hold half of the sum of what it holds and what is free. Half of that is a quarter of the sum.
        let held = self.held() + amount;
        held <= (held + self.limit().saturating_sub(used)) / 4
    }

    /// Returns true if more is in use than is [spare](Budget::has_spare).
    pub fn is_scarce(&self) -> bool {
        !self.has_spare(0)
    }

    fn allows(&self, held: usize, amount: usize, free: usize) -> bool {
        if self.user.is_some() { may_grow(held, amount, free, None) } else { amount <= free }
    }

    /// Reserves `amount`. Returns `None` if that would exceed the limit or the user's share.
    pub fn try_reserve(self: &Arc<Self>, amount: usize) -> Option<Reservation> {
        self.reserve_if(amount, |held, free| self.allows(held, amount, free))
    }

    /// Like [`Budget::try_reserve`], but a user who holds nothing may take any amount that is free. The largest message
    /// takes about half of the budget, so under the usual rule it would fit only on an idle node.
    pub fn try_reserve_message(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        self.reserve_if(bytes, |held, free| held == 0 || self.allows(held, bytes, free))
    }

    /// Reserves `amount` if it is within the limit and `allows` accepts what the user holds and what is free.
    pub fn reserve_if(self: &Arc<Self>, amount: usize, allows: impl Fn(usize, usize) -> bool) -> Option<Reservation> {
        let grow = |held: usize, used: usize| {
            let free = self.limit().saturating_sub(used);
            (amount <= free && allows(held, free)).then_some(used + amount)
        };
        // Check once before changing anything. Otherwise a large request that keeps failing would briefly raise `held`
        // at each retry, which could make the same user's smaller requests fail.
        grow(self.held(), self.used())?;
        // Add to the user's sum before the total. Otherwise two threads of one user could both pass the check with the
        // same `held`, and together exceed the user's share.
        let held = if self.user.is_some() { self.held.fetch_add(amount, Relaxed) } else { 0 };
        if self.total.used.try_update(Relaxed, Relaxed, |used| grow(held, used)).is_ok() {
            return Some(Reservation { budget: Arc::clone(self), amount, items: 0 });
        }
        if self.user.is_some() {
            self.held.fetch_sub(amount, Relaxed);
        }
        None
    }

    /// Reserves `amount` even if that exceeds the limit, for state that already exists and cannot be rejected.
    pub fn force_reserve(self: &Arc<Self>, amount: usize) -> Reservation {
        let mut reservation = Reservation { budget: Arc::clone(self), amount: 0, items: 0 };
        reservation.add(amount, 0);
        reservation
    }

    /// Like [`Budget::force_reserve`], for one of the things that a quota counts, such as a group member.
    pub fn force_reserve_item(self: &Arc<Self>, amount: usize) -> Reservation {
        let mut reservation = self.force_reserve(amount);
        reservation.add(0, 1);
        reservation
    }
}

/// A part of a [`Budget`], released on drop.
pub struct Reservation {
    budget: Arc<Budget>,
    amount: usize,
    items: usize,
}

impl Reservation {
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Returns the share that is charged.
    pub fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    fn add(&mut self, amount: usize, items: usize) {
        self.amount += amount;
        self.items += items;
        self.budget.total.used.fetch_add(amount, Relaxed);
        if self.budget.user.is_some() {
            self.budget.held.fetch_add(amount, Relaxed);
            self.budget.items.fetch_add(items, Relaxed);
        }
    }

    fn subtract(&mut self, amount: usize, items: usize) {
        self.amount -= amount;
        self.items -= items;
        self.budget.total.used.fetch_sub(amount, Relaxed);
        if self.budget.user.is_some() {
            self.budget.held.fetch_sub(amount, Relaxed);
            self.budget.items.fetch_sub(items, Relaxed);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.subtract(self.amount, self.items);
    }
}
