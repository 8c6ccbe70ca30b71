//! A run as the report sees it: which rows belong to a case, which client drove them, and what qualifies their values.

use walrus_drivers::{Client, Deployment};

use crate::chart::Tone;
use crate::results::case::{Case, Kind, Question};
use crate::results::csv::{SummaryRow, Twin};
use crate::results::flags::Flag;
use crate::results::measure::{Measure, Reading};
use crate::results::stats::{Better, Spread};
use crate::results::units::{human_us, thousands};
use crate::results::verdict::Ratio;
use crate::results::{Results, RowGroup, RowKey, labels};

/// A fixed-rate row is saturated if it uses more than this share of the machine's cores.
const CORES_SHARE_MAX: f64 = 0.95;
/// It is also saturated if it achieves less than this share of its rate.
const RATE_SHARE_MIN: f64 = 0.9;

/// The words of a variant that only try other settings, where the best ones depend on the case.
const TRIAL_WORDS: [&str; 2] = ["pipelined", "wide"];

/// The measurements of a run.
pub struct View<'a> {
    pub results: &'a Results,
    /// The valid measurements, and a group of failed rows for each measurement that has no valid round. Sorted by
    /// system, with each system's ordinary tuned variant first.
    pub groups: Vec<RowGroup<'a>>,
    /// One key for each case, in the order in which they ran.
    pub cases: Vec<RowKey>,
    /// The kind of twin rows that the run has, if any.
    pub twin: Option<Twin>,
}

impl<'a> View<'a> {
    pub fn of(results: &'a Results) -> Self {
        let mut groups = results.groups();
        for row in results.rows.iter().filter(|row| !row.is_valid()) {
            let key = RowKey::of(row);
            if !groups.iter().any(|group| group.key == key) {
                groups.push(RowGroup { key, rows: vec![row] });
            }
        }
        let mut cases = Vec::new();
        for case in groups.iter().filter(|group| group.key.ceiling.is_none()).map(|group| group.key.case_key()) {
            if !cases.contains(&case) {
                cases.push(case);
            }
        }
        groups.sort_by_cached_key(|RowGroup { key, .. }| {
            let (place, name) = labels::rank(&key.system);
            (
                place,
                name.to_owned(),
                !key.has("tuned"),
                key.has("put") == (key.system == "rocksdb"),
                key.variant.len(),
                key.twin.is_some(),
            )
        });
        let twin = groups.iter().find_map(|group| group.key.twin);
        Self { results, groups, cases, twin }
    }

