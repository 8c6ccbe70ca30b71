//! Renders a node's metrics for Prometheus. `docs/reference/metrics.md` is generated from the help texts.

mod groups;
mod process;
mod replication;
mod scrub;
mod tiering;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(super) use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use prometheus_client::encoding::prometheus_text::encode;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::{Metric, Registry};
use walrus_broker::Broker;
use walrus_broker::status::Status;
use walrus_broker::status::cluster::Scraped;
use walrus_broker::status::groups::Ages;
use walrus_broker::status::topic_metrics::{TopicMetrics, topic_metrics};
use walrus_client::protocol::metrics::BrokerMetrics;
use walrus_client::protocol::status::{ClusterReport, GroupRow, ProblemKind, problems};
use walrus_common::histogram::{Histogram, HistogramSnapshot};
use walrus_common::platform::{clock, exec};
use walrus_common::types::{HandoverCause, NodeId};
use walrus_context::access::quotas::{QuotaKind, QuotaUsage};
use walrus_context::access::{Session, audit};
use walrus_context::jobs::{JobKind, Jobs};
use walrus_context::metrics::{Counters, ProtocolCounters};
use walrus_coordinators::transactions::Coordinators;
use walrus_partitions::Log;
use walrus_partitions::compaction::{Cleaner, Counts};
use walrus_partitions::fetched_bytes::{Distance, FetchedBytes, Hop};
use walrus_partitions::transactions::{Unstable, unstable};
use walrus_raft::{RaftMetrics, node_of};

use super::shows_topic;

type Labels = Vec<(&'static str, String)>;

/// The series of one metric, with values that were read before the scrape is encoded.
#[derive(Debug)]
struct Series<M>(Vec<(Labels, M)>);

impl<M: EncodeMetric + TypedMetric> EncodeMetric for Series<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(labels, value)| value.encode(encoder.encode_family(labels)?))
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}

/// The library's histogram takes a lock for each observation and cannot be built from counts, so we encode our own.
#[derive(Debug)]
struct ConstHistogram(HistogramSnapshot);

