//! `topic list` and `topic describe`.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Write};
use std::time::Duration;

use kafka_protocol::messages::BrokerId;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use serde::Serialize;
use walrus_client::protocol::status::{Condition, PartitionRow};
use walrus_common::collections::CollectOrdered;
use walrus_common::types::Offset;
use walrus_metadata::state::DURABILITY;

use super::settings::{self, CLEANUP_POLICY, FLUSH, RETENTION_BYTES, RETENTION_MS, Setting, Settings};
use crate::admin::partitions::{Disks, Partitions};
use crate::admin::transaction::load::{Open, open_in};
use crate::failure::Failure;
use crate::kafka::{Cluster, name_of};
use crate::output::table::{self, Table, or_dash, print_fields};
use crate::output::{Output, thousands};
use crate::session::Session;
use crate::units::{show_duration, show_size};

/// One row of `topic list`. The field names of these types are a public interface.
#[derive(Debug, Serialize)]
struct Summary {
    topic: String,
    internal: bool,
    partitions: usize,
    replicas: usize,
    records: u64,
    /// On disk, summed over the replicas. Unknown without Describe on the cluster.
    bytes: Option<u64>,
    /// In the bucket.
    remote_bytes: u64,
    cleanup_policy: Option<String>,
    /// False if the policy has `compact` but is not in effect yet.
    compacted: bool,
    retention_ms: Option<u64>,
    retention_bytes: Option<u64>,
    /// Unknown, like the retention, without `DescribeConfigs` on the topic.
    durability: Option<&'static str>,
}

#[derive(Debug, Serialize)]
struct PartitionDetails {
    partition: i32,
    leader: Option<i32>,
    replicas: Vec<i32>,
    in_sync: Vec<i32>,
    first_offset: Option<Offset>,
    next_offset: Option<Offset>,
    /// Absent for a partition that has never had a transaction.
    last_stable_offset: Option<Offset>,
    /// Absent unless the topic is compacted.
    compacted_offset: Option<Offset>,
    records: u64,
    bytes: Option<u64>,
    remote_bytes: u64,
    #[serde(skip)]
    condition: Option<Condition>,
}

#[derive(Debug, Serialize)]
struct Description {
    #[serde(flatten)]
    summary: Summary,
    settings: Settings,
    partition_details: Vec<PartitionDetails>,
    open_transactions: Vec<Open>,
    /// Absent unless the topic has `remote.storage.enable=true`, of its own or by default.
    tiering: Option<Tiering>,
}

#[derive(Debug, Serialize)]
struct Tiering {
    /// False with `remote.log.copy.disable=true`.
    offloads: bool,
    /// Absent if that limit evicts nothing.
    local_retention_ms: Option<u64>,
    local_retention_bytes: Option<u64>,
}

impl Tiering {
    fn new(settings: &Settings) -> Option<Self> {
        let has = |name: &str, word: &str| settings.get(name).is_some_and(|setting| setting.value.contains(word));
        let offloads = !has("remote.log.copy.disable", "true");
        let evicts = offloads && !has(CLEANUP_POLICY, "compact");
        let limit = |name: &str| settings.get(name).filter(|_| evicts).and_then(Setting::limit);
        has("remote.storage.enable", "true").then(|| Tiering {
            offloads,
            local_retention_ms: limit("local.retention.ms"),
            local_retention_bytes: limit("local.retention.bytes"),
        })
    }

    fn describe(&self) -> String {
        let limits = limits(self.local_retention_ms, self.local_retention_bytes);
        match (self.offloads, limits.is_empty()) {
            (false, _) => "paused".into(),
            (true, true) => "on; the disks keep all records".into(),
            (true, false) => format!("on; the disks keep {}", limits.join(" or ")),
        }
    }
}

/// Returns the limits of a retention in readable units.
fn limits(ms: Option<u64>, bytes: Option<u64>) -> Vec<String> {
    let time = ms.map(|ms| show_duration(Duration::from_millis(ms)));
    time.into_iter().chain(bytes.map(|bytes| format!("{} per partition", show_size(bytes)))).collect()
}

impl Summary {
    fn new(topic: &MetadataResponseTopic, rows: &[PartitionDetails], settings: Option<&Settings>) -> Self {
        let cleanup_policy = settings.and_then(|all| all.get(CLEANUP_POLICY)).map(|policy| policy.value.clone());
        let deletes = cleanup_policy.as_ref().is_none_or(|policy| policy.contains("delete"));
        let limit = |name| settings.filter(|_| deletes)?.get(name).and_then(Setting::limit);
        Summary {
            topic: name_of(topic).into(),
            internal: topic.is_internal,
            partitions: rows.len(),
            // A partition that is degraded or being reassigned lists further nodes.
            replicas: rows.iter().map(|row| row.replicas.len()).min().unwrap_or(0),
            records: rows.iter().map(|row| row.records).sum(),
            bytes: rows.iter().map(|row| row.bytes).sum(),
            remote_bytes: rows.iter().map(|row| row.remote_bytes).sum(),
            cleanup_policy,
            compacted: rows.iter().any(|row| row.compacted_offset.is_some()),
            retention_ms: limit(RETENTION_MS),
            retention_bytes: limit(RETENTION_BYTES),
            durability: settings.map(|all| if settings::is_synced(all) { "synced" } else { "page-cache" }),
        }
    }

