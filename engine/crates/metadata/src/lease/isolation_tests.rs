//! When a node without a lease counts as isolated. The tests run on tokio's paused clock.

use tokio::time::{sleep, timeout};

use super::*;

const HELD: Duration = Duration::from_millis(990);

struct TokioClock(tokio::time::Instant);

impl Clock for TokioClock {
    fn now(&self) -> Instant {
        Instant::default().plus(self.0.elapsed() + Duration::from_hours(1))
    }
}

fn new_lease() -> Lease {
    Lease::new(Arc::new(TokioClock(tokio::time::Instant::now())), DEFAULT_LENGTH)
}

fn renew(lease: &Lease) {
    lease.extend(lease.clock.now(), DEFAULT_LENGTH);
}

async fn duration_of(future: impl Future<Output = ()>) -> Duration {
    let start = tokio::time::Instant::now();
    future.await;
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn lease_gaps_shorter_than_the_timeout_do_not_isolate_a_node() {
    let lease = new_lease();
    let renew_late = async {
        loop {
            renew(&lease);
            sleep(HELD + ISOLATION_TIMEOUT.saturating_sub(Duration::from_millis(10))).await;
            assert!(!lease.is_valid() && !lease.is_isolated());
        }
    };
    let isolated = async {
        tokio::select! { () = lease.isolated() => (), () = renew_late => () }
    };
    assert!(timeout(Duration::from_mins(1), isolated).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_node_is_isolated_from_the_timeout_until_its_next_lease() {
    let lease = new_lease();
    assert_eq!(duration_of(lease.isolated()).await, ISOLATION_TIMEOUT, "counted from the start of the process");
    renew(&lease);
    assert!(!lease.is_isolated());
    assert_eq!(duration_of(lease.isolated()).await, HELD + ISOLATION_TIMEOUT);
    assert!(lease.is_isolated());
    assert_eq!(duration_of(lease.isolation_deadline()).await, ISOLATION_TIMEOUT, "new work gets the full timeout");
}

#[tokio::test(start_paused = true)]
async fn the_only_member_is_isolated_once_another_joins_or_its_lease_is_revoked() {
    let lease = new_lease();
    lease.set_sole_member(true);
    assert!(timeout(Duration::from_mins(1), lease.isolated()).await.is_err());
    lease.set_sole_member(false);
    assert!(lease.is_isolated());
    lease.set_sole_member(true);
    lease.revoke();
    assert!(lease.is_isolated());
}

#[tokio::test(start_paused = true)]
async fn a_node_with_longer_leases_is_isolated_later() {
    let lease = new_lease();
    lease.extend(lease.clock.now(), 4 * DEFAULT_LENGTH);
    assert_eq!(duration_of(lease.isolated()).await, 4 * (HELD + ISOLATION_TIMEOUT));
}
