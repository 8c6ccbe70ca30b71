//! Handles the requests that create, change and delete topics.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::{NodeId, Offset, PARTITIONS_MAX, PartitionId, REPLICAS_DEFAULT, Rotation, TopicSettings};
use walrus_config::Config;
use walrus_context::access::{Operation, Session, audit, topic_of};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_coordinators::groups::GroupError;
use walrus_coordinators::internal_topic::{GROUPS, TRANSACTIONS, is_internal};
use walrus_metadata::state::{
    AppendRules, Command, ConfigChange, Outcome, PartitionInfo, Phase, Placement, SEGMENT_BYTES, SettingValues, State,
    TopicConfig,
};
use walrus_partitions::partition::Offsets;
use walrus_partitions::producer_replay;
use walrus_partitions::rpc::call;
use walrus_partitions::rpc::messages::{ReplicaRequest, ReplicaResponse};
use walrus_raft::lease;

use super::mutation_limits::cost_of_settings;
use super::settings::{self, Change};
use super::{Broker, topic_names};

/// Like [`register`], on behalf of a client. The client needs Create, or Describe if the topic exists.
pub async fn register_for(
    broker: &Broker,
    session: &Session,
    name: &str,
    settings: TopicSettings,
) -> Result<(), BrokerError> {
    let topic = topic_of(name);
    if !session.may_create(topic.name()) && session.allows(Operation::Describe, topic) {
        broker.log.catch_up().await?;
        if broker.log.partitions().get(name).is_some() {
            return check_settings(broker, name, settings);
        }
    }
    session.require_create(topic.name())?;
    if let Err(rejection) = broker.check_segment_limits(session, settings) {
        // The client may not create a topic with such small segments. Succeed anyway if it exists with these settings:
        // applications register their topics at every start, including those that an administrator has created.
        broker.log.catch_up().await?;
        return broker.log.partitions().get(name).ok_or(rejection).and_then(|_| check_settings(broker, name, settings));
    }
    let registered = register_as(broker, session.owner(), name, settings).await;
    if registered != Ok(false) {
        audit::outcome(session, "created a topic", name, &registered);
    }
    registered.map(drop)
}

/// Creates a topic that a Kafka client has asked about, with the default settings.
pub async fn auto_create(broker: &Broker, session: &Session, name: &str) -> Result<(), BrokerError> {
    let settings =
        TopicSettings { partitions: Some(broker.context.config.kafka_partitions), ..TopicSettings::default() };
    let settings = broker.setting_defaults().for_kafka(settings);
    register_for(broker, session, name, settings).await
}

/// Creates a topic and returns true, or checks that the existing one has the given settings. `Ok` guarantees that the
/// topic exists, so a topic found in the local metadata is confirmed by catching up first.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) async fn register(broker: &Broker, name: &str, settings: TopicSettings) -> Result<bool, BrokerError> {
    register_as(broker, None, name, settings).await
}

async fn register_as(
    broker: &Broker,
    user: Option<&str>,
    name: &str,
    settings: TopicSettings,
) -> Result<bool, BrokerError> {
    reject_reserved(name)?;
    // The internal topic always gets its own settings, because its partition count determines each group's coordinator.
    let settings = if name == GROUPS.name { GROUPS.settings(&broker.context) } else { settings };

    if broker.log.partitions().get(name).is_some() {
        broker.log.catch_up().await?;
        if broker.log.partitions().get(name).is_some() {
            return check_settings(broker, name, settings).map(|()| false);
        }
    }

    if settings.partitions.is_some_and(|partitions| partitions > PARTITIONS_MAX) {
        let text = format!("a topic can have at most {PARTITIONS_MAX} partitions");
        return Err(BrokerError::new(ErrorKind::BadRequest, text));
    }
    if name.contains('/') {
        return Err(BrokerError::new(
            ErrorKind::BadRequest,
            format!("partition {name} does not exist, and REGISTER cannot add partitions"),
        ));
    }
    if matches!(name, "." | "..") {
        return Err(BrokerError::new(
            ErrorKind::BadRequest,
            "a topic cannot be called `.` or `..`; choose another name",
        ));
    }

    let config = if name == GROUPS.name {
        config_of(&broker.context.config, settings)
    } else {
        TopicConfig { owner: user.map(str::to_owned), ..broker.setting_defaults().new_topic(settings) }
    };
    let is_new = propose_creation(broker, name, config).await?;
    if is_new { Ok(true) } else { check_settings(broker, name, settings).map(|()| false) }
}