    /// Returns the measurements of a case, including the ceilings.
    pub fn all(&self, case: &RowKey) -> Vec<&RowGroup<'a>> {
        self.groups.iter().filter(|group| group.key.case_key() == *case).collect()
    }

    /// Returns the measurements of the systems under test in a case.
    pub fn systems(&self, case: &RowKey) -> Vec<&RowGroup<'a>> {
        self.all(case).into_iter().filter(|group| group.key.ceiling.is_none()).collect()
    }

    pub fn has_one_workload(&self) -> bool {
        self.cases.iter().all(|case| case.workload == self.cases[0].workload)
    }

    /// Returns the client whose line stands for a case. It is the light client only if that ran all cases with this
    /// title, because a reader would take a change of the client for an effect of the parameter.
    pub fn preferred_client(&self, case: &RowKey) -> Client {
        let mut peers =
            self.cases.iter().filter(|peer| peer.workload == case.workload && peer.case.title == case.case.title);
        let has_light = |peer: &RowKey| self.systems(peer).iter().any(|group| group.key.client == Client::Light);
        if peers.all(has_light) { Client::Light } else { Client::Librdkafka }
    }

    /// Returns true for the systems that the overview is about.
    pub fn is_main(&self, system: &str) -> bool {
        labels::rank(system).0 < 3 || self.is_external(system)
    }

    pub fn is_external(&self, system: &str) -> bool {
        self.results.rows.iter().any(|row| row.system == system && row.flags.has(Flag::External))
    }

    fn is_ceiling(&self, system: &str) -> bool {
        self.results.rows.iter().any(|row| row.system == system && row.ceiling.is_some())
    }

    /// Returns true if two rows of a case were driven by the same client with the same settings. Trials do not count,
    /// so that each system is compared at its best.
    pub fn is_like(&self, a: &RowKey, b: &RowKey) -> bool {
        match (a.client, b.client) {
            (Client::Embedded, Client::Embedded) if self.twin != Some(Twin::Control) => true,
            // A row is compared with its own twin, and not with the twin of a faster variant.
            (first, second) if self.twin.is_some() => first == second && a.variant == b.variant,
            (Client::Own, Client::Own) => a.system == b.system,
            (first, second) => first == second && without_trials(a).eq(without_trials(b)),
        }
    }

    /// Returns the colour of a row.
    pub fn row_tone(&self, key: &RowKey) -> Tone {
        if key.twin.is_some() { Tone::LIMIT } else { self.tone(&key.system) }
    }

    /// Returns the colour of a system.
    pub fn tone(&self, system: &str) -> Tone {
        let rows = self.results.rows.iter().map(|row| row.system.as_str());
        let mut others: Vec<&str> = rows.chain(self.results.survival.iter().map(|row| row.system.as_str())).collect();
        others.sort_unstable();
        others.dedup();
        others.retain(|other| *other < system && labels::rank(other).0 == 3 && !self.is_ceiling(other));
        match labels::rank(system) {
            _ if self.is_ceiling(system) => Tone::LIMIT,
            (place @ ..3, _) => Tone::MAIN[place],
            _ => Tone::OTHERS[others.len() % Tone::OTHERS.len()],
        }
    }

    /// Returns true if a fixed rate was too much for the machine or the system in most rounds. The flag does not
    /// cover a system that falls behind, so the row's figures count too.
    pub fn is_saturated(&self, group: &RowGroup<'_>) -> bool {
        // On several hosts, only the flag can tell whether one of them was full.
        let shared_cores =
            if self.results.is_on_hosts() { None } else { self.results.env["machine"]["cores"].as_f64() };
        let cores = shared_cores.unwrap_or(f64::MAX);
        let is_overloaded = |row: &SummaryRow| {
            let cpu_s = row.cpu_s_per_million_client.unwrap_or(0.0) + row.cpu_s_per_million_server.unwrap_or(0.0);
            row.case.rate_per_s.is_some_and(|offered| {
                row.records_per_s < RATE_SHARE_MIN * offered as f64
                    || cpu_s * row.records_per_s / 1e6 > CORES_SHARE_MAX * cores
            })
        };
        group.mostly(|row| row.is_valid() && (row.flags.has(Flag::Saturated) || is_overloaded(row)))
    }
}

fn without_trials(key: &RowKey) -> impl Iterator<Item = &str> {
    key.variant.split('-').filter(|word| !TRIAL_WORDS.contains(word))
}

/// Returns the value of a measure, or `None` if the row does not have it.
pub fn read(group: &RowGroup<'_>, measure: Measure) -> Option<Reading> {
    if group.rows[0].is_out_of_memory() {
        return Some(Reading { text: "out of memory".to_owned(), ..Reading::failed() });
    }
    if !group.rows[0].is_valid() {
        return Some(Reading::failed());
    }
    let reading = Reading::of(group.rounds(|row| measure.of(row)), |median| measure.format(median))?;
    let median = |value: fn(&SummaryRow) -> Option<f64>, format: fn(f64) -> String| {
        group.spread(value).map_or("–".to_owned(), |spread| format(spread.median))
    };
    let length = median(|row| Some(row.duration_s), |s| format!("{} s", tenths(s)));
    let detail = match measure {
        Measure::RecordsPerS => {
            format!("{} MB/s for {length}", median(|row| Some(row.payload_mb_per_s), thousands))
        }
        Measure::UncompressedMbPerS | Measure::RecordsPerCpuS => {
            format!("{} records/s for {length}", median(|row| Some(row.records_per_s), thousands))
        }
        Measure::P99Us => {
            format!("p50 {} · p99.9 {}", median(|row| row.p50_us, human_us), median(|row| row.p999_us, human_us))
        }
        Measure::CompactedMbPerS => {
            format!("{} MB in {length}", median(|row| Some(row.payload_bytes_total as f64 / 1e6), thousands))
        }
        Measure::AddedMemoryMb => format!("{} MB in all", median(|row| row.peak_rss_mb, thousands)),
        Measure::SizeAfterMb => format!("{} MB before", median(|row| row.size_before_mb, thousands)),
        _ => String::new(),
    };
    Some(Reading { detail, ..reading })
}

