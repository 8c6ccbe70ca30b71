//! Warms a JVM server up by rehearsing a load until its JIT compiler is quiet.
//!
//! A JVM compiles only the code that runs often, and discards compiled code that meets a case it has not seen. So each
//! round of a rehearsal is a short version of the row itself, with the same client, new topics and new connections.
//!
//! ```text
//!  new server ──▶ rounds of small requests ──▶ rounds of the row's load ──▶ row
//!                 from every kind of client    once per server and load
//! ```

use std::time::{Duration, Instant};

use walrus_drivers::{Codec, Durability, Queue, Server, Setup, System, Usage};

use crate::error::{RunError, check_stop};
use crate::host::query::{self, Counters, Query};
use crate::host::{cores, jit, proc};
use crate::results::case::{Case, Kind};
use crate::run::watch::{WORKER_TIMEOUT, wait_ready};
use crate::run::worker::Worker;
use crate::run::{Task, compaction};
use walrus_worker::protocol::{Event, Job, Load, Spec};
use walrus_worker::record::Body;

/// A rehearsal ends with a window below this, which leaves a margin for the row.
const QUIET_PCT: f64 = jit::BUSY_PCT / 2.0;
/// Maximum payload of a round over all replicas. It is deleted before the kernel writes much of it to the device.
const ROUND_BYTES: u64 = 1 << 30;
/// Length of a round, in windows, if it takes long to start: with several kinds of client, many partitions or a
/// backlog.
const LONG_WINDOWS: f64 = 2.5;
/// Records per second of the keyed client among the small requests.
const KEYED_PER_S: f64 = 2000.0;
/// The small requests before a queue, by acquire mode. Kafka has separate code for parts of a batch and whole batches.
const SMALL_QUEUES: [(&str, Queue); 2] = [
    ("record_limit", Queue { workers: 20, poll_records: 1, records: 30_000 }),
    ("batch_optimized", Queue { workers: 2, poll_records: QUEUE_BATCH_RECORDS, records: 40_000 }),
];
const QUEUE_BATCH_RECORDS: u32 = 20;
/// The nice value of the clients. On a small machine they would otherwise starve the compiler.
const CLIENT_NICE: i32 = 10;
/// How long to wait for the files of deleted topics to disappear.
const DELETION_TIMEOUT: Duration = Duration::from_secs(10);

/// The warm-up parameters.
#[derive(Debug, Clone, Copy)]
pub struct WarmUp {
    /// Length of a round in seconds. 0 disables the warm-up.
    pub window_s: f64,
    /// Seconds after which a rehearsal starts no further round.
    pub s_max: f64,
}

/// One client of a round.
pub struct Part {
    spec: Spec,
    command: Option<Vec<String>>,
    /// The stored bytes to compact after the load, if the row compacts.
    compacted_bytes: Option<u64>,
    /// Whether the records are read after the load, as in the row.
    is_read: bool,
}

impl Part {
    fn new(system: &dyn System, mut setup: Setup, load: Load, name: &str) -> Part {
        setup.topics = (0..setup.topics.len().min(10)).map(|topic| format!("warm-{name}-{topic}")).collect();
        setup.replica_sets.clear();
        let payload_bytes = load.rate_per_s.is_none().then(|| ROUND_BYTES / u64::from(setup.replicas));
        // With fewer topics than the row, some members would get no partition.
        let members = load.members.min(setup.topics.len() as u32 * setup.partitions);
        let load = Load {
            payload_bytes,
            members,
            lag_bytes: None,
            has_ramp: false,
            fills_retention: false,
            quiet_per_s: None,
            pauses_after_s: None,
            ..load
        };
        Part { spec: spec(system, setup, Job::Load(load)), command: None, compacted_bytes: None, is_read: false }
    }

    /// Adds keys, partitions, idempotence, lz4 and a consumer group to a plain client.
    fn keyed(system: &dyn System, plain: Setup, load: Load) -> Part {
        let producer = Case { idempotent: Some(true), linger_ms: Some(10), ..Case::default() };
        let setup = Setup {
            topics: vec![String::new()],
            producers: 1,
            partitions: 16,
            has_keys: true,
            codec: Some(Codec::Lz4),
            one_in_flight: false,
            settings: producer.producer_settings(),
            ..plain
        };
        // The producer lingers, so only a fixed rate makes it send many requests.
        let load =
            Load { body: Body::Padded { zeros_pct: 50 }, rate_per_s: Some(KEYED_PER_S), groups: 1, members: 2, ..load };
        Part::new(system, setup, load, "keyed")
    }

