//! Changes of the cluster's topics and nodes that clients ask for.

use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::{Offset, PARTITIONS_MAX, REPLICAS_DEFAULT, Rotation, TopicSettings};
use walrus_metadata::lease;
use walrus_metadata::state::{Command, ConfigChange, Outcome, Placement, State, TopicConfig};

use super::Broker;
use crate::error::{BrokerError, ErrorKind};
use crate::groups::kafka;
use crate::log::lifecycle::producer_replay;
use crate::log::rpc::call;
use crate::log::rpc::messages::{ReplicaRequest, ReplicaResponse};

/// `REGISTER`: creates a topic, or checks that the existing one has the settings that are named. Its `Ok`
/// says that the topic exists by then, so what this node merely remembers does not do.
pub async fn register(broker: &Broker, name: &str, settings: TopicSettings) -> Result<(), BrokerError> {
    // Whoever asks for it first: each group belongs to one of so many partitions.
    let settings = if name == kafka::TOPIC { kafka::topic_settings() } else { settings };
    if broker.log.partitions.get(name).is_some() {
        broker.log.catch_up().await?;
        if broker.log.partitions.get(name).is_some() {
            return check_settings(broker, name, settings);
        }
    }
    if settings.partitions.is_some_and(|partitions| partitions > PARTITIONS_MAX) {
        let text = format!("a topic has at most {PARTITIONS_MAX} partitions");
        return Err(BrokerError::new(ErrorKind::BadRequest, text));
    }
    if name.contains('/') {
        return Err(BrokerError::new(
            ErrorKind::BadRequest,
            format!("there is no partition {name}, and none can be added"),
        ));
    }
    if matches!(name, "." | "..") {
        return Err(BrokerError::new(
            ErrorKind::BadRequest,
            "a topic cannot be called `.` or `..`; choose another name",
        ));
    }
    let config = config_of(broker, settings);
    // Consumer groups must work in a cluster that is at its limit.
    let is_exempt = name == kafka::TOPIC;
    let _reserved =
        if is_exempt { None } else { Some(broker.partition_limit.reserve(&broker.log, config.partitions).await?) };
    let (placement, others) = (Placement::default(), Vec::new());
    let command = Command::CreateTopic { name: name.to_owned(), config, placement, others, at_ms: now_ms() };
    let outcome = broker.log.metadata.propose(command).await?;
    // Also if someone else was first: their topic may not have come this far yet.
    broker.log.in_step().await;
    if matches!(outcome, Outcome::Created(_)) { Ok(()) } else { check_settings(broker, name, settings) }
}

/// Checks that `--max-partitions` allows `count` new partitions of this topic, without creating them.
pub async fn check_partition_limit(broker: &Broker, name: &str, count: u32) -> Result<(), BrokerError> {
    if name == kafka::TOPIC { Ok(()) } else { broker.partition_limit.check(&broker.log, count).await }
}

/// What a topic gets that is made with these settings: this node's defaults for what they leave open.
pub fn config_of(broker: &Broker, settings: TopicSettings) -> TopicConfig {
    let partitions = settings.partitions.unwrap_or(1);
    TopicConfig {
        partitions,
        rotation: settings.rotation.unwrap_or(if partitions > 1 { Rotation::Balance } else { Rotation::Always }),
        compact: settings.compact.unwrap_or_default(),
        replicas: settings.replicas.unwrap_or(REPLICAS_DEFAULT),
        durability: settings.durability.unwrap_or(broker.log.config.durability),
        acks: settings.acks.unwrap_or_default(),
        segment_entries: settings.segment_entries.unwrap_or(broker.log.config.segment_entries),
        segment_bytes: settings.segment_bytes.unwrap_or(broker.log.config.segment_bytes),
        retention_bytes: settings.retention_bytes,
        retention_ms: settings.retention_ms,
    }
}

