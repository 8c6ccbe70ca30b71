//! Executes a whole `harness run`: iterates over blocks and rounds, and writes the CSV files.
//!
//! ```text
//!  for each block, for each round:
//!      raw │ rows in a balanced random order │ raw      each row is saved as soon as it finishes
//!      then fill in each row's percentage of the ceiling
//!  then the crash tests
//! ```

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use walrus_drivers::registry;

use crate::error::{RunError, check_stop};
use crate::plan::division::Division;
use crate::plan::order::Order;
use crate::plan::profile::RowName;
use crate::plan::{Block, Plan, search};
use crate::results::csv::{CsvError, HostRow, LatencyRow, NodeRow, SummaryRow, ThroughputRow};
use crate::results::events::EventRow;
use crate::results::flags::Flag;
use crate::results::{csv, labels};
use crate::run;
use crate::run::ceilings::fill_ceilings;
use crate::run::estimate::Pace;
use crate::run::warm_servers::WarmServers;
use crate::run::warm_up::WarmUp;
use crate::run::{Env, Outcome, Task, estimate, progress, provenance, tune};

/// An error that ends a session early.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// The run was interrupted, or the harness itself failed.
    #[error(transparent)]
    Run(#[from] RunError),
    /// Results could not be written.
    #[error(transparent)]
    Csv(#[from] CsvError),
}

/// One invocation of `harness run`, writing to a results directory.
pub struct Session<'a> {
    env: Env,
    plan: &'a Plan,
    out: PathBuf,
    rows: Vec<SummaryRow>,
    /// Run ids that have lines in `throughput.csv`.
    sampled: HashSet<String>,
    progress: ProgressBar,
    done_s: f64,
    pace: Pace,
    /// Number of rows measured by this invocation.
    ran: usize,
    servers: WarmServers,
    order: Order,
    /// The rows that have run in this invocation, by workload and case. After a resume, the first is not round 1.
    begun: HashSet<(String, String, RowName)>,
    /// Whether to print every run with its flags.
    is_verbose: bool,
}

