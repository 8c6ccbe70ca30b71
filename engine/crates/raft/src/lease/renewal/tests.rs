//! Lease renewal with slow, late and missing grants. The tests run on tokio's paused clock.

use parking_lot::Mutex;
use tokio::time::{advance, sleep};
use walrus_metadata::state::DEFAULT_LEASE_LENGTH;

use super::*;
use crate::lease::tests::tokio_clock;

fn start() -> (Renewal, Lease) {
    let clock = tokio_clock();
    let lease = Lease::new(Arc::clone(&clock), DEFAULT_LEASE_LENGTH);
    (Renewal::new(clock, lease.clone(), DEFAULT_LEASE_LENGTH, Arc::default()), lease)
}

async fn granted_after(delay: Duration) -> Result<Duration, Rejection> {
    sleep(delay).await;
    Ok(DEFAULT_LEASE_LENGTH)
}

/// Renews a lease indefinitely, with requests that take `delay(number)`.
async fn keep(mut renewal: Renewal, delay: impl Fn(u32) -> Duration) {
    for number in 0..u32::MAX {
        while renewal.next().await != Event::Due {}
        renewal.send(granted_after(delay(number)));
    }
}

const CHECK_INTERVAL: Duration = Duration::from_millis(5);

#[tokio::test(start_paused = true)]
async fn a_node_keeps_its_lease_when_grants_are_slow() {
    for delay_ms in [0, 100, 260, 310, 500, 730] {
        let (renewal, lease) = start();
        let keeper = tokio::spawn(keep(renewal, move |_| Duration::from_millis(delay_ms)));
        sleep(Duration::from_millis(delay_ms) + CHECK_INTERVAL).await;
        for _ in 0..1000 {
            assert!(lease.is_valid(), "a grant took {delay_ms} ms");
            sleep(CHECK_INTERVAL).await;
        }
        keeper.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_grant_counts_from_its_own_request_and_shortens_nothing() {
    let (mut renewal, lease) = start();
    renewal.send(granted_after(Duration::from_millis(600)));
    assert_eq!(renewal.next().await, Event::Due);
    renewal.send(granted_after(Duration::from_millis(10)));
    assert_eq!(renewal.next().await, Event::Granted);
    // Sent at 250 ms, granted at 260 ms.
    assert_eq!(lease.remaining_ms(), 250 + 990 - 260);
    assert_eq!(renewal.next().await, Event::Due);
    renewal.send(granted_after(Duration::from_secs(10)));
    assert_eq!(renewal.next().await, Event::Granted);
    // The grant requested at 0 ms arrives at 600 ms and does not change the end of the lease.
    assert_eq!(lease.remaining_ms(), 250 + 990 - 600);
    let (mut renewal, lease) = start();
    renewal.send(granted_after(Duration::from_millis(200)));
    assert_eq!(renewal.next().await, Event::Granted);
    assert_eq!(lease.remaining_ms(), 990 - 200);
}

#[tokio::test(start_paused = true)]
async fn a_grant_that_takes_longer_than_the_lease_is_ignored() {
    let (renewal, lease) = start();
    let keeper = tokio::spawn(keep(renewal, |_| Duration::from_millis(1001)));
    for _ in 0..1000 {
        assert!(!lease.is_valid());
        sleep(CHECK_INTERVAL).await;
    }
    keeper.abort();
}

#[tokio::test(start_paused = true)]
async fn a_node_asks_for_longer_leases_until_slow_grants_leave_no_gaps() {
    for (delay_ms, factor) in [(400, 1), (900, 2), (3_000, 8), (7_000, 16)] {
        let (mut renewal, lease) = start();
        let backoff = Arc::clone(&renewal.backoff);
        let keeper = tokio::spawn(async move {
            loop {
                while renewal.next().await != Event::Due {}
                let wanted = renewal.wanted();
                renewal.send(async move { granted_after(Duration::from_millis(delay_ms)).await.map(|_| wanted) });
            }
        });
        sleep(Duration::from_millis(30 * delay_ms)).await;
        for _ in 0..100 {
            assert!(lease.is_valid(), "a grant took {delay_ms} ms");
            sleep(Duration::from_millis(97)).await;
        }
        assert_eq!(backoff.factor(), factor);
        keeper.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejected_request_is_retried_unless_a_newer_one_is_in_flight() {
    let (mut renewal, _) = start();
    let began = Instant::now();
    renewal.send(async { Err(Rejection::NotLeader) });
    assert_eq!(renewal.next().await, Event::Rejected);
    assert_eq!(renewal.next().await, Event::Due);
    assert_eq!(began.elapsed().as_millis(), RETRY.as_millis());
    renewal.send(async {
        sleep(DEFAULT_LEASE_LENGTH / RENEWALS + CHECK_INTERVAL).await;
        Err(Rejection::NotLeader)
    });
    assert_eq!(renewal.next().await, Event::Due);
    renewal.send(granted_after(Duration::from_millis(100)));
    assert_eq!(renewal.next().await, Event::Granted);
}

#[tokio::test(start_paused = true)]
async fn requests_in_flight_are_limited() {
    let (mut renewal, _) = start();
    let in_flight = Arc::new(Mutex::new(()));
    let mut most = 0;
    for _ in 0..100 {
        renewal.hurry();
        assert_eq!(renewal.next().await, Event::Due);
        let held = Arc::clone(&in_flight);
        renewal.send(async move {
            std::future::pending::<()>().await;
            drop(held);
            Ok(DEFAULT_LEASE_LENGTH)
        });
        advance(Duration::from_millis(1)).await;
        most = most.max(Arc::strong_count(&in_flight) - 1);
    }
    assert_eq!(most, IN_FLIGHT_MAX);
}