impl TypedMetric for ConstHistogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for ConstHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        // The encoder adds the unbounded bucket, from the total count.
        let buckets: Vec<_> = HistogramSnapshot::BOUNDS_SECONDS.into_iter().zip(self.0.counts).collect();
        encoder.encode_histogram::<NoLabelSet>(self.0.sum_micros as f64 / 1e6, self.0.count(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

/// The metrics of one scrape. A metric without a value, such as the lease time of a single node, has only its header.
///
/// The registry ends each help text with a full stop.
#[derive(Default)]
struct Scrape(Registry);

impl Scrape {
    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.add(name, help, ConstCounter::new(value));
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Into<Option<u64>>) {
        let value = value.into();
        self.series(name, help, value.iter().map(|value| (Labels::new(), ConstGauge::new(*value))));
    }

    fn seconds(&mut self, name: &str, help: &str, value_ms: impl Into<Option<u64>>) {
        let value_ms = value_ms.into();
        self.series(name, help, value_ms.iter().map(|ms| (Labels::new(), ConstGauge::new(*ms as f64 / 1000.0))));
    }

    fn histograms<const N: usize>(&mut self, name: &str, help: &str, rows: [(Labels, &Histogram); N]) {
        let rows = rows.map(|(labels, histogram)| (labels, histogram.snapshot()));
        self.series(name, help, rows.into_iter().map(|(labels, snapshot)| (labels, ConstHistogram(snapshot))));
    }

    fn series<M: Metric + TypedMetric>(&mut self, name: &str, help: &str, rows: impl Iterator<Item = (Labels, M)>) {
        self.add(name, help, Series(rows.collect()));
    }

    /// Registers a metric. The suffix `_total` is removed, because the encoder adds it to every counter.
    fn add(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(name.trim_end_matches("_total"), help, metric);
    }
}

/// Returns the body of `/metrics`, or `None` if the task that renders it fails.
pub(super) async fn scrape(status: &Arc<Status>, session: &Session) -> Option<String> {
    let (cluster, lags) = tokio::join!(status.scraped(), status.own_consumer_lags(session, Ages::Wanted));
    let status = Arc::clone(status);
    let session = session.clone();
    // Rendering is slow with thousands of groups and partitions.
    exec::spawn_blocking(move || render(&status, &session, &cluster, lags)).await.ok()
}

fn render(status: &Status, session: &Session, cluster: &Scraped, lags: Vec<GroupRow>) -> String {
    let mut out = Scrape::default();
    let broker = &**status.broker();
    let status = status.metrics(lags);

    problem_counts(&mut out, &cluster.report);
    node(&mut out, &status.broker);
    requests(&mut out, &broker.counters);
    old_routes(&mut out, &broker.counters);
    fetched_bytes(&mut out, broker.log.fetched_bytes());
    connections(&mut out, &status.broker);
    certificates(&mut out, broker);
    access(&mut out, &broker.quota_usage);
    topics(&mut out, &broker.log, session);
    groups::lags(&mut out, &status.broker.consumers);
    groups::counts(&mut out, broker);
    groups::share_groups(&mut out, broker, session);
    transactions(&mut out, &broker.transactions, &broker.log);
    replication::partitions(&mut out, &status.broker, cluster);
    replication::causes_and_links(&mut out, &status.broker);
    storage(&mut out, &status.broker, &broker.log);
    job_failures(&mut out, &broker.context.jobs);
    scrub::add(&mut out, broker.log.scrub_counts());
    compaction(&mut out, &broker.cleaner, broker.context.jobs.errors(JobKind::Compaction));
    tiering::add(&mut out, &status.broker.tiering);
    raft(&mut out, &status.raft);
    balance(&mut out, node_of(status.raft.id), &status.broker);
    memory(&mut out, &status.broker);
    process::add(&mut out);

    let mut text = String::new();
    // Writing to a `String` cannot fail.
    let _ = encode(&mut text, &out.0);
    text
}

fn problem_counts(out: &mut Scrape, cluster: &ClusterReport) {
    let found = problems(cluster);
    // Omit the two kinds that mean that a node does not answer. A scrape never detects them: one is found only by a
    // client, and the other only by asking the other nodes for their reports, which a scrape does not do.
    let kinds =
        ProblemKind::ALL.iter().filter(|it| !matches!(it, ProblemKind::NodeUnreachable | ProblemKind::NodeSilent));
    let rows = kinds.map(|kind| {
        let count: u64 = found.iter().filter(|problem| problem.kind == *kind).map(|problem| problem.count).sum();
        (
            vec![("kind", kind.name().to_owned()), ("severity", kind.severity().name().to_owned())],
            ConstGauge::new(count),
        )
    });
    out.series("walrus_problems", "The problems of this node and of the cluster, as in `cluster status`", rows);
}

fn node(out: &mut Scrape, broker: &BrokerMetrics) {
    out.seconds("walrus_uptime_seconds", "Time since the node started", broker.uptime_ms);
    let build = Info::new([("version", broker.version.clone()), ("backend", broker.backend.clone())]);
    // The encoder appends `_info`.
    out.0.register("walrus_build", "Always 1; the labels give the version and the I/O backend", build);
    out.gauge("walrus_ready", "1 if the node is ready to serve requests", u64::from(broker.ready));
    out.gauge("walrus_security_half_open", "1 while security is being turned on", u64::from(broker.half_open));
    out.gauge("walrus_feature_level", "The cluster's feature level", broker.feature_level);
    out.gauge("walrus_feature_level_max", "Highest feature level that this node supports", broker.feature_level_max);
    out.seconds("walrus_lease_remaining_seconds", "Time until this node's lease expires", broker.lease_remaining_ms);
    out.gauge("walrus_timeout_factor", "Factor by which overload has extended the timeouts", broker.timeout_factor);
    out.counter(
        "walrus_log_lines_dropped_total",
        "Log lines that stderr did not accept",
        walrus_logging::dropped_lines(),
    );
}

fn requests(out: &mut Scrape, counters: &Counters) {
    let mut answered = Vec::new();
    let mut errors = Vec::new();
    for (protocol, counters) in counters.protocols() {
        for (api, counters) in counters.apis.used() {
            let labels = vec![("protocol", protocol.to_owned()), ("api", api.to_owned())];
            for (code, count) in counters.errors.used() {
                errors.push(([&labels[..], &[("code", code.to_owned())]].concat(), count.load(Ordering::Relaxed)));
            }
            answered.push((labels, counters.requests.load(Ordering::Relaxed)));
        }
    }

    let counter = |(labels, count)| (labels, ConstCounter::new(count));
    out.series("walrus_requests_total", "Client requests answered", answered.into_iter().map(counter));
    out.series("walrus_request_errors_total", "Replies that contained an error code", errors.into_iter().map(counter));

    let mut by_protocol = |name, help, histogram: fn(&ProtocolCounters) -> &Histogram| {
        let row = |(name, counters): (&str, _)| (vec![("protocol", name.to_owned())], histogram(counters));
        out.histograms(name, help, counters.protocols().map(row));
    };
    by_protocol("walrus_produce_duration_seconds", "Time to append and commit a request's records", |of| &of.produce);
    by_protocol("walrus_fetch_duration_seconds", "Time to serve a fetch, without its long-poll wait", |of| &of.fetch);
    by_protocol("walrus_fetch_wait_seconds", "Time for which a fetch waited for new records", |of| &of.fetch_wait);
}

fn old_routes(out: &mut Scrape, counters: &Counters) {
    let forwarded = [("produce", &counters.forwarded_produce_bytes), ("fetch", &counters.forwarded_fetch_bytes)];
    let rows = forwarded.into_iter().map(|(request, bytes)| {
        (vec![("request", request.to_owned())], ConstCounter::new(bytes.load(Ordering::Relaxed)))
    });
    out.series("walrus_forwarded_bytes_total", "Records of Kafka clients with an old route, by `request`", rows);

    let referrals = counters.referrals.load(Ordering::Relaxed);
    out.counter("walrus_referrals_total", "Times that a Kafka consumer was sent to another replica", referrals);
}

fn fetched_bytes(out: &mut Scrape, bytes: &FetchedBytes) {
    let racks = [("same", Distance::SameRack), ("other", Distance::OtherRack), ("unknown", Distance::Unknown)];
    let rows = [("client", Hop::Client), ("replica", Hop::Replica)].into_iter().flat_map(|(hop_name, hop)| {
        racks.into_iter().map(move |(rack, distance)| {
            (vec![("hop", hop_name.to_owned()), ("rack", rack.to_owned())], ConstCounter::new(bytes.get(hop, distance)))
        })
    });
    out.series("walrus_fetch_bytes_total", "Records sent to Kafka consumers, or read remotely for clients", rows);
}

fn connections(out: &mut Scrape, broker: &BrokerMetrics) {
    out.counter("walrus_records_in_total", "Records accepted as partition leader", broker.records_in);
    out.counter("walrus_bytes_in_total", "Bytes read from clients", broker.bytes_in);
    out.counter("walrus_bytes_out_total", "Bytes written to clients", broker.bytes_out);
    out.gauge("walrus_connections", "Open client connections", broker.connections);
    out.gauge("walrus_connections_max", "Maximum number of client connections", broker.connections_max);
    out.counter("walrus_connections_refused_total", "Connections rejected at the limit", broker.connections_refused);
    out.counter("walrus_connection_timeouts_total", "Client connections that timed out", broker.connection_timeouts);
    let usage = broker
        .users
        .iter()
        .map(|row| (vec![("user", row.user.clone()), ("resource", row.resource.clone())], ConstGauge::new(row.used)));
    out.series("walrus_user_usage", "What each `user` holds of each shared `resource`, in secure mode", usage);
}

fn certificates(out: &mut Scrape, broker: &Broker) {
    let expiries = broker.security.as_ref().map_or_default(|security| security.tls.expiries());
    let now = std::time::SystemTime::now();
    let rows = expiries.iter().map(|expiry| {
        let left = expiry.not_after.duration_since(now).unwrap_or_default();
        (vec![("certificate", expiry.name.to_owned())], ConstGauge::new(left.as_secs()))
    });
    out.series("walrus_certificate_expiry_seconds", "Time until a certificate of secure mode expires", rows);
    let issuers = broker.security.as_ref().map_or_default(|security| security.logins.issuers());
    let rows = broker.context.config.oauth_issuers.iter().zip(issuers).map(|(settings, issuer)| {
        let age_ms = clock::now_ms().saturating_sub(issuer.fetched_at_ms().unwrap_or(0));
        (vec![("issuer", settings.name.clone())], ConstGauge::new(age_ms / 1000))
    });
    out.series("walrus_oauth_keys_age_seconds", "Time since an issuer's keys were fetched, or else since 1970", rows);
}

fn access(out: &mut Scrape, quota_usage: &QuotaUsage) {
    let totals = audit::totals();
    out.counter("walrus_logins_total", "Successful logins", totals.logins);
    out.counter("walrus_login_failures_total", "Failed logins and TLS handshakes", totals.failed_logins);
    out.counter("walrus_denials_total", "Operations that the ACLs denied", totals.denials);
    let delays = QuotaKind::RATES.map(|kind| (vec![("quota", kind.name().to_owned())], quota_usage.delayed(kind)));
    let delays = delays.into_iter().map(|(labels, delay)| (labels, ConstCounter::new(delay.as_secs_f64())));
    out.series("walrus_quota_delay_seconds_total", "Sum of the pauses that quotas imposed on connections", delays);
}

fn topics(out: &mut Scrape, log: &Log, session: &Session) {
    let (topics, omitted) = topic_metrics(log);
    let shown = topics.iter().filter(|(name, _)| shows_topic(session, name));
    let rows = shown.map(|(name, topic)| (vec![("topic", name.clone())], topic));
    let mut counter = |name, help, value: fn(&TopicMetrics) -> u64| {
        out.series(name, help, rows.clone().map(|(labels, topic)| (labels, ConstCounter::new(value(topic)))));
    };
    counter("walrus_topic_records_in_total", "Records appended as partition leader", |topic| topic.records_in);
    counter("walrus_topic_bytes_in_total", "Bytes of records appended as partition leader", |topic| topic.bytes_in);
    counter("walrus_topic_records_out_total", "Records delivered to consumers", |topic| topic.records_out);
    counter("walrus_topic_bytes_out_total", "Bytes of records delivered to consumers", |topic| topic.bytes_out);
    let sizes = rows.clone().map(|(labels, topic)| (labels, ConstGauge::new(topic.size_bytes)));
    out.series("walrus_topic_size_bytes", "Disk space of one replica of the partitions that this node leads", sizes);
    let tiered = rows.filter(|(_, topic)| topic.remote_bytes > 0);
    let sizes = tiered.map(|(labels, topic)| (labels, ConstGauge::new(topic.remote_bytes)));
    out.series("walrus_topic_remote_bytes", "Space in the bucket of the partitions that this node leads", sizes);
    out.gauge("walrus_topics_omitted", "Topics left out of the metrics by topic, because of the limit", omitted);
}

/// Adds the transactions that this node coordinates, and those in the partitions that it leads.
fn transactions(out: &mut Scrape, coordinators: &Coordinators, log: &Log) {
    let counters = coordinators.counters();
    let now = coordinators.statistics();
    let outcomes =
        [("committed", &counters.committed), ("aborted", &counters.aborted), ("timed_out", &counters.timed_out)];
    let rows = outcomes.into_iter().map(|(outcome, count)| {
        (vec![("outcome", outcome.to_owned())], ConstCounter::new(count.load(Ordering::Relaxed)))
    });
    out.series("walrus_transactions_total", "Transactions that this node has decided", rows);
    out.gauge("walrus_transactions_ongoing", "Transactions that are not decided yet", now.ongoing);
    out.gauge("walrus_transactions_completing", "Decided transactions that wait for their markers", now.completing);
    out.histograms(
        "walrus_transaction_completion_seconds",
        "Time from deciding a transaction until its markers are committed",
        [(Labels::new(), &counters.completion)],
    );

    out.gauge("walrus_transactional_ids", "Transactional ids that this node coordinates", now.ids);
    out.gauge("walrus_transaction_state_bytes", "Memory for transactional ids", now.bytes);
    out.gauge(
        "walrus_transaction_logs_damaged",
        "Transaction coordinators that have lost records",
        coordinators.damaged(),
    );

    let Unstable { records, stalled_for, .. } = unstable(log);
    out.gauge("walrus_unstable_records", "Records past the last stable offset of the partitions led here", records);
    out.gauge(
        "walrus_last_stable_offset_stalled_seconds",
        "Longest time for which one transaction has held back a partition led here",
        stalled_for.as_secs(),
    );
}

fn storage(out: &mut Scrape, broker: &BrokerMetrics, log: &Log) {
    out.gauge("walrus_disk_size_bytes", "Size of the data directory's device", log.store().total_bytes());
    out.gauge("walrus_disk_free_bytes", "Free space on the data directory's device", broker.free_bytes);
    out.gauge(
        "walrus_disk_write_blocked",
        "1 if this node's disk rejects writes",
        u64::from(broker.disk_write_blocked),
    );
    out.gauge(
        "walrus_writeback_backlog_bytes",
        "Page-cache records not yet written to the device",
        broker.writeback_backlog_bytes,
    );
    out.counter("walrus_reused_files_total", "Segments that overwrote an expired file", log.store().reused_files());
    out.counter(
        "walrus_direct_write_bytes_total",
        "Synced records that were written past the page cache",
        log.store().health().direct_bytes.load(Ordering::Relaxed),
    );
    out.gauge(
        "walrus_unreadable_replicas",
        "Replicas of open segments that this node cannot read",
        broker.unreadable_replicas,
    );

    let health = log.store().health();
    let kind = |kind: &str| vec![("kind", kind.to_owned())];
    let fsyncs = [(kind("write"), &health.synced_writes), (kind("background"), &health.background_fsyncs)];
    out.histograms("walrus_fsync_duration_seconds", "Time to make records durable", fsyncs);
    out.histograms(
        "walrus_rollover_duration_seconds",
        "Time from closing a segment until the next one has a leader",
        [(Labels::new(), log.rollover_durations())],
    );
}

fn job_failures(out: &mut Scrape, jobs: &Jobs) {
    let row = |kind: &JobKind| (vec![("kind", kind.name().to_owned())], ConstCounter::new(jobs.errors(*kind)));
    out.series("walrus_job_failures_total", "Attempts of background jobs that failed", JobKind::ALL.iter().map(row));
}

fn compaction(out: &mut Scrape, cleaner: &Cleaner, failures: u64) {
    let Counts { is_running, passes, input_bytes, read_bytes, written_bytes } = cleaner.counts();
    out.gauge(
        "walrus_compaction_dirty_bytes",
        "Sealed segments that compaction has not covered yet, in the partitions that this node leads",
        cleaner.dirty_bytes(),
    );
    out.gauge("walrus_compaction_running", "1 while this node compacts a partition", u64::from(is_running));
    out.counter("walrus_compaction_passes_total", "Compaction passes that this node completed", passes);
    out.counter("walrus_compaction_failures_total", "Compaction passes that ended with an error", failures);
    out.counter("walrus_compaction_input_bytes_total", "Size of the segments that compaction replaced", input_bytes);
    out.counter(
        "walrus_compaction_read_bytes_total",
        "Records that compaction read to map or to copy them",
        read_bytes,
    );
    out.counter(
        "walrus_compaction_written_bytes_total",
        "Records that compaction wrote, for one replica",
        written_bytes,
    );
}

fn raft(out: &mut Scrape, raft: &RaftMetrics) {
    out.gauge("walrus_raft_term", "Raft term", raft.current_term);
    out.gauge("walrus_raft_last_log_index", "Last index of the Raft log", raft.last_log_index);
    out.gauge("walrus_raft_last_applied_index", "Last applied Raft log index", raft.last_applied.map(|id| id.index));
    let voters = || raft.membership_config.voter_ids();
    out.gauge("walrus_raft_voters", "Nodes that vote in Raft", voters().count() as u64);
    out.gauge("walrus_raft_is_voter", "1 if this node votes in Raft", u64::from(voters().any(|id| id == raft.id)));
    out.gauge("walrus_raft_is_leader", "1 on the Raft leader", u64::from(raft.current_leader == Some(raft.id)));
}

fn memory(out: &mut Scrape, broker: &BrokerMetrics) {
    out.gauge("walrus_connection_buffer_bytes", "Memory for requests and replies", broker.connection_buffer_bytes);
    out.gauge("walrus_read_ahead_bytes", "Memory for records that cursors have read ahead", broker.read_ahead_bytes);
    out.gauge(
        "walrus_fetch_state_bytes",
        "Memory for the partitions that Kafka consumers follow",
        broker.fetch_state_bytes,
    );
    out.gauge("walrus_memory_limit_bytes", "Memory from which all budgets derive", broker.report.memory_limit_bytes);
    out.gauge("walrus_producer_state_bytes", "Memory for idempotent producer state", broker.producer_state_bytes);
    out.counter("walrus_producers_evicted_total", "Recently active producers evicted", broker.producers_evicted);
    out.gauge("walrus_group_state_bytes", "Memory for Kafka groups and committed offsets", broker.group_state_bytes);
    out.gauge("walrus_group_member_bytes", "Memory for members of Kafka groups", broker.group_member_bytes);
}

/// Adds the progress of balancing.
fn balance(out: &mut Scrape, me: NodeId, broker: &BrokerMetrics) {
    let BrokerMetrics { balance, report, .. } = broker;
    let disk = balance.nodes.iter().find(|share| share.node == me).map_or_default(|share| share.disk);
    out.series(
        "walrus_pressure_ratio",
        "How close this node is to slowing its writers or to running out of space",
        std::iter::once((Labels::new(), ConstGauge::new(f64::from(report.pressure.percent()) / 100.0))),
    );
    let handovers = HandoverCause::ALL.into_iter().map(|cause| {
        (
            vec![("cause", cause.name().to_owned())],
            ConstCounter::new(report.handovers.get(&cause).copied().unwrap_or(0)),
        )
    });
    out.series("walrus_balance_handovers_total", "Segments that this node ended early on request", handovers);
    out.counter("walrus_balance_moved_bytes_total", "Sealed segments moved to this node", balance.moved_bytes);
    out.gauge("walrus_balance_incoming_bytes", "Sealed segments yet to move to this node", disk.incoming_bytes);
    out.gauge("walrus_stored_bytes", "Sealed segments that this node stores", disk.stored_bytes);
    out.gauge(
        "walrus_rack_exposed_segments",
        "Segments with a write quorum in one rack",
        balance.rack_exposed_segments,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rendered(add: impl FnOnce(&mut Scrape)) -> String {
        let (mut out, mut text) = (Scrape::default(), String::new());
        add(&mut out);
        encode(&mut text, &out.0).expect("is encoded");
        text
    }

    #[test]
    fn values_have_base_units_and_missing_ones_have_no_sample() {
        let text = rendered(|out| node(out, &BrokerMetrics { uptime_ms: 750, ..BrokerMetrics::default() }));
        assert!(text.contains("# TYPE walrus_uptime_seconds gauge\nwalrus_uptime_seconds 0.75\n"), "{text}");
        assert!(!text.contains("\nwalrus_lease_remaining_seconds"), "{text}");
    }

    #[test]
    fn group_names_are_escaped() {
        let row = GroupRow {
            group: "a\"b\\c\n".to_owned(),
            topic: "t".to_owned(),
            members: 2,
            lag: 7,
            ..GroupRow::default()
        };
        let text = rendered(|out| groups::lags(out, &[row]));
        assert!(text.contains(r#"walrus_group_lag{group="a\"b\\c\n",topic="t"} 7"#), "{text}");
        assert!(text.contains(r#"walrus_group_members{group="a\"b\\c\n",topic="t"} 2"#), "{text}");
    }
}