    /// Returns a text that is equal for parts that apply the same load.
    pub fn key(&self) -> String {
        format!("{:?}", self.spec)
    }
}

impl WarmUp {
    /// Estimates the seconds for rehearsing a load on a server that has already run others.
    pub fn likely_s(self) -> f64 {
        (3.0 * self.window_s).min(self.s_max)
    }

    /// Returns the peak disk usage in bytes. A server may delete one round's data during the next.
    pub fn disk_bytes(self) -> f64 {
        if self.window_s > 0.0 { 2.0 * ROUND_BYTES as f64 } else { 0.0 }
    }

    /// Returns the row's own load, shortened to one round and without faults. A compaction is rehearsed in full.
    pub fn own_load(self, system: &dyn System, setup: &Setup, task: &Task) -> Result<Part, RunError> {
        let case = &task.case;
        let is_slow_to_start = case.has_many_partitions() || case.offset_commits || case.kind == Kind::Queue;
        let windows = if is_slow_to_start { LONG_WINDOWS } else { 1.0 };
        let warmup_s = task.load.warmup_s - f64::from(case.extra_warmup_s);
        let load = Load { seconds: Some(windows * self.window_s), warmup_s, ..task.load.clone() };
        let mut part =
            Part { command: system.worker_command(setup, None)?, ..Part::new(system, setup.clone(), load, "own") };
        part.is_read = case.kind.is_read();
        if let Some(bytes) = task.case.compacted_stored_bytes() {
            part.spec.job = Job::Load(task.load.clone());
            part.compacted_bytes = Some(bytes);
        }
        Ok(part)
    }

    /// Returns clients that send and fetch few records at a time. Code that runs once per request takes minutes to
    /// become hot with large batches, and seconds with these. A server that will serve many rows meets all kinds of
    /// client at once, so that it compiles its code only once. Transactions are small requests already, and run
    /// code that the other clients do not reach. So are the polls of a queue.
    pub fn small_requests(self, system: &dyn System, setup: &Setup, load: &Load) -> Vec<Part> {
        let seconds = Some(LONG_WINDOWS * self.window_s);
        if matches!(setup.usage, Usage::Transactions { .. }) {
            let setup = Setup { usage: Usage::Transactions { ids: 2 }, ..setup.clone() };
            return vec![Part::new(system, setup, Load { seconds, ..load.clone() }, "transactions")];
        }
        if matches!(setup.usage, Usage::Queue(_)) {
            let part = |(mode, queue): (&str, Queue)| {
                let mut setup = Setup { usage: Usage::Queue(queue), ..setup.clone() };
                setup.settings.insert("consumer.share.acquire.mode".into(), mode.into());
                setup.settings.insert("producer.batch.num.messages".into(), QUEUE_BATCH_RECORDS.into());
                Part::new(system, setup, Load { seconds, ..load.clone() }, mode)
            };
            return SMALL_QUEUES.map(part).into();
        }

        let is_failover = load.pauses_after_s.is_some() && !load.tail;
        let topics = setup.nodes.max(2);
        let plain_setup = |word: &str| Setup {
            topics: vec![String::new(); topics as usize],
            producers: topics,
            partitions: 1,
            durability: Durability::PageCache,
            has_keys: false,
            key_skew: None,
            sticky_records: None,
            codec: None,
            assignor: None,
            one_in_flight: true,
            variant: vec![word.to_owned()],
            settings: toml::Table::new(),
            retention_bytes: None,
            segment_bytes: None,
            usage: Usage::Plain,
            ..setup.clone()
        };
        let plain_load =
            Load { record_bytes: Case::default().record_bytes(), seconds, tail: !is_failover, ..Load::default() };
        let plain = |word| Part::new(system, plain_setup(word), plain_load.clone(), word);
        let keyed = || Part::keyed(system, plain_setup("keyed"), plain_load.clone());
        match (is_failover, &setup.security_dir) {
            (true, _) => vec![plain("plain")],
            (false, None) => vec![plain("plain"), plain("light"), keyed()],
            // The light client has no TLS.
            (false, Some(_)) => vec![plain("plain"), keyed()],
        }
    }

