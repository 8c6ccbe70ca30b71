//! The rule by which users share a budget. `docs/decisions/031-budget-owners.md` gives the reasons.

use std::num::NonZeroU64;

/// Returns true if a user who has `held` of a budget, of which `free` is unused, may take `growth` more.
///
/// Without a `quota`, the user must leave at least as much free as it then holds. The first user can therefore take
/// half, the next one a quarter, and so on.
pub fn may_grow(held: usize, growth: usize, free: usize, quota: Option<NonZeroU64>) -> bool {
    let Some(left) = free.checked_sub(growth) else { return false };
    growth == 0 || held + growth <= quota.map_or(left, |quota| quota.get() as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_leaves_as_much_as_it_holds_unless_it_has_a_quota() {
        assert_eq!([10, 11].map(|growth| may_grow(40, growth, 60, None)), [true, false]);
        assert_eq!([50, 51].map(|growth| may_grow(40, growth, 60, NonZeroU64::new(90))), [true, false]);
        assert!(!may_grow(40, 61, 60, NonZeroU64::new(1000)), "a quota does not raise the budget");
        assert!(may_grow(100, 0, 0, None), "what is held may stay");
    }
}
