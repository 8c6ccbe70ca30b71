//! `mirror run`: keeps the plan of what to copy up to date, starts the copying threads, and reports their progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::json;
use walrus_common::records::kafka::batches;

use super::copier::Copier;
use super::settings::Settings;
use super::source::{Source, SourceArgs};
use super::topics::{Selection, Stage, Topic, Topics};
use super::{is_temporary, replicas, tombstones};
use crate::failure::Failure;
use crate::kafka::settings::{describe, describe_one};
use crate::output::{Output, count, per_second, thousands};
use crate::records::destination::{Destination, MirrorSpec, MirrorTopic};
use crate::records::reader::Chunk;
use crate::session::Session;
use crate::units::{self, show_size};

const THREADS: u16 = 4;
/// Interval at which a run checks for Ctrl-C in the shell.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, clap::Args)]
struct Options {
    /// Copy what the source holds now, then exit
    #[arg(long)]
    once: bool,
    /// Replication factor of the topics that this run creates, instead of the cluster's default, or of the source's
    /// factor if that is above 3
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    replicas: Option<u16>,
    /// Number of threads that copy, each with its own partitions and connections
    #[arg(long, value_name = "N", default_value_t = THREADS, value_parser = clap::value_parser!(u16).range(1..=64))]
    threads: u16,
    /// How often to report progress, and to look for new topics, partitions and settings
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = units::duration)]
    interval: Duration,
    /// Continue a compacted topic even if the source may have removed tombstones that were not copied
    #[arg(long)]
    allow_missed_deletes: bool,
    /// The promotion reports the settings that are not copied itself.
    #[arg(skip)]
    is_for_promotion: bool,
}

impl RunArgs {
    pub(super) fn run(&self, session: &Session) -> Result<(), Failure> {
        let mut source = self.source.connect(session)?;
        let topics = self.selection.in_source(&mut source)?;
        self.selection.require_matches(&topics)?;
        let Totals { records, bytes } = copy(session, &mut source, &self.selection, &topics, &self.options)?;
        let message = format!("copied {} ({})", count(records, "record"), show_size(bytes));
        Ok(session.output.done(json!({ "records": records, "bytes": bytes }), &message)?)
    }
}

/// Copies the records and settings that `topics` have now.
pub(super) fn catch_up(
    session: &Session,
    source: &mut Source,
    selection: &Selection,
    topics: &Topics,
) -> Result<(), Failure> {
    let options = Options {
        once: true,
        replicas: None,
        threads: THREADS,
        interval: Duration::from_secs(5),
        allow_missed_deletes: false,
        is_for_promotion: true,
    };
    copy(session, source, selection, topics, &options).map(drop)
}

/// A topic whose copy has the source's partitions and settings. It is replaced when those change.
pub(super) struct Planned {
    pub(super) topic: Topic,
    pub(super) settings: Settings,
    /// The copy, with the ends that it had when it was planned.
    pub(super) mirror: MirrorTopic,
    /// The number of partitions that were planned earlier, which spreads small topics over the threads.
    first_slot: usize,
    /// The offsets that each partition is behind, or -1 before its first fetch.
    lags: Vec<AtomicI64>,
}

impl Planned {
    /// Returns the partitions that a thread copies.
    pub(super) fn share(&self, thread: usize, threads: usize) -> impl Iterator<Item = i32> {
        (0..self.lags.len() as i32).filter(move |&index| (self.first_slot + index as usize) % threads == thread)
    }

    pub(super) fn set_lag(&self, partition: i32, offsets: i64) {
        self.lags[partition as usize].store(offsets.max(0), Ordering::Relaxed);
    }
}

type Plan = BTreeMap<String, Arc<Planned>>;

/// What the threads of a run share.
pub(super) struct Shared {
    pub(super) output: Output,
    pub(super) threads: usize,
    pub(super) is_single_pass: bool,
    pub(super) allows_missed_deletes: bool,
    /// How long a request may fail before the failure is reported.
    pub(super) timeout: Duration,
    pub(super) plan: Mutex<Arc<Plan>>,
    pub(super) is_stopped: AtomicBool,
    /// Whether the latest round of each thread failed, so that the lags of its partitions are out of date.
    pub(super) is_failing: Vec<AtomicBool>,
    totals: Mutex<Totals>,
}