/// Divides the first row's value by the second's. Returns `None` if a row has no value.
///
/// Using less memory than Kafka has no ratio either, because we chose the size of its heap. Using more is still a loss.
pub fn ratio([first, second]: [&RowGroup<'_>; 2], measure: Measure) -> Option<Ratio> {
    let ratio = Ratio::of(&read(first, measure)?, &read(second, measure)?, measure.better())?;
    let systems = [first, second].map(|group| labels::system_name(&group.key.system));
    let is_against_heap = measure == Measure::MemoryMb && systems == ["Walrus", "Kafka"];
    (!is_against_heap || ratio.lead().is_lt()).then_some(ratio)
}

/// Returns what differs between the systems of these rows, and affects the measure.
pub fn notes(groups: &[&RowGroup<'_>], measure: Measure) -> Vec<&'static str> {
    let keys = |name: &'static str| {
        groups.iter().map(|group| &group.key).filter(move |key| labels::system_name(&key.system) == name)
    };
    let Some(RowKey { case, .. }) = keys("Walrus").next() else { return Vec::new() };
    let is_latency = matches!(measure, Measure::P99Us | Measure::QuietP99Us);
    let depends_on_wait = is_latency || case.question == Some(Question::Distance) && !measure.is_size();
    let waits_for_majority = depends_on_wait && !keys("Walrus").all(|key| key.has("all"));
    let of_kafka = [
        (waits_for_majority && case.replicas == 3, "Walrus waits for two replicas, and Kafka for all in sync"),
        (waits_for_majority && case.replicas > 3, "Walrus waits for a majority of replicas, and Kafka for all in sync"),
        (!measure.is_size() && keys("Kafka").any(|key| key.has("c1")), "Kafka's JVMs have only their first compiler"),
        (measure == Measure::MemoryMb, "Kafka's figure is mostly its Java heap, a setting"),
        (measure == Measure::AddedMemoryMb, "Kafka reserves 128 MiB for it at startup"),
        (case.kind == Kind::Transactions && !measure.is_size(), "only Walrus fsyncs each commit"),
        (
            measure == Measure::CommitsPerS && case.transactional_ids == Some(1),
            "librdkafka backs off 20 ms while Kafka writes markers",
        ),
        (keys("Kafka").any(|key| key.has("session")), "Kafka's session is cut from 9 s to 1 s"),
    ];
    let of_rocksdb = [
        (measure == Measure::MemoryMb, "RocksDB's memtables are a setting"),
        (measure != Measure::MemoryMb, "RocksDB also indexes its keys"),
    ];

    let of_kafka = of_kafka.into_iter().filter(|_| keys("Kafka").next().is_some());
    let of_rocksdb = of_rocksdb.into_iter().filter(|_| keys("RocksDB").next().is_some());
    of_kafka.chain(of_rocksdb).filter(|(applies, _)| *applies).map(|(_, note)| note).collect()
}

/// Returns the row that stands for a system in a comparison: its best.
pub fn representative<'g, 'a>(
    groups: impl Iterator<Item = &'g RowGroup<'a>>,
    measure: Measure,
) -> Option<&'g RowGroup<'a>> {
    let score = |group: &RowGroup<'_>| {
        let sign = if measure.better() == Better::Higher { 1.0 } else { -1.0 };
        let spread = group.spread(|row| measure.of(row).filter(|_| row.is_valid()));
        spread.map_or(f64::MIN, |spread| sign * spread.median)
    };
    groups.max_by(|a, b| score(a).total_cmp(&score(b)))
}

/// Names a measure of a case, for its chart and its scorecard line: `Sustained writes: CPU time`.
pub fn title(key: &RowKey, measure: Measure) -> String {
    labels::case_name(key) + measure_name(key.case.kind, measure)
}

/// Returns what follows the name of a case in [`title`]. It is empty for the case's throughput.
pub fn measure_name(kind: Kind, measure: Measure) -> &'static str {
    match measure {
        Measure::RecordsPerS | Measure::UncompressedMbPerS | Measure::CommitsPerS | Measure::CompactedMbPerS => "",
        Measure::CompactedMbPerCpuS => " per CPU second of the broker",
        Measure::RecordsPerCpuS => ": records per CPU second of the broker",
        Measure::AddedMemoryMb => ": added memory",
        Measure::SizeAfterMb => ": size afterwards",
        Measure::StoredMb => ": volume stored",
        Measure::DeviceGbPerDay => ": written to the device",
        Measure::IdleBytesPerS => ": traffic between zones",
        Measure::ZoneBytes => ": bytes between zones per payload byte",
        Measure::DrainPerS => ": drain rate",
        Measure::P99Us if kind.is_end_to_end() => ": p99 end to end",
        Measure::P99Us if kind == Kind::Transactions => ": p99 of a commit",
        Measure::P99Us => ": p99 to the acknowledgement",
        Measure::AckP50Us => ": p50 to the acknowledgement",
        Measure::QuietP99Us => ": p99 of a quiet topic beside them",
        Measure::GapMs if kind == Kind::Failover => ": time without writes",
        Measure::GapMs => ": longest gap between acknowledgements",
        Measure::ServerCores | Measure::CpuPerMillion => ": CPU time",
        Measure::MemoryMb => ": peak memory",
    }
}