fn check_settings(broker: &Broker, name: &str, settings: TopicSettings) -> Result<(), BrokerError> {
    let same = broker.log.metadata.view(|state| {
        let config = &state.topics.get(name)?.config;
        let same = |asked: Option<u64>, is: u64| asked.is_none_or(|asked| asked == is);
        let same_limit = |asked: Option<u64>, is: Option<u64>| asked.is_none() || asked == is;
        Some(
            same(settings.partitions.map(u64::from), config.partitions.into())
                && settings.rotation.is_none_or(|rotation| rotation == config.rotation)
                && same(settings.replicas.map(u64::from), config.replicas.into())
                && settings.durability.is_none_or(|durability| durability == config.durability)
                && settings.acks.is_none_or(|acks| acks == config.acks)
                && same(settings.segment_entries, config.segment_entries)
                && same(settings.segment_bytes, config.segment_bytes)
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
        None => Err(BrokerError::new(ErrorKind::NotReady, "the topic is being deleted; try again")),
    }
}

/// Adds partitions to a topic until it has so many.
pub async fn add_partitions(broker: &Broker, name: &str, partitions: u32) -> Result<(), BrokerError> {
    reject_internal(name)?;
    broker.log.catch_up().await?;
    let topic = broker.log.partitions.get(name).ok_or_else(|| BrokerError::unknown_topic(name))?;
    let existing = topic.partitions();
    if partitions <= existing || partitions > PARTITIONS_MAX {
        let text = format!("{name} has {existing} partitions; there can be more, up to {PARTITIONS_MAX}");
        return Err(BrokerError::new(ErrorKind::BadRequest, text));
    }
    let _reserved = broker.partition_limit.reserve(&broker.log, partitions - existing).await?;
    let (name, placements, at_ms) = (name.to_owned(), Vec::new(), now_ms());
    change(broker, Command::AddPartitions { name, id: topic.id, partitions, placements, at_ms }).await
}

/// Rejects a client's attempt to write to, change or delete an internal topic.
fn reject_internal(name: &str) -> Result<(), BrokerError> {
    if !kafka::is_internal(name) {
        return Ok(());
    }
    let text = format!("{name} is an internal topic that holds committed offsets; clients can only read it");
    Err(BrokerError::new(ErrorKind::BadRequest, text))
}

/// Changes settings of a topic, for all its partitions.
pub async fn configure(broker: &Broker, name: &str, changes: Vec<ConfigChange>) -> Result<(), BrokerError> {
    reject_internal(name)?;
    broker.log.catch_up().await?;
    let found = broker.log.metadata.view(|state| state.topics.get(name).map(|topic| (topic.id, topic.configured)));
    let (id, configured) = found.ok_or_else(|| BrokerError::unknown_topic(name))?;
    change(broker, Command::ConfigureTopic { name: name.to_owned(), id, configured: Some(configured), changes }).await
}

/// Deletes the records of a partition before `upto`, or all that there are; says which offset is the first one then. Only
/// the leader knows how far that may be.
pub async fn delete_records(broker: &Broker, name: &str, upto: Option<Offset>) -> Result<Offset, BrokerError> {
    reject_internal(name)?;
    let topic = broker.log.partition(name).await?;
    let (first, tail) = broker.offsets(&topic).ok_or_else(BrokerError::no_leader)?;
    let upto = upto.unwrap_or_else(|| topic.chain().end_of_records(tail));
    if upto > tail {
        return Err(BrokerError::out_of_range(first, tail));
    }
    producer_replay::learn_before_deletion(&broker.log, &topic).await?;
    tracing::info!(partition = name, before_offset = upto.0, "deleting records at a client's request");
    change(broker, Command::DeleteRecords { partition_id: topic.id, upto }).await?;
    Ok(first.max(upto))
}

/// Returns once this node has followed the change.
async fn change(broker: &Broker, command: Command) -> Result<(), BrokerError> {
    let outcome = broker.log.metadata.propose(command).await?;
    broker.log.in_step().await;
    if outcome == Outcome::Stale {
        return Err(BrokerError::new(
            ErrorKind::NotReady,
            "the topic was changed by another request meanwhile; try again",
        ));
    }
    Ok(())
}

/// `DELETE`: removes a topic and its files. After its `Ok` no node takes a write into that topic.
pub async fn delete(broker: &Arc<Broker>, name: &str) -> Result<(), BrokerError> {
    reject_internal(name)?;
    // It may have been deleted, and another one of the same name created.
    broker.log.catch_up().await?;
    let topic = broker.log.partitions.get(name).ok_or_else(|| BrokerError::unknown_topic(name))?;
    // Logged before the proposal, which may take effect even if this node never learns its outcome.
    tracing::info!(topic = name, "deleting a topic at a client's request");
    let command = Command::DeleteTopic { name: name.to_owned(), id: topic.id };
    let Outcome::Deleted { leaders } = broker.log.metadata.propose(command).await? else {
        return Err(BrokerError::unknown_topic(name));
    };
    broker.log.in_step().await;
    let mut following = JoinSet::new();
    for leader in leaders {
        let broker = Arc::clone(broker);
        following.spawn(async move { wait_until_followed(&broker, leader).await });
    }
    following.join_all().await;
    Ok(())
}

/// Returns once a node has followed everything that is applied here, or has no lease that is older: a
/// lease counts only once everything that was in the log when it was granted is applied.
async fn wait_until_followed(broker: &Arc<Broker>, node_id: u64) {
    if node_id == broker.log.config.node_id {
        return;
    }
    let over = tokio::time::sleep(lease::WAITED);
    let index = *broker.log.metadata.applied().borrow();
    let followed = async {
        let answer = call(&broker.log, node_id, ReplicaRequest::Follow { index }, &Bytes::new()).await;
        if !matches!(answer, Ok((ReplicaResponse::Pong, _))) {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = followed => {}
        () = over => {}
    }
}

/// Resolves the target of a client's write that the local registry did not yield. The topic may have just been created
/// on another node; otherwise `--auto-create` creates it with the defaults. Internal topics are rejected.
pub async fn find_or_create(broker: &Broker, name: &str) -> Result<(), BrokerError> {
    reject_internal(name)?;
    match broker.log.partition(name).await {
        Ok(_) => Ok(()),
        Err(rejection) if rejection.kind == ErrorKind::UnknownTopic && broker.log.config.auto_create => {
            register(broker, name, TopicSettings::default()).await
        }
        Err(rejection) => Err(rejection),
    }
}

impl Broker {
    /// Removes a node from the cluster once other nodes hold what it held. If the node with this id leaves and comes
    /// back while the request is on its way, it stays. `lost`: so is its disk, and nobody waits for it.
    pub async fn decommission(&self, node_id: u64, lost: bool) -> Result<(), BrokerError> {
        let generation = || self.log.metadata.view(|state| state.nodes.get(&node_id).map(|node| node.generation));
        let meant = generation();
        self.log.metadata.catch_up().await?;
        let stays = |state: &State| state.members() > usize::from(!state.leaving.contains(&node_id));
        let Some(generation) = generation().filter(|_| self.log.metadata.view(stays)) else {
            let text = format!("there is no node {node_id}, or it is the last one");
            return Err(BrokerError::new(ErrorKind::BadRequest, text));
        };
        let command = Command::LeaveNode { node_id, generation, lost };
        if meant == Some(generation) {
            tracing::info!(node = node_id, disk_lost = lost, "decommissioning a node at a client's request");
        }
        if meant != Some(generation) || self.log.metadata.propose(command).await? == Outcome::Stale {
            let text = "the node has just come back as another one, or all others are about to leave";
            return Err(BrokerError::new(ErrorKind::NotReady, text));
        }
        Ok(())
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use walrus_common::types::TopicSettings;

    use crate::node::test_nodes::Running;

    /// Node 3 knows the topic and hears nothing new.
    #[test]
    fn an_ok_of_register_says_that_the_topic_exists_now() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
        let nodes = Running::start_cluster(&dirs.each_ref().map(|dir| dir.path() as &Path));
        let one = || TopicSettings { replicas: Some(1), ..TopicSettings::default() };
        nodes[0].client().register("t", one()).expect("is registered");
        nodes[2].client().state("t").expect("it is known there");
        let (mut deleting, mut registering) = (nodes[0].client(), nodes[2].client());
        let held = nodes[2].hold_up();
        deleting.delete("t").expect("is deleted");
        let registered = std::thread::spawn(move || registering.register("t", one()));
        // An answer that does not wait for the news comes by then.
        std::thread::sleep(Duration::from_millis(100));
        drop(held);
        registered.join().expect("no panic").expect("is registered");
        nodes[0].client().put("t", b"new").expect("the topic exists");
    }

    /// The leader of the topic hears nothing new.
    #[test]
    fn after_the_ok_of_a_delete_no_node_takes_a_write_into_the_topic() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
        let nodes = Running::start_cluster(&dirs.each_ref().map(|dir| dir.path() as &Path));
        nodes[0]
            .client()
            .register("t", TopicSettings { replicas: Some(1), ..TopicSettings::default() })
            .expect("is made");
        let leader = nodes[0].broker().log.metadata.view(|state| state.topics["t"].last().leader) as usize - 1;
        let (mut deleting, mut writing) = (nodes[(leader + 1) % 3].client(), nodes[leader].client());
        writing.put("t", b"old").expect("is taken");
        let held = nodes[leader].hold_up();
        deleting.delete("t").expect("is deleted");
        let written = std::thread::spawn(move || writing.put("t", b"late"));
        std::thread::sleep(Duration::from_millis(100));
        drop(held);
        written.join().expect("no panic").expect_err("the topic is gone");
    }
}