    /// Runs rounds of all `parts` at once, until the compiler has been quiet for a whole window or the time is up. A
    /// burst is shorter than a window, and may fall between two compilations.
    pub fn rehearse(self, system: &dyn System, server: &dyn Server, parts: &[Part]) -> Result<(), RunError> {
        let started = Instant::now();
        let mut quiet_s = 0.0;
        while quiet_s < self.window_s && started.elapsed().as_secs_f64() < self.s_max {
            let (jit_pct, seconds) = round(system, server, parts)?;
            quiet_s = if jit_pct.is_none_or(|pct| pct <= QUIET_PCT) { quiet_s + seconds } else { 0.0 };
            let topics = parts.iter().flat_map(|part| part.spec.setup.topics.clone()).collect();
            remove_topics(system, &Setup { topics, ..parts[0].spec.setup.clone() })?;
        }
        Ok(())
    }
}

/// Runs one round, and returns the compiler's percentage of the server's CPU time, and the seconds under load.
fn round(system: &dyn System, server: &dyn Server, parts: &[Part]) -> Result<(Option<f64>, f64), RunError> {
    let spawn = |part: &Part| Worker::spawn(&part.spec, part.command.clone());
    let mut workers: Vec<Worker> = parts.iter().map(spawn).collect::<Result<_, _>>()?;
    for worker in &workers {
        wait_ready(worker)?;
        cores::pin_client(worker.process().pid)?;
        for tid in proc::thread_cpu(worker.process().pid).into_keys() {
            // SAFETY: passes no memory. A failure only makes the warm-up longer.
            unsafe { libc::setpriority(libc::PRIO_PROCESS, tid, CLIENT_NICE) };
        }
    }
    let started = Instant::now();
    let before = Counters::read(&server.processes())?;
    workers.iter_mut().try_for_each(|worker| worker.send("go"))?;
    for (worker, part) in workers.iter().zip(parts) {
        let records = drain(worker)?;
        if part.is_read {
            let job = Job::Read { records, threads: part.spec.setup.topics.len() as u32 };
            let mut reader = Worker::spawn(&spec(system, part.spec.setup.clone(), job), None)?;
            wait_ready(&reader)?;
            reader.send("go")?;
            drain(&reader)?;
        }
    }
    let jit_pct = if let [Part { spec, compacted_bytes: Some(bytes), .. }] = parts {
        compaction::compact(system, &spec.setup, server, *bytes, None)?.1.jit_pct
    } else {
        jit::busiest_pct(&before, &Counters::read(&server.processes())?)
    };
    Ok((jit_pct, started.elapsed().as_secs_f64()))
}

/// Waits for the end of a worker's job, and returns the records that it has written or read.
fn drain(worker: &Worker) -> Result<u64, RunError> {
    loop {
        if let Event::Drained(drained) = worker.receive(WORKER_TIMEOUT, "warming up the server")? {
            return Ok(drained.records);
        }
    }
}

/// Removes the topics of the setup from the running server.
pub fn remove_topics(system: &dyn System, setup: &Setup) -> Result<(), RunError> {
    let worker = Worker::spawn(&spec(system, setup.clone(), Job::Remove), None)?;
    worker.receive(WORKER_TIMEOUT, "removing topics")?;
    worker.quit()
}

/// Waits until the server has deleted the files of all removed topics, so that the next row does not pay for that.
pub fn await_deletion(setup: &Setup) -> Result<(), RunError> {
    let deadline = Instant::now() + DELETION_TIMEOUT;
    while query::ask_storage(setup, Query::HasTopics)?.contains(&true) && Instant::now() < deadline {
        check_stop()?;
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

fn spec(system: &dyn System, setup: Setup, job: Job) -> Spec {
    Spec { system: system.name().to_owned(), deployment: system.deployment(), setup, job }
}