    fn retention(&self) -> String {
        if self.durability.is_none() {
            return "-".into();
        }
        let limits = limits(self.retention_ms, self.retention_bytes);
        match (self.compacted, limits.is_empty()) {
            (false, true) => "unlimited".into(),
            (false, false) => limits.join(" or "),
            (true, true) => "compacted".into(),
            (true, false) => format!("compacted, {}", limits.join(" or ")),
        }
    }
}

fn rows(
    topic: &MetadataResponseTopic,
    all: &Partitions,
    sizes: Option<&HashMap<(&str, i32), u64>>,
) -> Vec<PartitionDetails> {
    let ids = |nodes: &[BrokerId]| nodes.iter().map(|node| node.0).collect();
    let rows = topic.partitions.iter().map(|partition| {
        let index = partition.partition_index;
        let offsets = all.get(name_of(topic), index);
        PartitionDetails {
            partition: index,
            leader: Some(partition.leader_id.0).filter(|leader| *leader >= 0),
            replicas: ids(&partition.replica_nodes),
            in_sync: ids(&partition.isr_nodes),
            first_offset: offsets.map(|it| it.first_offset),
            next_offset: offsets.map(|it| it.next_offset),
            last_stable_offset: offsets.and_then(|it| it.last_stable_offset),
            compacted_offset: offsets.and_then(|it| it.compacted_offset),
            records: offsets.map_or(0, |it| it.records_from(it.first_offset)),
            remote_bytes: offsets.map_or(0, |it| it.remote_bytes),
            condition: offsets.map(PartitionRow::condition),
            bytes: sizes.map(|sizes| sizes.get(&(name_of(topic), index)).copied().unwrap_or(0)),
        }
    });
    rows.collect()
}

pub(super) fn list(session: &mut Session, internal: bool) -> Result<(), Failure> {
    let mut cluster = Cluster::connect(&session.config)?;
    let metadata = cluster.metadata(None)?;
    let topics: BTreeMap<&str, &MetadataResponseTopic> = metadata
        .topics
        .iter()
        .filter(|topic| internal || !topic.is_internal)
        .map(|it| (name_of(it), it))
        .collect_ordered();

    let names: Vec<&str> = topics.keys().copied().collect();
    let shown = [CLEANUP_POLICY, RETENTION_MS, RETENTION_BYTES, FLUSH[0], FLUSH[1], DURABILITY];
    let settings = settings::load(&mut cluster, &names, Some(&shown))?;
    let disks = Disks::load(&mut cluster, metadata.brokers.iter().map(|node| node.node_id.0), &session.output);
    let partitions = Partitions::load(session)?;
    let sizes = disks.bytes_by_partition();
    let summaries: Vec<Summary> = topics
        .iter()
        .filter_map(|(name, topic)| {
            Some(Summary::new(topic, &rows(topic, &partitions, sizes.as_ref()), settings.get(*name)?.as_ref()))
        })
        .collect();

    let output = &session.output;
    partitions.warn_if_unavailable(output, |topic| topics.contains_key(topic));
    partitions.warn_of_mirrors(output, |topic| topics.contains_key(topic));
    if output.is_json() {
        return Ok(output.json(&summaries)?);
    }
    if summaries.is_empty() {
        output.note("no topics yet; `topic create <name>` creates one");
        return Ok(());
    }

    let is_tiered = summaries.iter().any(|it| it.remote_bytes > 0);
    let mut columns = vec!["TOPIC", ">PARTITIONS", ">REPLICAS", ">RECORDS", ">SIZE"];
    if is_tiered {
        columns.push(">BUCKET");
    }
    columns.extend(["DURABILITY", "RETENTION"]);

    let mut table = Table::new(&columns);
    for it in &summaries {
        let mut cells = vec![it.topic.clone(), it.partitions.to_string(), it.replicas.to_string()];
        cells.extend([thousands(it.records), or_dash(it.bytes.map(show_size))]);
        if is_tiered {
            cells.push(show_size(it.remote_bytes));
        }
        cells.extend([or_dash(it.durability), it.retention()]);
        table.row(&cells);
    }
    Ok(table.print(output)?)
}

