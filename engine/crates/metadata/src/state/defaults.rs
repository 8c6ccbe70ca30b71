//! The cluster's defaults for topic settings, and the commands that change them.
//!
//! **Invariant:** every topic but the internal ones has inherited the defaults of the same state. The command that
//! changes a default also changes the topics, and their versions. A `Trim` that was decided under the old retention is
//! therefore stale, and no node ever acts on its own flags.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_common::types::NodeId;

use super::{Incarnation, Outcome, State};

/// Validated values, by the name of the topic setting.
pub type SettingValues = BTreeMap<String, String>;

/// The name of the default replication factor. It applies only when a topic is created.
pub const REPLICATION_FACTOR: &str = "replication.factor";
/// The logs of the group and transaction coordinators. They inherit nothing, because retention would delete their
/// state.
pub const INTERNAL_TOPICS: [&str; 2] = ["__consumer_offsets", "__transaction_state"];

/// The values of the settings that a topic does not set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicDefaults {
    /// The flags of each node that has any.
    requested: BTreeMap<NodeId, SettingValues>,
    /// The flags on which all nodes last agreed.
    agreed: SettingValues,
    /// The values that clients have set. They override `agreed`.
    dynamic: SettingValues,
    /// The number of the command that last changed `dynamic`, or 0.
    version: u64,
}

impl TopicDefaults {
    /// Returns the flags that a node has reported.
    pub fn requested_by(&self, node_id: NodeId) -> &SettingValues {
        static NONE: SettingValues = SettingValues::new();
        self.requested.get(&node_id).unwrap_or(&NONE)
    }

    /// Returns the flags on which all nodes last agreed.
    pub fn agreed(&self) -> &SettingValues {
        &self.agreed
    }

    /// Returns the values that clients have set.
    pub fn dynamic(&self) -> &SettingValues {
        &self.dynamic
    }

    /// Returns the version of [`TopicDefaults::dynamic`].
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the default of a setting, if one is set.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.dynamic.get(name).or(self.agreed.get(name)).map(String::as_str)
    }

    /// Returns the default replication factor, if one is set.
    pub fn replicas(&self) -> Option<u32> {
        self.value(REPLICATION_FACTOR)?.parse().ok()
    }

    /// Returns the values that topics inherit.
    pub fn inheritable(&self) -> SettingValues {
        let mut values = self.agreed.clone();
        values.extend(self.dynamic.clone());
        values.remove(REPLICATION_FACTOR);
        values
    }

    /// Returns the values that the topic with this name inherits.
    pub(super) fn for_topic(&self, name: &str) -> SettingValues {
        if INTERNAL_TOPICS.contains(&name) { SettingValues::new() } else { self.inheritable() }
    }
}

impl State {
    pub(super) fn request_defaults(&mut self, by: Incarnation, values: &SettingValues) -> Outcome {
        if !self.is_current(by.node_id, by.incarnation_id) {
            return Outcome::Stale;
        }
        self.topic_defaults.requested.insert(by.node_id, values.clone());
        self.settle_defaults();
        Outcome::Applied(vec![true])
    }

    pub(super) fn set_defaults(&mut self, version: u64, values: &SettingValues) -> Outcome {
        if version != self.topic_defaults.version {
            return Outcome::Stale;
        }
        self.topic_defaults.dynamic.clone_from(values);
        self.topic_defaults.version = self.commands;
        self.pass_on_defaults();
        Outcome::Applied(vec![true])
    }

    /// Adopts the nodes' flags if all nodes have the same. Otherwise one node with a mistyped retention could delete
    /// the records of every topic, and the defaults could change back and forth during a rolling restart.
    pub(super) fn settle_defaults(&mut self) {
        let defaults = &mut self.topic_defaults;
        defaults.requested.retain(|node_id, values| self.nodes.contains_key(node_id) && !values.is_empty());
        let mut requests = self.nodes.keys().map(|node_id| defaults.requested_by(*node_id));
        let Some(first) = requests.next() else { return };
        if *first != defaults.agreed && requests.all(|other| other == first) {
            defaults.agreed = first.clone();
            self.pass_on_defaults();
        }
    }