impl<'a> Session<'a> {
    /// Opens `out`, resuming from any results it already holds.
    pub fn open(env: Env, plan: &'a Plan, out: &Path) -> Result<Session<'a>, SessionError> {
        let rows: Vec<SummaryRow> = csv::read_summary(out)?;
        let samples: Vec<ThroughputRow> = csv::read(&out.join(csv::THROUGHPUT_FILE))?;
        let sampled = samples.into_iter().map(|sample| sample.run_id).collect();
        let progress = ProgressBar::new(ticks(estimate::of_plan(plan).seconds));
        // Cannot fail: the template is a constant.
        let style = ProgressStyle::with_template("{elapsed_precise} {bar:16} {wide_msg}")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
        progress.set_style(style);
        let profile = &plan.profile;
        let warm_up = WarmUp { window_s: profile.warmup_window_s, s_max: profile.warmup_s_max };
        let servers = WarmServers::new(&env.bench_dir, warm_up);
        Ok(Session {
            env,
            plan,
            out: out.to_owned(),
            rows,
            sampled,
            progress,
            done_s: 0.0,
            pace: Pace::default(),
            ran: 0,
            servers,
            order: Order::default(),
            begun: HashSet::new(),
            is_verbose: false,
        })
    }

    /// Prints a line for every run, and not only for those that fail.
    #[must_use]
    pub fn verbose(self, is_verbose: bool) -> Self {
        Session { is_verbose, ..self }
    }

    /// Runs every block, skipping completed rounds, and returns all rows.
    pub fn run(mut self) -> Result<Vec<SummaryRow>, SessionError> {
        self.progress.enable_steady_tick(Duration::from_secs(1));
        if !self.rows.is_empty() {
            let left_s = self.left_s();
            self.progress.set_length(ticks(left_s));
            self.log(&format!("about {:.0} min left", (left_s / 60.0).ceil()));
        }
        for (index, block) in self.plan.blocks.iter().enumerate() {
            if block.has_ceilings && !self.env.raw_settings.contains_key(&block.case.ceiling_key()) {
                self.progress.set_message("searching for the best raw settings");
                tune::best_raw(&mut self.env, self.plan, &block.case)?;
                provenance::record_raw_settings(&self.out, &self.env).map_err(RunError::from)?;
            }
            let ran_before = self.ran;
            if block.case.search_rate {
                self.run_search(block)?;
            } else {
                self.run_rounds(block, index == 0)?;
            }
            if let Some(last_row) = self.rows.last().filter(|_| self.ran > ran_before) {
                self.log_update(progress::after_block(self.plan, index, &self.out, last_row, self.pace));
            }
        }
        self.run_survival()?;
        self.progress.finish_and_clear();
        Ok(self.rows)
    }

    fn run_rounds(&mut self, block: &Block, is_first: bool) -> Result<(), SessionError> {
        for round in 1..=block.rounds {
            self.run_round(block, round)?;
            if is_first && round == 1 && block.rounds > 1 && self.ran > 0 {
                self.log_update(progress::first_chart(&self.out));
            }
        }
        Ok(())
    }

    fn run_search(&mut self, block: &Block) -> Result<(), SessionError> {
        let mut tried = Vec::new();
        while let Some(rate) = search::next_rate(block, &tried, &self.rows) {
            self.run_rounds(&search::step(block, rate), false)?;
            tried.push(rate);
        }
        Ok(())
    }

    /// Estimates the seconds needed for the remaining runs.
    fn left_s(&self) -> f64 {
        let crashes: Vec<_> =
            self.plan.survival.iter().filter_map(|round| super::survival::pending(round, &self.out)).collect();
        let mut left_s = crate::plan::survival::seconds(&crashes);
        for block in &self.plan.blocks {
            for round in 1..=block.rounds {
                let tasks = self.tasks(block, round);
                let is_incomplete = self.is_incomplete(&tasks);
                let missing = tasks.iter().filter(|task| is_incomplete || !self.has_result(&task.run_id));
                left_s += missing.map(|task| estimate::of_row(self.plan, block, &task.row).seconds).sum::<f64>();
            }
        }
        left_s
    }

    fn run_survival(&mut self) -> Result<(), SessionError> {
        for round in &self.plan.survival {
            let systems: Vec<&str> = round.systems.iter().map(|system| labels::system_name(system)).collect();
            self.progress.set_message(format!(
                "Crash test, {}: {}",
                round.trial.crash.event.label(),
                systems.join(", ")
            ));
            super::survival::run(&self.env, round, &self.out, |line| self.log(line))?;
            self.done_s += crate::plan::survival::seconds(std::slice::from_ref(round));
            self.progress.set_position(ticks(self.done_s));
        }
        Ok(())
    }

    /// Runs all rows of one round of a block.
    fn run_round(&mut self, block: &Block, round: u32) -> Result<(), SessionError> {
        let tasks = self.tasks(block, round);
        self.discard_if_incomplete(&tasks);
        if self.progress.is_hidden() && !tasks.iter().all(|task| self.has_result(&task.run_id)) {
            self.log(&progress::round_title(block, round));
        }
        for task in &tasks {
            self.run_row(block, task)?;
        }
        let ids = tasks.into_iter().map(|task| task.run_id).collect();
        fill_ceilings(&mut self.rows, &ids);
        Ok(csv::write_summary(&self.out, &self.rows)?)
    }

    /// Discards the rows of an incomplete round, so that all of them run again. Rows are compared within a round and
    /// must be measured back to back. Rows that violated their guarantees are kept.
    fn discard_if_incomplete(&mut self, tasks: &[Task]) {
        if self.is_incomplete(tasks) {
            self.rows.retain(|row| row.is_disproved() || tasks.iter().all(|task| task.run_id != row.run_id));
        }
    }

    fn is_incomplete(&self, tasks: &[Task]) -> bool {
        let has_result = |task: &Task| self.has_result(&task.run_id);
        tasks.iter().any(has_result) && !tasks.iter().all(has_result)
    }

    /// Returns the tasks of one round in execution order, between two `raw` runs if the block has ceilings.
    fn tasks(&self, block: &Block, round: u32) -> Vec<Task> {
        let rows = self.order.of_round(&block.rows, round);
        let mut order: Vec<(RowName, &str)> = rows.into_iter().map(|row| (row, "")).collect();
        if block.has_ceilings {
            let raw = RowName::raw();
            order.insert(0, (raw.clone(), "before"));
            order.push((raw, "after"));
        }
        let task = |(index, (row, place)): (usize, &(RowName, &str))| {
            let later = order[index + 1..].iter().map(|(row, _)| row);
            Task {
                kill: round == block.rounds && self.is_killed(block, row, later),
                ..self.task(block, row, round, place)
            }
        };
        order.iter().enumerate().map(task).collect()
    }

    fn task(&self, block: &Block, row: &RowName, round: u32, place: &str) -> Task {
        let client_hosts = self.env.testbed.as_ref().map_or(1, |testbed| testbed.file().clients().len() as u32);
        let division = Division::of(&block.case, client_hosts);
        let flags = [
            self.plan.fits_in_cache(&block.case).then_some(Flag::FitsInCache),
            (division.hosts() < client_hosts).then_some(Flag::FewerClients),
        ];
        Task {
            load: self.plan.load(&block.case, row),
            division,
            backlog_bytes: self.plan.backlog_bytes(&block.case),
            flags: flags.into_iter().flatten().collect(),
            ..Task::new(block, row, round, place)
        }
    }

    /// Returns true if the row's last round ends with SIGKILL. A broker that needs a warm-up is killed only after the
    /// last of the rows that share it. No system is killed in a read case. The kill would precede the measurement, and
    /// that round would then measure a different thing than the others.
    fn is_killed<'r>(&self, block: &Block, row: &RowName, mut later: impl Iterator<Item = &'r RowName>) -> bool {
        let writes = |block: &Block| !block.case.kind.is_read();
        if !self.needs_warm_up(row) {
            return writes(block) && row.ceiling().is_none();
        }
        let shares = |other: &Block, other_row: &RowName| other.broker(other_row) == block.broker(row);
        let mut later_blocks = self.plan.blocks.iter().skip_while(|other| !std::ptr::eq(*other, block)).skip(1);
        // Any step of a search may be followed by another, which would need a new warm-up.
        writes(block)
            && !block.case.search_rate
            && !later.any(|other| shares(block, other))
            && !later_blocks.any(|other| writes(other) && other.rows.iter().any(|row| shares(other, row)))
    }

