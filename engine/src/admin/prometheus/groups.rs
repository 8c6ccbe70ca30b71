//! The metrics of the consumer groups and share groups that this node coordinates.

use std::cmp::Reverse;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use walrus_broker::Broker;
use walrus_client::protocol::share_group::Unfinished;
use walrus_client::protocol::status::GroupRow;
use walrus_common::collections::SortCold;
use walrus_context::access::Session;
use walrus_coordinators::groups::share::{Outcomes, SharePartitionDescription};

use super::{Labels, Scrape};
use crate::admin::{shows_group, shows_topic};

/// Maximum number of pairs of share group and topic in a scrape.
const SHARE_TOPICS_MAX: usize = 1000;

pub(super) fn counts(out: &mut Scrape, broker: &Broker) {
    let counts = broker.groups.group_counts();
    let rows = counts.iter().map(|(&(group_type, state), &count)| {
        (vec![("type", group_type.name().to_owned()), ("state", state.to_owned())], ConstGauge::new(count))
    });
    out.series("walrus_groups", "Kafka groups that this node coordinates", rows);
}

/// Adds the lag and size of each group.
pub(super) fn lags(out: &mut Scrape, consumers: &[GroupRow]) {
    let gauge = |row: &GroupRow, value| (labels(&row.group, &row.topic), ConstGauge::new(value));
    // Omit a lag that is missing some of its partitions. The sum would drop just when the consumers of those partitions
    // are stuck.
    let lags = consumers.iter().filter(|row| !row.partial).map(|row| gauge(row, row.lag));
    out.series("walrus_group_lag", "Records that a group has not read yet, or a share group has not finished", lags);
    out.series("walrus_group_members", "Members of a group", consumers.iter().map(|row| gauge(row, row.members)));
    let ages = consumers
        .iter()
        .filter_map(|row| Some((labels(&row.group, &row.topic), ConstGauge::new(row.lag_ms? as f64 / 1000.0))));
    out.series("walrus_group_lag_seconds", "Age of the oldest record in a group's lag, by its timestamp", ages);
}

/// What a share group has in all partitions of one topic.
#[derive(Default)]
struct ShareTopic {
    labels: Labels,
    unfinished: Unfinished,
    outcomes: Outcomes,
    oldest_lock_ms: u64,
}

impl ShareTopic {
    fn of(group: &str, topic: &str, partitions: &[SharePartitionDescription]) -> Self {
        let mut sum = ShareTopic { labels: labels(group, topic), ..ShareTopic::default() };
        for partition in partitions {
            sum.unfinished.available += partition.available;
            sum.unfinished.locked += partition.locked;
            sum.unfinished.dead += partition.dead;
            sum.outcomes += partition.outcomes;
            sum.oldest_lock_ms = sum.oldest_lock_ms.max(partition.oldest_lock_ms);
        }
        sum
    }

    fn labels_with(&self, name: &'static str, value: &str) -> Labels {
        [&self.labels[..], &[(name, value.to_owned())]].concat()
    }
}

fn labels(group: &str, topic: &str) -> Labels {
    vec![("group", group.to_owned()), ("topic", topic.to_owned())]
}

pub(super) fn share_groups(out: &mut Scrape, broker: &Broker, session: &Session) {
    let mut rows = Vec::new();
    for group in broker.groups.share_groups().iter().filter(|group| shows_group(session, &group.group)) {
        let shown = group.topics().filter(|(topic, _)| shows_topic(session, topic));
        rows.extend(shown.map(|(topic, partitions)| ShareTopic::of(&group.group, topic, partitions)));
    }
    // Sort the groups with dead records first, so that the limit cannot hide one from the alert on dead letters.
    rows.sort_cold_by_key(|row| Reverse((row.unfinished.dead, row.unfinished.available + row.unfinished.locked)));
    rows.truncate(SHARE_TOPICS_MAX);
    let unfinished = rows.iter().flat_map(|row| {
        let Unfinished { available, locked, dead } = row.unfinished;
        let states = [("available", available), ("locked", locked), ("dead", dead)];
        states.into_iter().map(|(state, count)| (row.labels_with("state", state), ConstGauge::new(count)))
    });
    out.series(
        "walrus_share_unfinished_records",
        "Records that a share group has delivered but not finished",
        unfinished,
    );
    let outcomes = rows.iter().flat_map(|row| {
        let Outcomes { accepted, released, rejected, expired, exhausted, .. } = row.outcomes;
        let outcomes = [
            ("accepted", accepted),
            ("released", released),
            ("rejected", rejected),
            ("expired", expired),
            ("exhausted", exhausted),
        ];
        outcomes.into_iter().map(|(outcome, count)| (row.labels_with("outcome", outcome), ConstCounter::new(count)))
    });
    out.series("walrus_share_outcomes_total", "How the deliveries of a share group have ended", outcomes);
    let ages = rows.iter().map(|row| (row.labels.clone(), ConstGauge::new(row.oldest_lock_ms as f64 / 1000.0)));
    out.series("walrus_share_oldest_lock_age_seconds", "Time since the oldest lock was taken or renewed, or 0", ages);
    let failures = rows.iter().map(|row| (row.labels.clone(), ConstCounter::new(row.outcomes.failed_dead_letters)));
    out.series("walrus_share_dead_letter_failures_total", "Failed attempts to write dead letters", failures);
    let bytes: usize = broker.groups.share_budgets().iter().map(|budget| budget.used()).sum();
    out.gauge("walrus_share_state_bytes", "Memory for share groups and their unfinished records", bytes as u64);
}
