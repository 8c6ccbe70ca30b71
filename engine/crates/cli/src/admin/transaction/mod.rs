//! `walrus-cli transaction`. The doc comments on the clap types are the `--help` text.
//!
//! A transaction is *orphaned* in a partition if it is open there and no coordinator will write its marker.

pub(crate) mod load;

use std::io::{self, Write};
use std::time::Duration;

use clap::Subcommand;
use kafka_protocol::messages::write_txn_markers_request::{WritableTxnMarker, WritableTxnMarkerTopic};
use kafka_protocol::messages::{InitProducerIdRequest, WriteTxnMarkersRequest};
use serde_json::json;

use self::load::{ONGOING, Open, Transaction};
use super::partitions::Partitions;
use super::position::Selection;
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, by_leader, check, text, topic_name};
use crate::output::count;
use crate::output::table::{self, Table, or_dash, print_fields};
use crate::session::Session;
use crate::units::{now_ms, show_duration, show_time};

/// A subcommand of `transaction`.
#[derive(Debug, Subcommand)]
pub(crate) enum TransactionCommand {
    /// List the open transactions, including orphaned ones that block a partition
    List {
        /// Also list the transactional ids that have no open transaction
        #[arg(long)]
        all: bool,
    },
    /// Show a transaction's state and partitions
    Describe {
        /// The producer's transactional id
        id: String,
    },
    /// Abort an open transaction and fence its producer
    Abort {
        /// The producer's transactional id
        #[arg(required_unless_present = "orphans")]
        id: Option<String>,
        /// Instead, abort the orphaned transactions in a topic such as orders, or in a partition such as orders/3
        #[arg(long, value_name = "TOPIC", value_parser = Selection::parse, conflicts_with = "id")]
        orphans: Option<Selection>,
    },
}

impl TransactionCommand {
    pub(crate) fn run(&self, session: &mut Session) -> Result<(), Failure> {
        let cluster = &mut Cluster::connect(&session.config)?;
        match self {
            TransactionCommand::List { all } => list(session, cluster, *all),
            TransactionCommand::Describe { id } => describe(session, cluster, id),
            TransactionCommand::Abort { orphans: Some(selection), .. } => abort_orphans(session, cluster, selection),
            TransactionCommand::Abort { id, .. } => abort(session, cluster, id.as_deref().expect("clap requires it")),
        }
    }
}

/// Returns the transactions that the coordinators know, and the orphans in the selected partitions.
fn survey(
    session: &mut Session,
    cluster: &mut Cluster,
    all: bool,
    only: Option<&Selection>,
    mut skipped: impl FnMut(&Session, KafkaError),
) -> Result<(Vec<Transaction>, Vec<Open>), Failure> {
    let partitions = Partitions::load(session)?;
    let mut orphans = load::open_everywhere(cluster, &partitions, only, |error| skipped(session, error));
    let known = load::transactions(cluster, all)?;
    orphans.retain(|open| !known.iter().any(|transaction| open.belongs_to(transaction)));
    if !orphans.is_empty() {
        // A transaction that has ended since the first listing is no longer listed either.
        let still_open = load::open_everywhere(cluster, &partitions, only, |error| skipped(session, error));
        orphans.retain(|open| still_open.contains(open));
    }
    Ok((known, orphans))
}

fn show_ms(ms: i64) -> String {
    show_duration(Duration::from_millis(ms.max(0) as u64))
}

/// Formats how long ago a transaction began, in whole seconds.
fn age(started_ms: i64) -> String {
    show_ms((now_ms() - started_ms) / 1000 * 1000)
}

fn list(session: &mut Session, cluster: &mut Cluster, all: bool) -> Result<(), Failure> {
    let skipped = |session: &Session, error| session.output.note(&format!("orphans may be missing: {error}"));
    let (known, orphans) = survey(session, cluster, all, None, skipped)?;

    let output = &session.output;
    if output.is_json() {
        return Ok(output.json(&json!({ "transactions": known, "orphans": orphans }))?);
    }
    if known.is_empty() && orphans.is_empty() {
        output.note(if all { "no transactional ids" } else { "no open transactions" });
        return Ok(());
    }

    let mut table = Table::new(&["TRANSACTIONAL-ID", "STATE", ">PRODUCER", ">AGE", ">TIMEOUT", "PARTITIONS"]);
    for it in &known {
        let partitions = match it.partitions.len() {
            0..=3 => table::list(&it.partitions),
            many => count(many as u64, "partition"),
        };
        table.row(&[
            it.transactional_id.clone(),
            it.state.clone(),
            it.producer_id.to_string(),
            or_dash(it.started_ms.map(age)),
            show_ms(it.timeout_ms.into()),
            partitions,
        ]);
    }
    for it in &orphans {
        let dash = || "-".to_owned();
        table.row(&[dash(), "Orphaned".into(), it.producer_id.to_string(), dash(), dash(), it.partition_name()]);
    }
    table.print(output)?;

    if !orphans.is_empty() {
        output.note(
            "no transactional id that you may describe owns the orphaned transactions; \
             `transaction abort --orphans <topic>` aborts them",
        );
    }
    Ok(())
}

