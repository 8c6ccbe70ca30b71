use std::num::NonZeroU64;

use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

use super::by_address::ADDRESSES_MAX;
use super::pace::{PORT_RATE, SOURCE_RATE};
use super::*;

fn host(number: u32) -> IpAddr {
    number.to_be_bytes().into()
}

async fn begin(slots: &LoginSlots, number: u32) -> LoginSlot {
    let slot = slots.acquire(host(number)).await.unwrap();
    slot.wait_for_turn(|| false).await.unwrap();
    slot
}

fn hold(slot: LoginSlot) -> JoinHandle<SlotLost> {
    tokio::spawn(async move { slot.lost().await })
}

/// Starts 1,000 logins from each of the first `hosts` addresses, which all fail.
async fn flood(slots: &LoginSlots, hosts: u32) {
    for number in (0..hosts).cycle().take(1000 * hosts as usize) {
        let slots = slots.clone();
        tokio::spawn(async move { drop(begin(&slots, number).await) });
    }
    sleep(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_full_port_evicts_from_the_largest_source_at_once() {
    let slots = LoginSlots::new(3);
    let start = Instant::now();
    let modest = begin(&slots, 1).await;
    let greedy = hold(begin(&slots, 2).await);
    let _also_greedy = begin(&slots, 2).await;
    let _new = begin(&slots, 3).await;
    assert_eq!(greedy.await.unwrap(), SlotLost::Evicted);
    assert_eq!(modest.run(async {}).await, Ok(()));
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_source_evicts_its_own_connection_unless_that_has_just_begun_to_log_in() {
    let slots = LoginSlots::new(2);
    let other = slots.acquire(host(1)).await.unwrap();
    let silent = hold(slots.acquire(host(2)).await.unwrap());
    let begun = hold(begin(&slots, 2).await);
    assert_eq!(silent.await.unwrap(), SlotLost::Evicted);
    assert_eq!(slots.acquire(host(2)).await.err(), Some(SlotLost::Evicted));
    sleep(GRACE).await;
    let _new = begin(&slots, 2).await;
    assert_eq!(begun.await.unwrap(), SlotLost::Evicted);
    assert_eq!(other.lost().await, SlotLost::TimedOut);
}

#[tokio::test(start_paused = true)]
async fn only_unprotected_slots_count_as_pending() {
    let slots = LoginSlots::new(100).with_pending_max(2);
    let admitted = begin(&slots, 1).await;
    admitted.protect();
    let oldest = begin(&slots, 1).await;
    let newer = begin(&slots, 1).await;
    let _other = begin(&slots.with_own_pace(), 2).await;
    assert_eq!(oldest.lost().await, SlotLost::Evicted);
    assert_eq!(newer.run(async {}).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn one_failing_source_delays_only_itself() {
    let slots = LoginSlots::new(2000);
    flood(&slots, 1).await;
    let start = Instant::now();
    for _ in 0..2 * PORT_RATE.burst {
        begin(&slots, 1).await.refund();
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
    let late = begin(&slots, 0).await;
    assert!(start.elapsed() > SOURCE_RATE.interval * 700);
    assert_eq!(late.run(sleep(TIMEOUT / 2)).await, Ok(()), "the timeout starts again with the turn");
}

#[tokio::test(start_paused = true)]
async fn a_queue_outlasts_the_timeout_only_if_its_source_logs_in() {
    for is_honest in [true, false] {
        let slots = LoginSlots::new(4000);
        let connect = |_| {
            let slots = slots.clone();
            async move {
                let slot = slots.acquire(host(1)).await.unwrap();
                let has_turn = slot.run(slot.wait_for_turn(|| false)).await.is_ok();
                sleep(TIMEOUT / 4).await;
                if is_honest {
                    slot.refund();
                }
                has_turn
            }
        };
        let crowd: JoinSet<bool> = (0..4000).map(connect).collect();
        assert_eq!(crowd.join_all().await.contains(&false), !is_honest);
    }
}

#[tokio::test(start_paused = true)]
async fn connections_whose_clients_have_given_up_cost_no_turn() {
    let slots = LoginSlots::new(2000);
    for _ in 0..1000 {
        let slot = slots.acquire(host(1)).await.unwrap();
        tokio::spawn(async move { slot.wait_for_turn(|| true).await });
    }
    sleep(GRACE * 2).await;
    let start = Instant::now();
    let _retry = begin(&slots, 1).await;
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn many_failing_sources_delay_another_by_one_turn_each() {
    let slots = LoginSlots::new(20_000);
    flood(&slots, 10).await;
    let start = Instant::now();
    let _slot = begin(&slots, 10).await;
    assert!((PORT_RATE.interval..=PORT_RATE.interval * 12).contains(&start.elapsed()), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_connection_over_its_quota_waits_for_a_second_and_is_then_refused() {
    let rates = Arc::new(ConnectionRates::default());
    let connect = |number| {
        let rates = Arc::clone(&rates);
        async move { rates.admit(host(number), NonZeroU64::new(10).unwrap()).await }
    };
    let attempts: JoinSet<bool> = (0..100).map(|_| connect(1)).collect();
    let admitted = attempts.join_all().await.into_iter().filter(|is_admitted| *is_admitted).count();
    assert!((19..=20).contains(&admitted), "the burst and one more second, not {admitted}");
    let start = Instant::now();
    assert!(connect(2).await && start.elapsed().is_zero());
}

#[test]
fn an_ipv6_network_is_one_source_and_mapped_ipv4_addresses_are_not() {
    let source = |text: &str| source_of(text.parse().unwrap());
    assert_eq!(source("2001:db8::1"), source("2001:db8::ffff:0:0:2"));
    assert_ne!(source("2001:db8::1"), source("2001:db8:0:1::1"));
    assert_ne!(source("::ffff:192.0.2.1"), source("::ffff:192.0.2.2"));
}

#[test]
fn the_table_of_addresses_forgets_only_values_that_are_not_in_use() {
    let table = ByAddress::<u8>::default();
    let used = table.get(host(0));
    let unused = Arc::downgrade(&table.get(host(1)));
    (2..=ADDRESSES_MAX as u32).for_each(|number| drop(table.get(host(number))));
    assert!(Arc::ptr_eq(&used, &table.get(host(0))) && unused.upgrade().is_none());
}
