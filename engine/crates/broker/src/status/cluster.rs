//! Collects the [`ClusterReport`], without visiting the healthy partitions unless a node is down.

use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::Serialize;
use walrus_client::protocol::metrics::BALANCE_DELAY_MAX;
use walrus_client::protocol::status::{Affected, ClusterReport, Contact, Member, NodeReport, Problem, problems};
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::{Durability, Exposure, NodeId};
use walrus_config::Config;
use walrus_context::access::{Operation, Resource, Session, topic_of};
use walrus_context::error::BrokerError;
use walrus_metadata::state::State;
use walrus_partitions::in_sync::ReplicaStates;
use walrus_raft::node_of;

use super::Status;
use super::peers::{Request, Response};

/// The reply to `CLUSTER status`.
#[derive(Serialize)]
pub struct Verdict {
    #[serde(flatten)]
    pub report: ClusterReport,
    pub problems: Vec<Problem>,
}

impl Verdict {
    /// Judges the cluster, without naming what `session` may not describe.
    pub fn of(mut report: ClusterReport, session: &Session) -> Self {
        report.redact(
            |partition| session.allows(Operation::Describe, topic_of(partition)),
            |group| session.allows(Operation::Describe, Resource::Group(group)),
        );
        Verdict { problems: problems(&report), report }
    }
}

/// What a scrape knows about the cluster.
pub struct Scraped {
    /// The cluster report, in which only this node's entry has a node report.
    pub report: ClusterReport,
    /// Number of partitions in which this node lacks records.
    pub lagging_partitions: u64,
}

impl Status {
    /// Handles `CLUSTER status`. Fails unless this node can catch up with the metadata.
    pub fn verdict<'a>(&'a self, session: &'a Session) -> BoxFuture<'a, Result<Verdict, BrokerError>> {
        Box::pin(async move {
            self.broker.context.metadata.catch_up().await?;
            let page_cache_topics = self.broker.context.metadata.view(page_cache_topics);
            Ok(Verdict::of(ClusterReport { page_cache_topics, ..self.cluster().await }, session))
        })
    }

    /// Asks every node for its report and for the state of its replicas.
    pub(crate) async fn cluster(&self) -> ClusterReport {
        let had_lease = self.broker.context.lease.is_valid();
        let (responses, states) = tokio::join!(self.ask(self.members(), Request::Node), self.replica_lag());
        let reports = responses.into_iter().filter_map(|(node_id, response)| match response {
            Response::Node(report) => Some((node_id, report)),
            _ => None,
        });
        self.combine(had_lease, &states, reports.collect_ordered(), &Contact::Silent)
    }

    /// Like [`Status::cluster`], but asks the other nodes only for the state of their replicas.
    pub async fn scraped(&self) -> Scraped {
        let context = &self.broker.context;
        let me = context.config.node_id;
        let had_lease = context.lease.is_valid();
        let states = self.replica_lag().await;
        let own = [(me, Box::new(self.node_report()))].collect_ordered();
        Scraped {
            report: self.combine(had_lease, &states, own, &Contact::NotAsked),
            lagging_partitions: context.metadata.view(|state| states.lagging_partitions(state, me).len() as u64),
        }
    }

    async fn replica_lag(&self) -> ReplicaStates {
        let me = self.broker.context.config.node_id;
        self.broker.replica_lag(|state| state.nodes.keys().copied().chain([me]).collect_ordered()).await
    }

    /// Builds the cluster report from the nodes' responses. A node that has reported on its replicas but is missing
    /// from `reports` gets the contact status `otherwise`.
    fn combine(
        &self,
        had_lease: bool,
        states: &ReplicaStates,
        mut reports: SmallMap<NodeId, Box<NodeReport>>,
        otherwise: &Contact,
    ) -> ClusterReport {
        let context = &self.broker.context;
        let voters = context.metadata.raft_metrics().membership_config.voter_ids().map(node_of).collect_ordered();
        let excluded = context.metadata.excluded_nodes();
        let failing_links = context.metadata.failing_links();
        let slow_nodes = context.metadata.slow_nodes();
        let half_open = context.metadata.is_half_open();
        // A node without a lease does not ask the others about their replicas, so the report is stale if the lease was
        // missing before or after the requests.
        let stale = !had_lease || !context.lease.is_valid();

        context.metadata.view(|state| {
            let nodes = state.nodes.iter().map(|(&node_id, node)| {
                let unreported = || if states.has_report(node_id) { otherwise.clone() } else { Contact::Down };
                let contact = reports.remove(&node_id).map_or_else(unreported, Contact::Reported);
                let is_awaited = !stale && contact == Contact::Down && !state.declared_dead.contains(&node_id);
                Member {
                    node_id,
                    min_level: node.levels.min,
                    max_level: node.levels.max,
                    leaving: state.leaving.contains(&node_id),
                    excluded: !stale && excluded.contains(&node_id),
                    contact,
                    only_copies: if is_awaited { state.only_copies(node_id).count() as u64 } else { 0 },
                    is_cut_off: false,
                }
            });
            let nodes: Vec<Member> = nodes.collect();
            let partitions = self.degraded.impaired(state, states);
            let exposure = exposure(state, &nodes, &context.config);
            ClusterReport {
                node_id: context.config.node_id,
                stale,
                level: state.level,
                voters,
                half_open,
                nodes,
                slow_nodes,
                failing_links,
                partitions,
                exposure,
                page_cache_topics: Affected::default(),
            }
        })
    }
}

fn page_cache_topics(state: &State) -> Affected {
    let mut topics = Affected::default();
    for (name, topic) in &state.topics {
        if topic.config.effective_durability() == Durability::PageCache {
            topics.add(|| name.clone());
        }
    }
    topics
}

/// Counts the segments that the balancer cannot spread over the racks. All nodes should have the same flags, so this
/// node's `config` stands for theirs.
fn exposure(state: &State, members: &[Member], config: &Config) -> Exposure {
    let is_balancing = Duration::from_millis(config.balance_delay_ms) <= BALANCE_DELAY_MAX;
    state.rack_exposure(|node_id, segment| {
        let Some(member) = members.iter().find(|member| member.node_id == node_id) else { return false };
        let is_saturated = member.report().is_some_and(|report| report.pressure.is_high());
        let takes_it = !segment.is_sealed() || (config.balance_bytes_per_second > 0 && !is_saturated);
        is_balancing && takes_it && member.contact != Contact::Down && !member.excluded && !member.leaving
    })
}