pub(super) fn describe(session: &mut Session, topic: &str, all_settings: bool) -> Result<(), Failure> {
    let mut cluster = Cluster::connect(&session.config)?;
    let described = cluster.topic(topic)?;
    let mut settings = settings::load_one(&mut cluster, topic)?;
    let nodes = cluster.metadata(Some(&[]))?.brokers;
    let disks = Disks::load(&mut cluster, nodes.iter().map(|node| node.node_id.0), &session.output);
    let partitions = Partitions::load(session)?;
    partitions.warn_if_unavailable(&session.output, |name| name == topic);
    partitions.warn_of_mirrors(&session.output, |name| name == topic);
    let partition_details = rows(&described, &partitions, disks.bytes_by_partition().as_ref());
    let summary = Summary::new(&described, &partition_details, Some(&settings));
    if !summary.compacted && summary.cleanup_policy.as_ref().is_some_and(|policy| policy.contains("compact")) {
        session.output.note(&format!("`{topic}` is not compacted yet; set the topic's cleanup.policy again"));
    }
    let tiering = Tiering::new(&settings);
    settings.retain(|_, setting| all_settings || setting.source == "topic");
    let open_transactions = open_in(&mut cluster, topic, &partitions.unstable(topic)).unwrap_or_else(|error| {
        session.output.note(&format!("the open transactions are not shown: {error}"));
        Vec::new()
    });
    let description = Description { summary, settings, partition_details, open_transactions, tiering };
    Ok(if session.output.is_json() { session.output.json(&description) } else { description.print(&session.output) }?)
}

impl Description {
    fn print(&self, output: &Output) -> io::Result<()> {
        let summary = &self.summary;
        let mut fields = vec![
            ("TOPIC", summary.topic.clone()),
            ("PARTITIONS", summary.partitions.to_string()),
            ("REPLICAS", summary.replicas.to_string()),
            ("RECORDS", thousands(summary.records)),
            ("SIZE", or_dash(summary.bytes.map(|bytes| format!("{} on all replicas", show_size(bytes))))),
        ];
        let is_tiered = self.tiering.is_some() || summary.remote_bytes > 0;
        if is_tiered {
            fields.push(("BUCKET", show_size(summary.remote_bytes)));
        }
        fields.extend([("RETENTION", summary.retention()), ("DURABILITY", or_dash(summary.durability))]);
        fields.extend(self.tiering.as_ref().map(|tiering| ("TIERING", tiering.describe())));
        print_fields(output, &fields)?;

        if !self.settings.is_empty() {
            let mut table = Table::new(&["SETTING", "VALUE", "SOURCE"]);
            for (name, setting) in &self.settings {
                let readable = setting.with_unit(name).map_or_default(|text| format!(" ({text})"));
                table.row(&[name.clone(), format!("{}{readable}", setting.value), setting.source.into()]);
            }
            writeln!(io::stdout())?;
            table.print(output)?;
        }

        writeln!(io::stdout())?;
        self.partition_table(is_tiered).print(output)?;
        if self.open_transactions.is_empty() { Ok(()) } else { self.print_transactions(output) }
    }

    fn partition_table(&self, is_tiered: bool) -> Table {
        let is_compacted = self.summary.compacted;
        let mut columns = vec![">PARTITION", ">LEADER", "REPLICAS", "IN-SYNC", ">FIRST"];
        if is_compacted {
            columns.push(">COMPACTED-TO");
        }
        columns.extend([">NEXT", ">RECORDS", ">SIZE"]);
        if is_tiered {
            columns.push(">BUCKET");
        }
        columns.push("");

        let mut table = Table::new(&columns);
        for row in &self.partition_details {
            let problem = match row.condition {
                Some(Condition::Unavailable) => "unavailable",
                Some(Condition::UnderReplicated) => "under-replicated",
                Some(Condition::Healthy) | None => "",
            };
            let mut cells = vec![
                row.partition.to_string(),
                or_dash(row.leader),
                table::list(&row.replicas),
                table::list(&row.in_sync),
                or_dash(row.first_offset),
            ];
            if is_compacted {
                cells.push(or_dash(row.compacted_offset));
            }
            let size = or_dash(row.bytes.map(show_size));
            cells.extend([or_dash(row.next_offset), thousands(row.records), size]);
            if is_tiered {
                cells.push(show_size(row.remote_bytes));
            }
            cells.push(problem.into());
            table.row(&cells);
        }
        table
    }

    fn print_transactions(&self, output: &Output) -> io::Result<()> {
        let mut table = Table::new(&[">PARTITION", ">LAST-STABLE", ">OPEN-TRANSACTION-FROM", ">PRODUCER"]);
        for open in &self.open_transactions {
            let row = self.partition_details.iter().find(|row| row.partition == open.partition);
            let stable = or_dash(row.and_then(|row| row.last_stable_offset));
            table.row(&[
                open.partition.to_string(),
                stable,
                open.first_offset.to_string(),
                open.producer_id.to_string(),
            ]);
        }
        writeln!(io::stdout())?;
        table.print(output)
    }
}
