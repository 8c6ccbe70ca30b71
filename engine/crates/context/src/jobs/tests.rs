use super::*;

const KIND: JobKind = JobKind::Compaction;
const SECOND: Duration = Duration::from_secs(1);

struct Lease(bool);

impl Cluster for Lease {
    fn partition_name(&self, id: PartitionId) -> Option<String> {
        Some(format!("t/{id}"))
    }

    fn has_lease(&self) -> bool {
        self.0
    }

    fn level(&self) -> Level {
        Level::VERIFIED_COPIES
    }
}

/// A runner whose rounds and tasks record when they start. All attempts share one outcome; `None` is an error.
#[derive(Clone)]
struct Fixture {
    jobs: Arc<Jobs>,
    began: Instant,
    outcome: Arc<Mutex<Option<Outcome>>>,
    /// The partition and the second of each attempt.
    attempts: Arc<Mutex<Vec<(u64, u64)>>>,
    rounds: Arc<AtomicU64>,
    tasks_max: usize,
}

impl Job for Fixture {
    fn pace(&self) -> Pace {
        Pace::every(SECOND, self.tasks_max).without_delay()
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        self.rounds.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Ok(Outcome::Done) })
    }
}

impl Fixture {
    fn start(has_lease: bool, tasks_max: usize) -> Self {
        let jobs = Arc::new(Jobs::new(Lease(has_lease)));
        let fixture = Fixture {
            jobs: Arc::clone(&jobs),
            began: Instant::now(),
            outcome: Arc::default(),
            attempts: Arc::default(),
            rounds: Arc::default(),
            tasks_max,
        };
        let job = Box::new(fixture.clone());
        tokio::spawn(async move { jobs.run(KIND, job).await });
        fixture
    }

    fn submit(&self, id: u64, takes: Duration) {
        self.jobs.submit(KIND, subject(id), (self.clone(), id, takes), |(fixture, id, takes)| async move {
            fixture.attempts.lock().push((id, fixture.began.elapsed().as_secs()));
            sleep(takes).await;
            fixture.outcome.lock().ok_or_else(|| "bad".into())
        });
    }

    async fn run_for(&self, millis: u64, outcome: Option<Outcome>) -> Vec<(u64, u64)> {
        *self.outcome.lock() = outcome;
        sleep(Duration::from_millis(millis)).await;
        std::mem::take(&mut self.attempts.lock())
    }
}

fn subject(id: u64) -> Subject {
    Subject::Partition(PartitionId(id))
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_reported_once_it_has_lasted_and_only_a_success_ends_it() {
    let fixture = Fixture::start(true, 1);
    fixture.submit(7, Duration::ZERO);
    fixture.run_for(4500, None).await;
    assert_eq!((fixture.jobs.lasting(), fixture.jobs.errors(KIND)), (Vec::new(), 5));
    fixture.run_for(1000, None).await;
    let named = FailingRequest { partition: Some("t/7".into()), ..FailingRequest::unnamed(KIND.into(), 1) };
    let expected = [FailingRequest { error: Some("bad".into()), ..named }];
    assert_eq!(fixture.jobs.lasting(), expected);
    fixture.submit(7, Duration::ZERO);
    fixture.run_for(60_000, Some(Outcome::Postponed)).await;
    assert_eq!(fixture.jobs.lasting(), expected, "the work has not been done");
    assert!(fixture.jobs.is_retrying(KIND, &subject(7)) && !fixture.jobs.is_busy(KIND));
    assert_eq!(fixture.run_for(5000, Some(Outcome::Done)).await.len(), 1);
    assert!(fixture.jobs.lasting().is_empty() && !fixture.jobs.is_retrying(KIND, &subject(7)));
}

#[tokio::test(start_paused = true)]
async fn the_backoff_grows_up_to_a_limit_however_often_the_task_is_submitted() {
    let fixture = Fixture::start(true, 1);
    let mut seconds = Vec::new();
    for _ in 0..220 {
        fixture.submit(1, Duration::ZERO);
        seconds.extend(fixture.run_for(1000, None).await.into_iter().map(|(_, second)| second));
    }
    assert_eq!(seconds[..12], [0, 1, 2, 3, 4, 5, 6, 7, 9, 12, 15, 19]);
    assert_eq!(seconds[20..], [142, 174, 206]);
}

#[tokio::test(start_paused = true)]
async fn a_task_that_is_submitted_while_it_runs_is_repeated_once_and_never_overlaps() {
    let fixture = Fixture::start(true, 8);
    fixture.submit(1, 2 * SECOND);
    assert_eq!(fixture.run_for(500, Some(Outcome::Done)).await, [(1, 0)]);
    assert!(fixture.jobs.is_busy(KIND));
    (0..3).for_each(|_| fixture.submit(1, 2 * SECOND));
    assert_eq!(fixture.run_for(60_000, Some(Outcome::Done)).await, [(1, 2)]);
}

#[tokio::test(start_paused = true)]
async fn retries_and_new_tasks_take_turns() {
    let fixture = Fixture::start(true, 1);
    (1..=3).for_each(|id| fixture.submit(id, Duration::ZERO));
    fixture.run_for(500, None).await;
    (11..=14).for_each(|id| fixture.submit(id, SECOND));
    let order: Vec<_> = fixture.run_for(9000, Some(Outcome::Done)).await.into_iter().map(|(id, _)| id).collect();
    assert_eq!(order, [11, 1, 12, 2, 13, 3, 14]);
}

#[tokio::test(start_paused = true)]
async fn progress_starts_the_next_round_and_a_submission_ends_a_postponement() {
    let fixture = Fixture::start(true, 1);
    for (outcome, rounds) in [(Outcome::Postponed, 1), (Outcome::Done, 1), (Outcome::Progressed, 2)] {
        fixture.submit(1, Duration::ZERO);
        assert_eq!(fixture.run_for(100, Some(outcome)).await, [(1, 0)]);
        assert_eq!(fixture.rounds.load(Ordering::Relaxed), rounds);
    }
}

#[tokio::test(start_paused = true)]
async fn the_report_is_bounded_and_leaves_out_what_a_missing_lease_explains() {
    for (has_lease, expected) in [(true, [vec![1; NAMED_MAX], vec![90]].concat()), (false, Vec::new())] {
        let fixture = Fixture::start(has_lease, 4);
        (0..100).for_each(|id| fixture.submit(id, Duration::ZERO));
        fixture.run_for(10_000, None).await;
        assert_eq!(fixture.jobs.lasting().iter().map(|failing| failing.count).collect::<Vec<_>>(), expected);
    }
}

#[tokio::test]
async fn a_job_that_has_stopped_keeps_no_task() {
    let jobs = Jobs::new(Lease(true));
    let node = Arc::new(());
    let submit = || jobs.submit(KIND, Subject::Node, Arc::clone(&node), |_| async { Ok(Outcome::Done) });
    submit();
    drop(jobs.run(KIND, Box::new(OnDemand(Pace::every(SECOND, 1)))));
    submit();
    assert_eq!(Arc::strong_count(&node), 1);
}