/// The size of the batches that this run has copied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Totals {
    records: u64,
    bytes: u64,
}

impl Shared {
    pub(super) fn count(&self, chunks: &[Chunk]) {
        let mut totals = self.totals.lock();
        for (header, batch) in chunks.iter().flat_map(|chunk| batches(&chunk.batches)) {
            totals.records += header.visible_count();
            totals.bytes += batch.len() as u64;
        }
    }

    /// Returns the offsets that all copies together are behind, if that is known.
    fn lag(&self) -> Option<u64> {
        let plan = self.plan.lock().clone();
        let lags = plan.values().flat_map(|planned| &planned.lags);
        let lag: Option<u64> = lags.map(|lag| u64::try_from(lag.load(Ordering::Relaxed)).ok()).sum();
        lag.filter(|_| !self.is_failing.iter().any(|it| it.load(Ordering::Relaxed)))
    }
}

fn copy(
    session: &Session,
    source: &mut Source,
    selection: &Selection,
    topics: &Topics,
    options: &Options,
) -> Result<Totals, Failure> {
    let shared = Shared {
        output: session.output.clone(),
        threads: options.threads.into(),
        is_single_pass: options.once,
        allows_missed_deletes: options.allow_missed_deletes,
        timeout: session.config.request_timeout,
        plan: Mutex::default(),
        is_stopped: AtomicBool::new(false),
        is_failing: (0..options.threads).map(|_| AtomicBool::new(false)).collect(),
        totals: Mutex::default(),
    };

    let connect =
        |number| Ok(Copier::new(number, &shared, source.connect_again()?, Destination::connect(&session.config)?));
    let copiers = (0..shared.threads).map(connect).collect::<Result<Vec<_>, Failure>>()?;

    let destination = Destination::connect(&session.config)?;
    let mut planner = Planner { shared: &shared, options, source, destination, promoted: BTreeSet::new(), slots: 0 };
    planner.plan(topics)?;

    std::thread::scope(|scope| {
        let (sender, results) = channel();
        for copier in copiers {
            let sender = sender.clone();
            scope.spawn(move || {
                // Without a result, the other threads would carry on and hide that some partitions are not copied.
                let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| copier.run()));
                let _ = sender.send(
                    result.unwrap_or_else(|_| Err(Failure::Refused("a thread panicked; report this bug".into()))),
                );
            });
        }
        drop(sender);
        let result = planner.supervise(session, selection, &results);
        shared.is_stopped.store(true, Ordering::Relaxed);
        result
    })?;

    // A thread may have stored a time after the promotion had deleted the group.
    planner.promoted.iter().try_for_each(|name| tombstones::delete_group(planner.destination.cluster(), name))?;
    Ok(*shared.totals.lock())
}

struct Planner<'a> {
    shared: &'a Shared,
    options: &'a Options,
    source: &'a mut Source,
    destination: Destination,
    promoted: BTreeSet<String>,
    /// The next [`Planned::first_slot`].
    slots: usize,
}