    fn needs_warm_up(&self, row: &RowName) -> bool {
        registry::find(&self.env.tools, &row.system, row.deployment).is_some_and(|system| system.needs_warmup())
    }

    fn run_row(&mut self, block: &Block, task: &Task) -> Result<(), SessionError> {
        let label = format!("{} {} {}", task.workload, task.row.system, task.row.variant);
        let turn = format!("{}: {}", progress::round_title(block, task.round), labels::system_name(&task.row.system));
        let is_first = self.begun.insert((task.workload.clone(), task.case.id(), task.row.clone()));
        let may_warm_up = is_first && self.needs_warm_up(&task.row);
        self.progress.set_message(if may_warm_up { format!("{turn}, with its warm-up") } else { turn });
        if self.has_result(&task.run_id) {
            return Ok(());
        }

        let estimated_s = estimate::of_row(self.plan, block, &task.row).seconds;
        check_stop()?;
        let started = Instant::now();
        let mut outcome = run::run(&self.env, &mut self.servers, task)?;
        // The rehearsal covers only the writes, so the first round may still find the JIT compiler busy. It then counts
        // as more warm-up. No later round is ever replaced, because choosing among results would bias the interval.
        let deadline = Instant::now() + Duration::from_secs_f64(self.plan.profile.warmup_s_max / 3.0);
        let was_compiling = |row: &SummaryRow| row.error.is_empty() && row.flags.has(Flag::NotWarm);
        while may_warm_up
            && block.rounds > 1
            && !task.kill
            && !task.case.has_own_cluster()
            && was_compiling(&outcome.summary)
            && Instant::now() < deadline
        {
            outcome = run::run(&self.env, &mut self.servers, task)?;
        }

        self.pace.record(estimated_s, started.elapsed().as_secs_f64());
        if self.is_verbose || !outcome.summary.error.is_empty() {
            self.log(&progress_line(&label, &outcome.summary));
        }
        self.save(outcome)?;
        self.ran += 1;
        self.done_s += estimated_s;
        self.progress.set_position(ticks(self.done_s));
        walrus_ssh::first_loss().map_or(Ok(()), |loss| Err(RunError::HostLost(loss.to_string()).into()))
    }

