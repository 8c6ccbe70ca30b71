//! The metrics of partitions, recoveries, changes of leader, and the links to followers.

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use walrus_broker::status::cluster::Scraped;
use walrus_client::protocol::metrics::{BrokerMetrics, PeerLink};
use walrus_client::protocol::status::{ClusterReport, Contact, ImpairedPartitions};
use walrus_common::causes::{LeaderChangeCause, RecoveryCause};

use super::Scrape;

pub(super) fn partitions(out: &mut Scrape, broker: &BrokerMetrics, cluster: &Scraped) {
    let ClusterReport { stale, nodes, partitions, .. } = &cluster.report;
    let ImpairedPartitions { unavailable, under_replicated, .. } = partitions;
    let down = nodes.iter().filter(|member| !stale && member.contact == Contact::Down).count() as u64;
    out.gauge("walrus_topics", "Topics in the cluster", broker.topics);
    out.gauge("walrus_partitions", "Partitions in the cluster", broker.partitions);
    out.gauge("walrus_segments", "Segments in the cluster", broker.segments);
    out.gauge("walrus_leader_partitions", "Partitions that this node leads", broker.leader_partitions);
    out.gauge(
        "walrus_leaderless_partitions",
        "Partitions that are unavailable, because they have no reachable leader or no in-sync replica",
        (!stale).then_some(unavailable.count),
    );
    out.gauge(
        "walrus_under_replicated_partitions",
        "Partitions with fewer in-sync replicas than they should have, and the unavailable ones",
        under_replicated.count + unavailable.count,
    );
    out.gauge("walrus_under_replicated_segments", "Segments with too few replicas", broker.under_replicated_segments);
    out.gauge("walrus_lagging_partitions", "Partitions in which this node lacks records", cluster.lagging_partitions);
    out.gauge("walrus_unreachable_nodes", "Cluster members that this node cannot reach", down);
    out.gauge(
        "walrus_data_loss_events",
        "Events in which acknowledged records were or may have been lost",
        broker.data_loss_events,
    );
}

pub(super) fn causes_and_links(out: &mut Scrape, broker: &BrokerMetrics) {
    let by_cause = |name: &str, count: Option<&u64>| {
        (vec![("cause", name.to_owned())], ConstCounter::new(count.copied().unwrap_or(0)))
    };
    let rows = RecoveryCause::ALL.iter().map(|cause| by_cause(cause.name(), broker.recoveries.get(cause)));
    out.series("walrus_recoveries_total", "Open segments whose recovery has begun on this node", rows);
    let rows = LeaderChangeCause::ALL.iter().map(|cause| by_cause(cause.name(), broker.leader_changes.get(cause)));
    out.series("walrus_leader_changes_total", "Times that this node has taken over a partition from another", rows);

    let labels = |link: &PeerLink| vec![("peer", link.node_id.to_string())];
    let round_trip = |link: &PeerLink| Some((labels(link), ConstGauge::new(link.round_trip_us? as f64 / 1e6)));
    let rows = broker.peers.iter().filter_map(round_trip);
    out.series("walrus_peer_round_trip_seconds", "Round trip of the replication stream to each `peer`, on Linux", rows);
    let rows = broker.peers.iter().map(|link| (labels(link), ConstGauge::new(link.queued_bytes)));
    out.series("walrus_peer_queued_bytes", "Bytes in that stream which the `peer` has not received yet", rows);
}
