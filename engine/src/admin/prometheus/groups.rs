//! The metrics of the consumer groups and share groups that this node coordinates.

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use walrus_client::protocol::metrics::GroupLag;

use super::Scrape;
use crate::broker::Broker;

pub(super) fn counts(out: &mut Scrape, broker: &Broker) {
    let counts = broker.groups.group_counts();
    let rows = counts.iter().map(|(&(group_type, state), &count)| {
        (vec![("type", group_type.name().to_owned()), ("state", state.to_owned())], ConstGauge::new(count))
    });
    out.series("walrus_groups", "Kafka groups that this node coordinates", rows);
}

/// Adds the lag and size of each group.
pub(super) fn lags(out: &mut Scrape, consumers: &[GroupLag]) {
    let mut gauge = |name, help, value: fn(&GroupLag) -> u64| {
        let labels = |row: &GroupLag| vec![("group", row.group.clone()), ("topic", row.topic.clone())];
        out.series(name, help, consumers.iter().map(|row| (labels(row), ConstGauge::new(value(row)))));
    };
    gauge("walrus_group_lag", "Records that a group has not read yet, or a share group has not finished", |row| {
        row.lag
    });
    gauge("walrus_group_members", "Members of a group", |row| row.members);
}
