#[test]
fn only_a_large_batch_gets_extra_time_to_commit() {
    let extra_ms =
        |limit_mib: u64, waiting_mib: u64| super::transfer_time(limit_mib << 20, waiting_mib << 20).as_millis();
    assert_eq!([extra_ms(8, 100), extra_ms(64, 1), extra_ms(64, 48), extra_ms(48, 100)], [0, 0, 2000, 2000]);
}