    /// Returns true if the run has a final result. A violated guarantee or memory limit is final and is not retried.
    fn has_result(&self, run_id: &str) -> bool {
        let is_final = |row: &SummaryRow| row.error.is_empty() || row.is_disproved() || row.is_out_of_memory();
        self.rows.iter().any(|row| row.run_id == run_id && is_final(row))
    }

    /// Saves a run immediately, so that an interrupt loses nothing. Replaces any failed or interrupted earlier attempt.
    fn save(&mut self, outcome: Outcome) -> Result<(), SessionError> {
        let run_id = &outcome.summary.run_id;
        self.rows.retain(|row| row.run_id != *run_id);
        if !self.sampled.insert(run_id.clone()) {
            csv::retain(&self.out.join(csv::THROUGHPUT_FILE), |row: &ThroughputRow| row.run_id != *run_id)?;
            csv::retain(&self.out.join(csv::LATENCY_FILE), |row: &LatencyRow| row.run_id != *run_id)?;
            csv::retain(&self.out.join(csv::NODES_FILE), |row: &NodeRow| row.run_id != *run_id)?;
            csv::retain(&self.out.join(csv::HOSTS_FILE), |row: &HostRow| row.run_id != *run_id)?;
            csv::retain(&self.out.join(csv::EVENTS_FILE), |row: &EventRow| row.run_id != *run_id)?;
        }

        csv::append(&self.out.join(csv::THROUGHPUT_FILE), &outcome.throughput)?;
        csv::append(&self.out.join(csv::LATENCY_FILE), &outcome.latencies)?;
        if !outcome.nodes.is_empty() {
            csv::append(&self.out.join(csv::NODES_FILE), &outcome.nodes)?;
        }
        if !outcome.hosts.is_empty() {
            csv::append(&self.out.join(csv::HOSTS_FILE), &outcome.hosts)?;
        }
        if !outcome.events.is_empty() {
            csv::append(&self.out.join(csv::EVENTS_FILE), &outcome.events)?;
        }

        self.rows.push(outcome.summary);
        Ok(csv::write_summary(&self.out, &self.rows)?)
    }

    fn log_update(&self, update: Result<String, crate::results::ReportError>) {
        self.log(&update.unwrap_or_else(|error| format!("failed to update the report: {error}")));
    }

    fn log(&self, line: &str) {
        if self.progress.is_hidden() {
            eprintln!("{line}");
        } else {
            self.progress.println(line);
        }
    }
}

/// Converts seconds to progress bar ticks.
fn ticks(seconds: f64) -> u64 {
    Duration::from_secs_f64(seconds).as_millis() as u64
}