fn describe(session: &mut Session, cluster: &mut Cluster, id: &str) -> Result<(), Failure> {
    let found = load::transaction(cluster, id)?;
    let output = &session.output;
    if output.is_json() {
        return Ok(output.json(&found)?);
    }

    let fields = [
        ("TRANSACTIONAL-ID", found.transactional_id),
        ("STATE", found.state),
        ("PRODUCER", found.producer_id.to_string()),
        ("EPOCH", found.producer_epoch.to_string()),
        ("STARTED", or_dash(found.started_ms.map(|ms| format!("{} ({} ago)", show_time(ms), age(ms))))),
        ("TIMEOUT", show_ms(found.timeout_ms.into())),
    ];
    print_fields(output, &fields)?;

    if found.partitions.is_empty() {
        return Ok(());
    }
    let mut table = Table::new(&["PARTITION"]);
    found.partitions.into_iter().for_each(|partition| table.row(&[partition]));
    writeln!(io::stdout())?;
    Ok(table.print(output)?)
}

fn abort(session: &Session, cluster: &mut Cluster, id: &str) -> Result<(), Failure> {
    let found = load::transaction(cluster, id)?;
    if found.state != ONGOING {
        return Err(Failure::Refused(format!(
            "`{id}` is in the state {}; only an {ONGOING} transaction can be aborted, and a decided one ends by itself",
            found.state
        )));
    }
    session.confirm(&format!("Abort the transaction of `{id}`? Its producer will fail and must be restarted."))?;
    // The coordinator aborts the transaction of an earlier instance when a new one starts.
    let request = InitProducerIdRequest::default()
        .with_transactional_id(Some(text(id).into()))
        .with_transaction_timeout_ms(found.timeout_ms);
    cluster.retry(|cluster| {
        let response = cluster.call_transaction_coordinator(id, &request)?;
        check(response.error_code, Some(&format!("failed to abort the transaction of `{id}`")))
    })?;
    let message = format!("fenced the producer of `{id}` and aborted what it had not committed");
    Ok(session.output.done(json!({ "transactional_id": id }), &message)?)
}

fn abort_orphans(session: &mut Session, cluster: &mut Cluster, selection: &Selection) -> Result<(), Failure> {
    by_leader(&cluster.topic(&selection.topic)?, selection.partition)?;
    let mut failure = None;
    let (_, orphans) = survey(session, cluster, false, Some(selection), |_, error| failure = Some(error))?;
    failure.map_or(Ok(()), Err)?;
    let what = format!("{} in `{selection}`", count(orphans.len() as u64, "orphaned transaction"));
    if !orphans.is_empty() {
        session.confirm(&format!("Abort {what}? Other partitions may have committed the same transactions."))?;
    }
    for orphan in &orphans {
        cluster.retry(|cluster| write_abort_marker(cluster, orphan))?;
    }
    Ok(session.output.done(json!({ "aborted": orphans }), &format!("aborted {what}"))?)
}

fn write_abort_marker(cluster: &mut Cluster, orphan: &Open) -> Result<(), KafkaError> {
    // An earlier attempt may have succeeded, and the producer may have begun another transaction since.
    if !load::open_in(cluster, &orphan.topic, &[orphan.partition])?.contains(orphan) {
        return Ok(());
    }
    let failed =
        format!("failed to abort the transaction of producer {} in `{}`", orphan.producer_id, orphan.partition_name());
    for (leader, led) in by_leader(&cluster.try_topic(&orphan.topic)?, [orphan.partition])? {
        let topic = WritableTxnMarkerTopic::default().with_name(topic_name(&orphan.topic)).with_partition_indexes(led);
        let marker = WritableTxnMarker::default()
            .with_producer_id(orphan.producer_id.into())
            .with_producer_epoch(orphan.producer_epoch)
            .with_transaction_result(false)
            .with_topics(vec![topic]);
        let response = cluster.call(To::Node(leader), &WriteTxnMarkersRequest::default().with_markers(vec![marker]))?;
        let mut results = response.markers.iter().flat_map(|marker| &marker.topics).flat_map(|topic| &topic.partitions);
        results.try_for_each(|result| check(result.error_code, Some(&failed)))?;
    }
    Ok(())
}