impl Planner<'_> {
    /// Returns when a thread has failed, all have finished, or all topics are promoted.
    fn supervise(
        &mut self,
        session: &Session,
        selection: &Selection,
        results: &Receiver<Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let mut reported = Instant::now();
        let mut planned = Instant::now();
        let mut previous = (Totals::default(), None);
        while self.promoted.is_empty() || !self.shared.plan.lock().is_empty() {
            match results.recv_timeout(POLL_INTERVAL) {
                Ok(result) => result?,
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {}
            }
            if session.interrupted.load(Ordering::Relaxed) {
                return Err(Failure::Refused("interrupted; run the command again to continue".into()));
            }
            if planned.elapsed() < self.options.interval {
                continue;
            }

            let lag = self.shared.lag();
            let totals = *self.shared.totals.lock();
            let Totals { records, bytes } = totals;
            let rate = per_second(records - previous.0.records, reported.elapsed());
            if session.output.is_json() {
                let fields = json!({ "records": records, "bytes": bytes, "records_per_second": rate, "lag": lag });
                session.output.json(&fields)?;
            } else if (totals, lag) != previous {
                let lag = lag.map_or("unknown".into(), thousands);
                session.output.note(&format!(
                    "copied {} ({}), {} per second; lag {lag}",
                    count(records, "record"),
                    show_size(bytes),
                    thousands(rate)
                ));
            }
            previous = (totals, lag);
            reported = Instant::now();

            if !self.options.once {
                match selection.in_source(self.source).and_then(|topics| self.plan(&topics)) {
                    Err(failure) if is_temporary(&failure) => session.output.note(&format!("retrying: {failure}")),
                    result => result?,
                }
            }
            planned = Instant::now();
        }
        Ok(())
    }

    /// Creates or changes the copies of `topics`, and hands them to the threads.
    fn plan(&mut self, topics: &Topics) -> Result<(), Failure> {
        let output = &self.shared.output;
        // All topics are checked first, so that a conflict leaves nothing behind.
        let mut names = Vec::new();
        for (name, topic) in topics {
            if !self.promoted.contains(name) && topic.stage(&mut self.destination)? != Stage::Promoted {
                names.push(name.as_str());
            } else if self.promoted.insert(name.clone()) {
                output.note(&format!("`{name}` has been promoted, and is no longer mirrored"));
            }
        }

        let previous = self.shared.plan.lock().clone();
        let mut plan = Plan::new();
        for (name, described) in self.source.query(|cluster| describe(cluster, &names, None))? {
            let Some(topic) = topics.get(&name) else { continue };
            let described = described.map_or_else(|| self.source.query(|cluster| describe_one(cluster, &name)), Ok)?;
            let settings = Settings::new(&described);
            let planned = match previous.get(&name) {
                // A broker with older metadata may not know the newest partitions.
                Some(old) if old.lags.len() > topic.leaders.len() => Arc::clone(old),
                Some(old) if old.lags.len() == topic.leaders.len() && old.settings == settings => Arc::clone(old),
                old => self.prepare(topic, settings, old.map(|old| old.first_slot))?,
            };
            plan.insert(name, planned);
        }

        for name in previous.keys().filter(|name| !plan.contains_key(*name) && !self.promoted.contains(*name)) {
            output.note(&format!("the source no longer has `{name}`; its copy stays as it is"));
        }
        *self.shared.plan.lock() = Arc::new(plan);
        Ok(())
    }

    fn prepare(
        &mut self,
        topic: &Topic,
        settings: Settings,
        first_slot: Option<usize>,
    ) -> Result<Arc<Planned>, Failure> {
        let factor = self.options.replicas.or(replicas::factor_for_copy(topic.replicas));
        let spec = MirrorSpec {
            name: &topic.name,
            source: &topic.identity,
            partitions: topic.leaders.len() as u32,
            register: &factor.map_or_default(|factor| format!("replicas={factor}")),
            settings: &BTreeMap::new(),
        };
        self.destination.create(&spec)?;

        let copy_replicas = replicas::factor_of(&self.destination.cluster().topic(&topic.name)?);
        let replication = settings.replication(topic.replicas, copy_replicas);
        let rejections = settings.for_copy(replication).apply(self.destination.cluster(), &topic.name, false)?;
        if !self.options.is_for_promotion {
            let obstacles = rejections.into_iter().chain(settings.unknown()).map(|rejection| rejection.to_string());
            let obstacles = obstacles.map(|text| format!("{text}; `mirror promote` refuses without --ignore-setting"));
            for warning in obstacles.chain(settings.omission()).chain(replication.warning()) {
                self.shared.output.note(&format!("`{}`: {warning}", topic.name));
            }
        }

        // The settings go first. With its earlier `min.insync.replicas`, the copy may not even report its ends.
        let mirror = self.destination.open(&spec)?;
        let partitions = topic.leaders.len();
        if !self.options.once {
            self.shared.output.note(&format!(
                "mirroring `{}` with {}",
                topic.name,
                count(partitions as u64, "partition")
            ));
        }

        let lags = (0..partitions).map(|_| AtomicI64::new(-1)).collect();
        let planned =
            Planned { topic: topic.clone(), settings, mirror, first_slot: first_slot.unwrap_or(self.slots), lags };
        self.slots += partitions;
        Ok(Arc::new(planned))
    }
}
