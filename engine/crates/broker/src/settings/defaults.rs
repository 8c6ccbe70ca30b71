//! Changes the cluster's [defaults for topic settings](walrus_metadata::state::TopicDefaults), for `--topic-default` and for Kafka's
//! cluster-wide broker configs.

use std::sync::Arc;
use std::time::Duration;

use walrus_config::{Config, ConfigError};
use walrus_context::error::BrokerError;
use walrus_metadata::state::{Command, Incarnation, LEADER_RACKS, SettingValues, State};

use super::racks::KnownRacks;
use super::table::{REPLICAS, SETTINGS, Setting};
use super::{Change, Defaults, apply_each, check_lags, reject_unless_reset};
use crate::{Broker, topics};

/// Interval between the checks of a node whose flags are not in effect.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of checks until the first warning. Nodes that start together agree within this time.
const CHECKS_UNTIL_WARNING: u64 = 5;
/// Number of checks between two warnings.
const CHECKS_PER_WARNING: u64 = 600;

/// Returns the setting that can have a default, by its name as a topic setting or as a broker setting.
fn find(name: &str) -> Option<&'static Setting> {
    let mut settings = SETTINGS.iter().chain([&REPLICAS]).filter(|setting| setting.has_effect());
    settings.find(|setting| setting.name == name || (setting.broker_name == name && !name.is_empty()))
}

/// Returns `values` with all changes applied, or fails if any of them is invalid. `fallback` has the values that apply
/// where `values` has none.
fn alter(
    mut values: SettingValues,
    fallback: &SettingValues,
    changes: &[Change<'_>],
    node: &Config,
    racks: Option<&KnownRacks>,
) -> Result<SettingValues, BrokerError> {
    // A setting has a topic name and a broker name. Map both to the topic name, so that a request that uses both is
    // rejected as changing the setting twice.
    let rename = |change: &Change<'_>| find(change.name).map(|setting| setting.name);
    let changes: Vec<_> = changes.iter().map(|it| Change { name: rename(it).unwrap_or(it.name), ..*it }).collect();
    apply_each(&changes, |change| {
        let Some(setting) = find(change.name) else {
            let reason = "not a topic setting that has an effect; see docs/topic-settings.md";
            return reject_unless_reset(change, reason);
        };
        if setting.is_only_per_topic {
            return reject_unless_reset(change, "it cannot have a default; set it on each topic");
        }
        let current = values.get(setting.name).or(fallback.get(setting.name)).map_or(setting.default, String::as_str);
        match setting.changed(change, current, node, racks)? {
            Some(value) => values.insert(setting.name.to_owned(), value),
            None => values.remove(setting.name),
        };
        Ok(())
    })?;
    let mut combined = fallback.clone();
    combined.extend(values.clone());
    check_lags(&combined)?;
    Ok(values)
}

/// Validates a node's `--topic-default` flags, and returns their values.
pub fn from_flags(node: &Config) -> Result<SettingValues, ConfigError> {
    let changes: Vec<_> = node.topic_defaults.iter().map(|it| Change::set(&it.name, Some(&it.value))).collect();
    alter(SettingValues::new(), &SettingValues::new(), &changes, node, None)
        .map_err(|error| ConfigError { flag: "--topic-default", problem: error.text.to_string() })
}

/// Changes the defaults that override the flags, or only validates the changes. With `replaces`, those that `changes`
/// omits are removed. Once this returns `Ok`, no node accepts a write under the old defaults.
pub(super) async fn configure(
    broker: &Arc<Broker>,
    changes: &[Change<'_>],
    replaces: bool,
    validate_only: bool,
) -> Result<(), BrokerError> {
    broker.log.catch_up().await?;
    let Defaults { cluster: current, racks, .. } = broker.setting_defaults();
    let kept = if replaces { SettingValues::new() } else { current.dynamic().clone() };
    let values = alter(kept, current.agreed(), changes, &broker.context.config, racks.as_ref())?;
    let is_changed = values != *current.dynamic();
    if validate_only {
        return Ok(());
    }
    if is_changed {
        tracing::info!(?values, "changing the defaults of topic settings at a client's request");
        topics::propose_and_apply(broker, Command::SetDefaults { version: current.version(), values }).await?;
    }
    // Wait even if nothing has changed. This may be the retry of a request that stored the values and then timed out
    // before all leaders had applied them.
    topics::wait_until_in_effect(broker, None).await
}

/// Reports this node's `--topic-default` values to the cluster, unless the metadata already has them. Makes one
/// attempt. Returns `Ok` once `flags` are in effect, and otherwise the reason why they are not.
pub async fn announce(broker: &Broker, flags: &SettingValues) -> Result<(), String> {
    let metadata = &broker.context.metadata;
    let node_id = broker.context.config.node_id;
    if metadata.view(|state| state.topic_defaults.requested_by(node_id) != flags) {
        let by = Incarnation { node_id, incarnation_id: metadata.incarnation_id() };
        let command = Command::RequestDefaults { by, values: flags.clone() };
        topics::propose_and_apply(broker, command).await.map_err(|error| error.to_string())?;
    }
    metadata.view(|state: &State| {
        let defaults = &state.topic_defaults;
        if defaults.agreed() == flags && defaults.requested_by(node_id) == flags {
            // A flag cannot be refused, because its racks may belong to nodes that have yet to join.
            let racks = flags.get(LEADER_RACKS).map_or("", String::as_str);
            return KnownRacks::of(state).check(racks, "").map_err(|reason| format!("{LEADER_RACKS}: {reason}"));
        }
        let others = state.nodes.keys().filter(|other| defaults.requested_by(**other) != flags);
        let others: Vec<u64> = others.map(|other| other.0).collect();
        Err(format!(
            "nodes {others:?} have other values, so {:?} still applies; give all nodes the same",
            defaults.agreed()
        ))
    })
}

/// Repeats [`announce`] until this node's `flags` are in effect or the node stops, and warns while they are not.
pub async fn run(broker: Arc<Broker>, flags: SettingValues) {
    let announcing = async {
        broker.context.metadata.ready().await;
        for check in 0.. {
            let Err(reason) = announce(&broker, &flags).await else { return };
            if check % CHECKS_PER_WARNING == CHECKS_UNTIL_WARNING {
                tracing::warn!(reason, "this node's --topic-default flags are not in effect");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = broker.context.shutdown.stopping() => {}
        () = announcing => {}
    }
}