/// Creates a topic with Kafka's settings, or only validates the request. Unlike [`register`], this fails if the topic
/// exists. Returns the config that the topic has or would have.
pub async fn create(
    broker: &Broker,
    user: Option<&str>,
    name: &str,
    settings: TopicSettings,
    changes: &[Change<'_>],
    validate_only: bool,
) -> Result<TopicConfig, BrokerError> {
    reject_reserved(name)?;
    let node = &broker.context.config;
    broker.log.catch_up().await?;

    let defaults = broker.setting_defaults();
    let requested = defaults.create(defaults.for_kafka(settings), changes)?;
    let requested = TopicConfig { owner: user.map(str::to_owned), ..requested };
    if is_internal(name) {
        settings::tiering::check_internal(name, &requested)?;
    }
    settings::tiering::check_store(broker, None, &requested).await?;
    let config = if name == GROUPS.name { config_of(node, GROUPS.settings(&broker.context)) } else { requested };

    let exists = || BrokerError::new(ErrorKind::TopicExists, format!("topic {name} already exists"));
    if broker.log.partitions().get(name).is_some() {
        return Err(exists());
    }
    if validate_only {
        if name != GROUPS.name {
            broker.context.metadata.view(|state| topic_names::check_new(name, &state.topics))?;
            broker.partition_limit.check(&broker.log, config.owner.as_deref(), config.partitions).await?;
        }
    } else if !propose_creation(broker, name, config.clone()).await? {
        // Usually another request has created the topic. In rare cases this request's own proposal has arrived twice.
        // The client then gets the same error as after a retry in Kafka.
        return Err(exists());
    }
    Ok(config)
}

impl Broker {
    /// Creates `__consumer_offsets` on first use.
    pub async fn create_offsets_topic(&self) -> Result<(), GroupError> {
        if self.log.partitions().get(GROUPS.name).is_none() {
            let made = register(self, GROUPS.name, GROUPS.settings(&self.context)).await;
            if made.is_err_and(|rejection| rejection.kind != ErrorKind::TopicExists) {
                return Err(GroupError::NoCoordinator);
            }
        }
        Ok(())
    }
}

/// Creates the transaction coordinators' internal topic, unless it exists. Clients cannot create it themselves.
pub async fn create_transaction_log(broker: &Broker) -> Result<(), BrokerError> {
    let config = config_of(&broker.context.config, TRANSACTIONS.settings(&broker.context));
    propose_creation(broker, TRANSACTIONS.name, config).await.map(drop)
}

fn reject_reserved(name: &str) -> Result<(), BrokerError> {
    if name == TRANSACTIONS.name { reject_internal(name) } else { Ok(()) }
}

/// Creates a topic, and returns false if one with this name exists.
pub(crate) async fn propose_creation(broker: &Broker, name: &str, config: TopicConfig) -> Result<bool, BrokerError> {
    // Consumer groups and transactions must work in a cluster that is at its limit.
    let is_exempt = is_internal(name);
    if !is_exempt {
        broker.context.metadata.view(|state| topic_names::check_new(name, &state.topics))?;
        broker.admit_partitions(config.owner.as_deref(), config.partitions).await?;
    }
    let _reserved = if is_exempt {
        None
    } else {
        Some(broker.partition_limit.reserve(&broker.log, config.owner.as_deref(), config.partitions).await?)
    };

    let command = Command::CreateTopic {
        name: name.to_owned(),
        config,
        placement: Placement::default(),
        others: Vec::new(),
        at_ms: now_ms(),
    };
    let outcome = broker.context.metadata.propose(command).await?;
    // Wait even if another request created the topic first, because this node may not have opened it yet.
    broker.log.wait_reconciled().await;
    Ok(matches!(outcome, Outcome::Created(_)))
}

/// Checks that the limits allow `count` more partitions of an existing topic, without creating them.
pub async fn check_partition_limit(broker: &Broker, name: &str, count: u32) -> Result<(), BrokerError> {
    let owner = broker.log.partitions().get(name).and_then(|topic| topic.config().owner.clone());
    broker.partition_limit.check(&broker.log, owner.as_deref(), count).await
}

/// Builds a topic's config from `settings`, with this node's defaults for the missing values, but not the cluster's.
pub(crate) fn config_of(node: &Config, settings: TopicSettings) -> TopicConfig {
    let partitions = settings.partitions.unwrap_or(1);
    TopicConfig {
        partitions,
        rotation: settings.rotation.unwrap_or(if partitions > 1 { Rotation::Load } else { Rotation::Always }),
        ignores_retention: false,
        replicas: settings.replicas.unwrap_or(REPLICAS_DEFAULT),
        durability: settings.durability.unwrap_or(node.default_durability),
        acks: settings.acks.unwrap_or_default(),
        owner: None,
        segment_entries: settings.segment_entries.unwrap_or(node.segment_entries),
        segment_bytes: settings.segment_bytes.unwrap_or(node.segment_bytes),
        retention_bytes: settings.retention_bytes,
        retention_ms: settings.retention_ms,
        segment_ms: None,
        flush: false,
        append: AppendRules::default(),
        overrides: settings
            .segment_bytes
            .iter()
            .map(|bytes| (SEGMENT_BYTES.to_owned(), bytes.to_string()))
            .collect_ordered(),
        inherited: SettingValues::new(),
        mirror: None,
    }
}

fn check_settings(broker: &Broker, name: &str, settings: TopicSettings) -> Result<(), BrokerError> {
    let same = broker.context.metadata.view(|state| {
        let config = &state.topics.get(name)?.config;
        let same = |asked: Option<u64>, is: u64| asked.is_none_or(|asked| asked == is);
        let same_limit = |asked: Option<u64>, is: Option<u64>| asked.is_none() || asked == is;
        Some(
            same(settings.partitions.map(u64::from), config.partitions.into())
                && settings.rotation.is_none_or(|rotation| rotation == config.effective_rotation())
                && same(settings.replicas.map(u64::from), config.replicas.into())
                && settings.durability.is_none_or(|durability| durability == config.effective_durability())
                && settings.acks.is_none_or(|acks| acks == config.acks)
                && same(settings.segment_entries, config.segment_entries)
                && (same(settings.segment_bytes, config.segment_bytes)
                    || same(settings.segment_bytes, config.effective_segment_bytes()))
                && same_limit(settings.retention_bytes, config.retention_bytes)
                && same_limit(settings.retention_ms, config.retention_ms),
        )
    });
    match same {
        Some(true) => Ok(()),
        Some(false) => Err(BrokerError::new(
            ErrorKind::TopicExists,
            format!("the topic {name} exists with other settings; STATE {name} shows them"),
        )),
        None => Err(BrokerError::not_ready("the topic is being deleted; try again")),
    }
}

/// Increases a topic's partition count to `partitions`.
pub async fn add_partitions(broker: &Broker, name: &str, partitions: u32) -> Result<(), BrokerError> {
    reject_internal(name)?;
    broker.log.catch_up().await?;
    let topic = broker.log.partitions().get(name).ok_or_else(|| BrokerError::unknown_topic(name))?;
    let existing = topic.partitions();
    if partitions <= existing || partitions > PARTITIONS_MAX {
        let text =
            format!("{name} has {existing} partitions; the new count must be higher, and at most {PARTITIONS_MAX}");
        return Err(BrokerError::new(ErrorKind::BadRequest, text));
    }

    broker.admit_partitions(topic.config().owner.as_deref(), partitions - existing).await?;
    let _reserved =
        broker.partition_limit.reserve(&broker.log, topic.config().owner.as_deref(), partitions - existing).await?;

    let command = Command::AddPartitions {
        name: name.to_owned(),
        id: topic.id,
        partitions,
        placements: Vec::new(),
        at_ms: now_ms(),
    };
    propose_admitted(broker, command).await
}

/// Rejects a client's attempt to write to, change or delete an internal topic.
pub fn reject_internal(name: &str) -> Result<(), BrokerError> {
    if !is_internal(name) {
        return Ok(());
    }
    let text = format!("{name} is an internal topic; clients can only read it");
    Err(BrokerError::new(ErrorKind::BadRequest, text))
}

/// Changes a topic's settings, or only validates the changes. Once this returns `Ok`, no node accepts a write under the
/// old settings.
pub async fn configure(
    broker: &Arc<Broker>,
    name: &str,
    changes: &[Change<'_>],
    validate_only: bool,
) -> Result<(), BrokerError> {
    reject_internal(name)?;
    broker.log.catch_up().await?;
    let found = broker
        .context
        .metadata
        .view(|state| state.topics.get(name).map(|topic| (topic.id, topic.configured, topic.config.clone())));
    let (id, configured, current) = found.ok_or_else(|| BrokerError::unknown_topic(name))?;

    let config = super::owner::alter(broker, current.clone(), changes)?;
    settings::tiering::check_change(broker, name, &current, &config)?;
    settings::tiering::check_store(broker, Some(&current), &config).await?;
    if validate_only {
        return Ok(());
    }

    // Skip the proposal if nothing changes, because MirrorMaker and operators repeat the same settings periodically.
    // Still wait below: this may be the retry of a request that timed out before all leaders had applied the settings.
    if config != current {
        broker.admit_mutations(cost_of_settings(&current, &config)).await;
        tracing::info!(topic = name, settings = ?config.overrides, "changing topic settings at a client's request");
        let changes = vec![ConfigChange::Replace(Box::new(config))];
        propose_admitted(broker, Command::ConfigureTopic { name: name.to_owned(), id, configured, changes }).await?;
    }
    wait_until_in_effect(broker, Some(name)).await
}

/// Waits until each leader of a topic, or of all topics, has confirmed that it applied the current metadata, or has
/// been replaced. Also waits briefly for the other nodes, so that a client reads the new settings from any of them.
pub(crate) async fn wait_until_in_effect(broker: &Arc<Broker>, topic: Option<&str>) -> Result<(), BrokerError> {
    let leader = |info: &PartitionInfo| (info.last().phase == Phase::Open).then(|| info.last().leader);
    let leaders = |state: &State| -> BTreeSet<NodeId> {
        match topic {
            Some(name) => state.partitions_of(name).filter_map(leader).collect_ordered(),
            None => state.partitions.values().filter_map(leader).collect_ordered(),
        }
    };
    let deadline = Instant::now() + broker.context.request_timeout();
    let unreachable = broker.context.metadata.unreachable_nodes();
    let mut nodes = broker.context.metadata.view(leaders);
    broker.context.metadata.view(|state| nodes.extend(state.nodes.keys().filter(|id| !unreachable.contains(*id))));
    loop {
        nodes = &wait_until_all_applied(broker, nodes).await & &broker.context.metadata.view(leaders);
        let Some(node_id) = nodes.first() else { return Ok(()) };
        if Instant::now() >= deadline {
            let text = format!("the settings are stored, but node {node_id} has not applied them yet; try again");
            return Err(BrokerError::new(ErrorKind::Timeout, text));
        }
    }
}

/// Deletes a partition's records below `upto`, or all of them, and returns the new log start offset. Fails on any node
/// but the leader, because only the leader knows the high watermark.
pub async fn delete_records(broker: &Broker, name: &str, upto: Option<Offset>) -> Result<Offset, BrokerError> {
    reject_internal(name)?;
    let partition = broker.log.partition(name).await?;
    let offsets = broker.log.leader_offsets(&partition).ok_or_else(BrokerError::no_leader)?;
    let Offsets { log_start_offset, high_watermark, .. } = offsets;
    let upto = upto.unwrap_or_else(|| offsets.end_of_records(high_watermark));
    let config = partition.config();
    if config.ignores_retention && !config.is_mirror() && config.compaction().is_some() {
        let text = "a compacted topic keeps the last record of each key; add `delete` to its cleanup.policy first";
        return Err(BrokerError::new(ErrorKind::PolicyViolation, text));
    }
    if upto > high_watermark {
        return Err(BrokerError::out_of_range(log_start_offset, high_watermark));
    }
    producer_replay::load_before_deletion(&broker.log, &partition).await?;
    walrus_partitions::deferred_fsync::before_deletion(&broker.log, partition.id).await?;
    tracing::info!(partition = name, before_offset = upto.0, "deleting records at a client's request");
    propose_and_apply(broker, Command::DeleteRecords { partition_id: partition.id, upto }).await?;
    Ok(log_start_offset.max(upto))
}

/// Proposes a metadata change and waits until this node's partitions reflect it. On a client's connection, it first
/// waits for that client's `controller_mutation_rate`, so the caller must hold no lock or permit.
pub(crate) async fn propose_and_apply(broker: &Broker, command: Command) -> Result<(), BrokerError> {
    broker.admit_mutations(1).await;
    propose_admitted(broker, command).await
}

/// Like [`propose_and_apply`], for a change that the caller has charged to the client.
async fn propose_admitted(broker: &Broker, command: Command) -> Result<(), BrokerError> {
    let outcome = broker.context.metadata.propose(command).await?;
    broker.log.wait_reconciled().await;
    if outcome == Outcome::Stale {
        return Err(BrokerError::not_ready("another request has made a change meanwhile; try again"));
    }
    Ok(())
}

/// Handles `DELETE`: removes a topic and its files. Once this returns `Ok`, no node accepts a write to the topic.
pub async fn delete(broker: &Arc<Broker>, name: &str) -> Result<(), BrokerError> {
    reject_internal(name)?;
    // The topic may have been deleted and recreated, so the local id may be stale.
    broker.log.catch_up().await?;
    let topic = broker.log.partitions().get(name).ok_or_else(|| BrokerError::unknown_topic(name))?;
    delete_by_id(broker, name, topic.id).await
}

/// Like [`delete`], but fails if the name belongs to a topic with another id.
pub async fn delete_by_id(broker: &Arc<Broker>, name: &str, id: PartitionId) -> Result<(), BrokerError> {
    reject_internal(name)?;
    broker.admit_mutations_of(name).await;
    // Logged before the proposal, which may take effect even if this node never learns its outcome.
    tracing::info!(topic = name, "deleting a topic at a client's request");
    let command = Command::DeleteTopic { name: name.to_owned(), id };
    let Outcome::Deleted { leaders } = broker.context.metadata.propose(command).await? else {
        return Err(BrokerError::unknown_topic(name));
    };
    broker.log.wait_reconciled().await;
    wait_until_all_applied(broker, leaders).await;
    Ok(())
}

/// Waits until no node serves the records that this node has seen deleted. Call it before a deletion is acknowledged,
/// and only once per request, because it takes a lease length while a node is down.
pub async fn wait_until_unreadable(broker: &Arc<Broker>) {
    let nodes = broker.context.metadata.view(|state| state.nodes.keys().copied().collect_ordered());
    wait_until_all_applied(broker, nodes).await;
}

/// Calls [`wait_until_applied`] for all `nodes` at once, and returns those that did not confirm.
async fn wait_until_all_applied(broker: &Arc<Broker>, nodes: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let mut waits = JoinSet::new();
    for node_id in nodes {
        let broker = Arc::clone(broker);
        waits.spawn(async move { (!wait_until_applied(&broker, node_id).await).then_some(node_id) });
    }
    waits.join_all().await.into_iter().flatten().collect_ordered()
}

/// Waits until `node_id` has applied everything that this node has applied, or its current lease has expired. Waiting
/// for the current lease is enough, because a later one takes effect only once the node has applied the log up to its
/// grant, which includes the change. Returns true if the node confirmed.
async fn wait_until_applied(broker: &Arc<Broker>, node_id: NodeId) -> bool {
    if node_id == broker.context.config.node_id {
        return true;
    }
    let lease_expired = tokio::time::sleep(lease::waited(broker.context.metadata.view(State::lease_limit)));
    let index = *broker.context.metadata.applied().borrow();
    let applied = async {
        let response = call(&broker.log, node_id, ReplicaRequest::Follow { index }, &Bytes::new()).await;
        if !matches!(response, Ok((ReplicaResponse::Pong, _))) {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = applied => true,
        () = lease_expired => false,
    }
}

/// Resolves the topic of a client's write when this node does not know it. The topic may have just been created through
/// another node. If it does not exist, `--auto-create` creates it with the defaults. Internal topics are rejected.
pub async fn find_or_create(broker: &Broker, session: &Session, name: &str) -> Result<(), BrokerError> {
    reject_internal(name)?;
    match broker.log.partition(name).await {
        Ok(_) => Ok(()),
        Err(rejection) if rejection.kind == ErrorKind::UnknownTopic && broker.context.config.auto_create => {
            register_for(broker, session, name.strip_suffix("/0").unwrap_or(name), TopicSettings::default()).await
        }
        Err(rejection) => Err(rejection),
    }
}