/// Says how long a round lasted, from the shortest median of these rows to the longest: `for 0.6 to 0.9 s`.
pub fn length(groups: &[&RowGroup<'_>]) -> String {
    let medians = groups.iter().filter_map(|group| group.spread(|row| row.is_valid().then_some(row.duration_s)));
    let medians: Vec<f64> = medians.map(|spread| spread.median).collect();
    match Spread::of(&medians) {
        Some(lengths) => format!("for {} s", span(tenths(lengths.min), &tenths(lengths.max))),
        None => "no valid run".to_owned(),
    }
}

/// Formats seconds with one decimal, or two below 0.1, or none from 10.
fn tenths(seconds: f64) -> String {
    format!("{seconds:.0$}", if seconds < 0.1 { 2 } else { usize::from(seconds < 9.95) })
}

fn span(low: String, high: &str) -> String {
    if low == high { low } else { format!("{low} to {high}") }
}

/// Describes the servers of these rows: `3 nodes` and `3 replicas`. Embedded systems have none.
pub fn cluster(groups: &[&RowGroup<'_>]) -> Vec<String> {
    let networked = groups.iter().filter(|group| group.key.deployment == Deployment::Networked);
    let cases: Vec<&Case> = networked.map(|group| &group.rows[0].case).collect();
    // Remote clusters can differ in size, and a sweep can vary either number.
    let describe = |number: fn(&Case) -> u32, noun: &str| {
        let min = cases.iter().map(|case| number(case)).min()?;
        let max = cases.iter().map(|case| number(case)).max()?;
        Some(labels::count(span(min.to_string(), &max.to_string()).as_str(), noun))
    };
    [describe(|case| case.nodes, "node"), describe(|case| case.replicas, "replica")].into_iter().flatten().collect()
}

/// Describes the [`cluster`] and the [`length`] of these rows: `1 node, 1 replica, for 0.6 to 0.9 s`.
pub fn extent(groups: &[&RowGroup<'_>]) -> String {
    [cluster(groups), vec![length(groups)]].concat().join(", ")
}

/// Describes the number of rounds: `1 run`, `2 to 3 runs`.
pub fn rounds(groups: &[&RowGroup<'_>]) -> String {
    let counts = || groups.iter().filter(|group| group.rows[0].is_valid()).map(|group| group.rows.len());
    match (counts().min().unwrap_or(1), counts().max().unwrap_or(1)) {
        (min, max) if min == max => labels::count(max, "run"),
        (min, max) => format!("{min} to {max} runs"),
    }
}