/// Formats the progress line for a finished run.
fn progress_line(label: &str, row: &SummaryRow) -> String {
    if row.is_out_of_memory() {
        return format!("{label}: out of memory");
    }
    if !row.error.is_empty() {
        return format!("{label}: FAILED: {}", row.error);
    }
    let p99 = row.p99_us.map_or_else(String::new, |us| format!(", p99 {:.2} ms", us / 1000.0));
    let status = if row.verified { "verified" } else { "not verifiable" };
    let rate = match row.commits_per_s {
        Some(rate) => format!("{rate:.0} transactions/s"),
        None if row.case.kind.is_throttled() => format!("{:.1} MB/s", row.payload_mb_per_s),
        None => format!("{:.0} records/s", row.records_per_s),
    };
    format!("{label}: {rate} in {:.2} s{p99}, {status} {}", row.duration_s, row.flags)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::Throttle;
    use crate::plan::RunOptions;
    use crate::results::fixture::plain_row;

    fn env(dir: &Path) -> Env {
        Env { bench_dir: dir.to_owned(), cores: 2, ..Env::default() }
    }

    fn plan(profile: &str) -> Plan {
        let throttle = Throttle { background_bytes: 2 << 30, dirty_bytes: 4 << 30, point_bytes: 3 << 30 };
        Plan::make(&RunOptions { profile: profile.into(), ..RunOptions::default() }, throttle).unwrap()
    }

    /// Returns an outcome with the given record count and latency.
    fn outcome(run_id: &str, records_acked: u64, latency_us: f64) -> Outcome {
        let run_id = run_id.to_owned();
        let sample = ThroughputRow { run_id: run_id.clone(), t_ms: 500, records_acked, bytes_acked: 0, dirty_bytes: 0 };
        let latency = LatencyRow {
            run_id: run_id.clone(),
            offered_per_s: None,
            achieved_per_s: 1.0,
            percentile: 50.0,
            latency_us,
        };
        let summary = SummaryRow { run_id, ..plain_row("latency", "kafka", "tuned", 1.0) };
        Outcome { summary, throughput: vec![sample], latencies: vec![latency], ..Outcome::default() }
    }

    #[test]
    fn an_interrupted_round_is_rerun_in_full() {
        let out = tempfile::tempdir().unwrap();
        let plan = plan("reference");
        let block = &plan.blocks[0];
        let mut session = Session::open(env(out.path()), &plan, out.path()).unwrap();
        let whole_s = session.left_s();
        let rounds = [1, 2].map(|round| session.tasks(block, round));
        for task in rounds[0].iter().chain(&rounds[1][..3]) {
            session.save(outcome(&task.run_id, 1, 1.0)).unwrap();
        }
        session.rows.last_mut().unwrap().flags.add(Flag::Disproved);
        assert!(session.left_s() < whole_s);
        for tasks in &rounds {
            session.discard_if_incomplete(tasks);
        }
        let left = |tasks: &[Task]| tasks.iter().filter(|task| session.has_result(&task.run_id)).count();
        assert_eq!((left(&rounds[0]), left(&rounds[1])), (rounds[0].len(), 1));
    }

    #[test]
    fn a_rerun_replaces_all_data_of_the_first_attempt() {
        let out = tempfile::tempdir().unwrap();
        let plan = plan("smoke");
        let open = || Session::open(env(out.path()), &plan, out.path()).unwrap();
        let mut first = open();
        let mut failed = outcome("a", 1, 1.0);
        failed.summary.error = "the worker crashed".into();
        let mut disproved = outcome("b", 2, 2.0);
        disproved.summary.error = "records are missing".into();
        disproved.summary.flags.add(Flag::Disproved);
        first.save(failed).unwrap();
        first.save(disproved).unwrap();
        assert_eq!(["a", "b", "c"].map(|run_id| open().has_result(run_id)), [false, true, false]);
        open().save(outcome("a", 3, 3.0)).unwrap();

        let samples: Vec<ThroughputRow> = csv::read(&out.path().join(csv::THROUGHPUT_FILE)).unwrap();
        assert_eq!(samples.iter().map(|row| row.records_acked).collect::<Vec<_>>(), [2, 3]);
        let latencies: Vec<LatencyRow> = csv::read(&out.path().join(csv::LATENCY_FILE)).unwrap();
        assert_eq!(latencies.iter().map(|row| row.latency_us.to_string()).collect::<Vec<_>>(), ["2", "3"]);
        let rows: Vec<SummaryRow> = csv::read_summary(out.path()).unwrap();
        assert_eq!(rows.iter().map(|row| row.error.as_str()).collect::<Vec<_>>(), ["records are missing", ""]);
    }

    #[test]
    #[cfg(feature = "kafka")]
    fn a_warm_broker_is_killed_once_and_walrus_after_every_block_of_writes() {
        let out = tempfile::tempdir().unwrap();
        let plan = plan("quick");
        let session = Session::open(env(out.path()), &plan, out.path()).unwrap();
        let tasks: Vec<Task> = plan.blocks.iter().flat_map(|block| session.tasks(block, block.rounds)).collect();
        let kills = |system: &str| -> Vec<bool> {
            tasks
                .iter()
                .filter(|task| task.row.system == system && task.case.nodes == 1)
                .map(|task| task.kill)
                .collect()
        };
        assert_eq!(kills("kafka"), [false, false, false, false, false, true]);
        assert_eq!(kills("walrus-kafka"), [true, true, true, true, false, true]);
    }

    #[test]
    fn a_system_that_joins_later_is_not_paired_with_old_rows() {
        let out = tempfile::tempdir().unwrap();
        let plan = plan("reference");
        let mut session = Session::open(env(out.path()), &plan, out.path()).unwrap();
        let tasks = session.tasks(&plan.blocks[0], 1);
        for task in tasks.iter().filter(|task| task.row.system != "nats") {
            session.save(outcome(&task.run_id, 1, 1.0)).unwrap();
        }
        session.discard_if_incomplete(&tasks);
        assert!(session.rows.is_empty());
    }
}
