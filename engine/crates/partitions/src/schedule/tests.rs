use super::*;

const ROUND_MS: u64 = 10_000;

#[tokio::test(start_paused = true)]
async fn each_failure_doubles_the_delay_until_a_pass_succeeds() {
    let round = Duration::from_millis(ROUND_MS);
    let id = PartitionId(1);
    let mut retries = Retries::new(round);
    for (has_succeeded, rounds) in [(false, 1), (false, 2), (false, 4), (true, 0), (false, 1)] {
        retries.record(id, has_succeeded);
        for _ in 0..rounds {
            assert!(!retries.allows(id) && retries.allows(PartitionId(2)));
            tokio::time::advance(round).await;
        }
        assert!(retries.allows(id));
    }
}
