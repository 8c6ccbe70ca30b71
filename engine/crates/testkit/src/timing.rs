//! The timeouts of the nodes that tests start.
//!
//! *Invariant:* a busy machine causes no failover and no move in a test that has not asked for one. By default a node has
//! the longest possible lease, which also extends its timeouts for other nodes beyond [`crate::WAIT_TIMEOUT`], and its
//! balancer never becomes due. So no timeout can hide a missed wake-up either.

use std::process::Command;

/// The default lease of a test's nodes.
pub const LEASE_MS: u64 = 60_000;
/// The election timeout that goes with it. It is shorter, because a restart can wait for an election.
pub const ELECTION_MS: u64 = 3_000;
/// A time that no test reaches. Give it to a wait that must end for another reason, in place of measuring the wait.
pub const NEVER_MS: u32 = 3_600_000;

/// The flag for a test in which a node must count as failed. It selects the timeouts of production.
pub const FAILOVER: &str = "--lease-timeout-ms=1s";
/// Like [`FAILOVER`], but a request to the failed node would outlast [`crate::WAIT_TIMEOUT`]. For a test that shows that
/// nothing waits for such a request.
pub const SLOW_FAILOVER: &str = "--lease-timeout-ms=10s";
/// The flag for a test that needs the balancer of production.
pub const BALANCER: &str = "--balance-delay-ms=20s";
/// The flag for a test in which sealed segments must move, however full the host's disk is.
pub const EMPTY_DISK: &str = "--test-empty-disk";

/// Sets the defaults for a broker with these `flags`. They are variables, which every flag overrides.
pub fn set_defaults(command: &mut Command, flags: &[impl AsRef<str>]) {
    command.env("WALRUS_BALANCE_DELAY_MS", NEVER_MS.to_string());
    if !flags.iter().any(|flag| flag.as_ref().starts_with("--lease-timeout-ms")) {
        command.env("WALRUS_LEASE_TIMEOUT_MS", LEASE_MS.to_string());
        command.env("WALRUS_ELECTION_TIMEOUT_MS", ELECTION_MS.to_string());
    }
}