    /// Applies the defaults to the topics whose settings they change.
    fn pass_on_defaults(&mut self) {
        let outdated = self.topics.iter().filter(|(name, topic)| {
            let mut config = topic.config.clone();
            config.inherit(&self.topic_defaults.for_topic(name));
            config != topic.config
        });
        let outdated: Vec<String> = outdated.map(|(name, _)| name.clone()).collect();
        for name in outdated {
            self.configure(&name, |_| {});
        }
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::Durability;

    use super::*;
    use crate::state::tests::{create, register, run};
    use crate::state::{Command, ConfigChange, TopicConfig, TopicInfo};

    fn values(pairs: &[(&str, &str)]) -> SettingValues {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn request(state: &mut State, node_id: u64, pairs: &[(&str, &str)]) {
        let node_id = NodeId(node_id);
        let by = Incarnation { node_id, incarnation_id: state.nodes[&node_id].incarnation_id };
        assert_ne!(state.apply(&Command::RequestDefaults { by, values: values(pairs) }), Outcome::Stale);
    }

    fn set(state: &mut State, pairs: &[(&str, &str)]) {
        let command = Command::SetDefaults { version: state.topic_defaults.version(), values: values(pairs) };
        assert_ne!(state.apply(&command), Outcome::Stale);
        assert_eq!(state.apply(&command), Outcome::Stale, "a delayed copy must not undo a later change");
    }

    fn retention(state: &State, topic: &str) -> Option<u64> {
        state.topics[topic].config.retention_ms
    }

    #[test]
    fn flags_take_effect_only_while_all_nodes_have_the_same() {
        let (mut state, _) = run(&[register(1, 0, "a"), register(2, 0, "b"), create("t")]);
        request(&mut state, 1, &[("retention.ms", "5")]);
        assert_eq!(retention(&state, "t"), None);
        request(&mut state, 2, &[("retention.ms", "5")]);
        assert_eq!(retention(&state, "t"), Some(5));
        request(&mut state, 1, &[]);
        assert_eq!(retention(&state, "t"), Some(5));
        let earlier = Incarnation { node_id: NodeId(2), incarnation_id: state.nodes[&NodeId(2)].incarnation_id + 1 };
        assert_eq!(state.apply(&Command::RequestDefaults { by: earlier, values: values(&[]) }), Outcome::Stale);
        request(&mut state, 2, &[]);
        assert_eq!((retention(&state, "t"), &state.topic_defaults), (None, &TopicDefaults::default()));
    }

    #[test]
    fn a_removed_node_no_longer_blocks_the_flags_of_the_others() {
        let (mut state, _) = run(&[register(1, 0, "a"), register(2, 0, "b")]);
        request(&mut state, 1, &[(REPLICATION_FACTOR, "5")]);
        state.apply(&Command::LeaveNode { node_id: NodeId(2), generation: 0, lost: true });
        assert_eq!(state.topic_defaults.replicas(), None);
        state.apply(&Command::RemoveNode { node_id: NodeId(2), generation: 0 });
        assert_eq!(state.topic_defaults.replicas(), Some(5));
    }

    #[test]
    fn a_topic_overrides_a_dynamic_default_which_overrides_the_flags() {
        let (mut state, _) = run(&[register(1, 0, "a"), create("old"), create("own"), create(INTERNAL_TOPICS[0])]);
        let TopicInfo { id, configured, config, .. } = state.topics["own"].clone();
        let changes = vec![ConfigChange::Replace(Box::new(TopicConfig { retention_ms: Some(9), ..config }))];
        state.apply(&Command::ConfigureTopic { name: "own".into(), id, configured, changes });
        let own = state.topics["own"].clone();
        request(&mut state, 1, &[("retention.ms", "5")]);
        set(&mut state, &[("retention.ms", "7")]);
        assert_eq!(state.topics["old"].configured, state.topic_defaults.version(), "earlier trims are stale");
        state.apply(&create("new"));
        let all = ["old", "new", "own", INTERNAL_TOPICS[0]];
        assert_eq!(all.map(|topic| retention(&state, topic)), [Some(7), Some(7), Some(9), None]);
        set(&mut state, &[]);
        assert_eq!(all.map(|topic| retention(&state, topic)), [Some(5), Some(5), Some(9), None]);
        assert_eq!(state.topics["own"], own);
    }

    #[test]
    fn inherited_settings_have_their_effects_until_they_are_removed() {
        let (mut state, _) = run(&[register(1, 0, "a"), create("t")]);
        let before = state.topics["t"].config.clone();
        let pairs =
            [("cleanup.policy", "compact"), ("flush.ms", "0"), ("segment.bytes", "77"), ("retention.bytes", "8")];
        set(&mut state, &pairs);
        let config = &state.topics["t"].config;
        assert!(config.effective_rules().requires_keys && config.ignores_retention);
        assert_eq!((config.effective_durability(), config.effective_segment_bytes()), (Durability::Synced, 77));
        set(&mut state, &[]);
        assert_eq!(state.topics["t"].config, before);
    }
}
