//! The recent events of the cluster, for operators: elections, failovers, repairs, losses and topic changes.
//!
//! Events are derived from the Raft entries that every node applies, so all nodes list the same ones without exchanging
//! them. They exist only in memory. A node that installs a snapshot misses the events that the snapshot covers.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::Serialize;
use walrus_common::level::Level;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::{NodeId, PartitionId, SegmentUid};

use crate::counts::{self, Counts, Tally};
use crate::state::{Closing, Command, Incarnation, Outcome, PartitionInfo, Phase, SegmentAt, State};

/// Maximum number of events. The oldest is dropped first.
pub const EVENTS_MAX: usize = 1000;
/// Maximum number of topics or partitions that one event names.
const SUBJECTS_MAX: usize = 8;
/// Equal changes within this time become one event, so that one failover of many partitions does not fill the log.
const MERGE_MS: u64 = 30_000;
/// Number of recent events that are searched for one to merge a partition's change into. One failover causes several
/// kinds of change in turn, so the matching event is often not the last one.
const MERGE_DEPTH: usize = 16;

/// What happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Change {
    Elected {
        node: NodeId,
        term: u64,
    },
    NodeJoined {
        node: NodeId,
    },
    NodeRestarted {
        node: NodeId,
        new_disk: bool,
    },
    NodeLeaving {
        node: NodeId,
    },
    NodeRemoved {
        node: NodeId,
    },
    /// The node stopped responding to this node. That is not a change of the metadata, so nodes may disagree.
    NodeUnreachable {
        node: NodeId,
    },
    NodeReachable {
        node: NodeId,
    },
    LevelRaised {
        level: Level,
    },
    TopicCreated,
    TopicConfigured,
    TopicDeleted,
    PartitionsAdded {
        partitions: u32,
    },
    RecordsDeleted,
    /// An open segment that `node` led was fenced.
    RecoveryStarted {
        node: NodeId,
    },
    /// A recovery has ended, and `to` leads the next segment. It may be the same node.
    FailedOver {
        from: NodeId,
        to: NodeId,
    },
    /// A leader that is stopping or cannot make progress has sealed its segment.
    HandedOver {
        node: NodeId,
    },
    /// The node has completed a replica of a sealed segment, for a repair or for balance.
    Replicated {
        node: NodeId,
    },
    DataLost {
        certain: bool,
    },
}

/// One or more equal changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Event {
    #[serde(flatten)]
    pub change: Change,
    /// When this node applied the first change, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// True if this node applied it while starting, so that it may have happened long before `at_ms`.
    pub replayed: bool,
    /// Number of changes.
    pub count: u64,
    /// The topic of each of the first changes, with the partition's index if the change concerns one partition.
    pub subjects: Vec<Subject>,
}

/// A topic, or one of its partitions.
pub type Subject = (String, Option<u32>);

/// A change that a command may make: the index of the command's item that causes it, the change, and its subject. It is
/// recorded only if that item is applied.
type Expected = (usize, Change, Option<Subject>);

/// The last [`EVENTS_MAX`] events, and the counts of some since this process started.
#[derive(Default)]
pub struct Events {
    list: Mutex<VecDeque<Event>>,
    is_caught_up: AtomicBool,
    tally: Mutex<Tally>,
}

impl Events {
    /// Returns the events, newest first.
    pub fn list(&self) -> Vec<Event> {
        self.list.lock().iter().rev().cloned().collect()
    }

    /// Returns the recoveries and the changes of leader that count for a process.
    pub fn counts(&self, process: Incarnation) -> Counts {
        self.tally.lock().of(process)
    }

    /// Adds a change that has just happened.
    pub fn record(&self, change: Change, subject: Option<Subject>) {
        let at_ms = now_ms();
        let replayed = !self.is_caught_up.load(Ordering::Relaxed);
        let depth = match subject {
            None => 0,
            Some((_, None)) => 1,
            Some((_, Some(_))) => MERGE_DEPTH,
        };

        let mut list = self.list.lock();
        // Do not merge past an event without subjects, such as a node's restart. The failovers before and after it have
        // different causes, and should be listed separately.
        let mut recent = list.iter_mut().rev().take(depth).take_while(|event| !event.subjects.is_empty());
        let same = recent.find(|event| (event.change, event.replayed) == (change, replayed));
        if let Some(event) = same.filter(|event| at_ms.abs_diff(event.at_ms) < MERGE_MS) {
            event.count += 1;
            let subject = subject.filter(|new| event.subjects.len() < SUBJECTS_MAX && !event.subjects.contains(new));
            event.subjects.extend(subject);
            return;
        }

        if list.len() == EVENTS_MAX {
            list.pop_front();
        }
        list.push_back(Event { change, at_ms, replayed, count: 1, subjects: subject.into_iter().collect() });
    }

    /// Marks the end of the entries that were committed before this process started.
    pub fn set_caught_up(&self) {
        self.is_caught_up.store(true, Ordering::Relaxed);
    }

    /// Applies a command to `state` and records what it changed.
    pub fn apply(&self, state: &mut State, command: &Command) -> Outcome {
        let expected = expected(state, command);
        let counted = counts::expected(state, command);
        let outcome = state.apply(command);
        self.tally.lock().add(counted, &outcome);

        for (item, change, subject) in expected {
            let is_applied = match &outcome {
                Outcome::Applied(items) => items.get(item) == Some(&true),
                Outcome::Registered(_) | Outcome::Created(_) | Outcome::Deleted { .. } => true,
                Outcome::UnsupportedLevel(_) | Outcome::BlockedBy(_) | Outcome::Exists(_) | Outcome::Stale => false,
            };
            if is_applied {
                self.record(change, subject);
            }
        }
        outcome
    }
}

/// Returns the changes that `command` would make to `state`. Routine work, such as a rollover, is left out.
fn expected(state: &State, command: &Command) -> Vec<Expected> {
    let of_cluster = |change| vec![(0, change, None)];
    let of_topic = |change, name: &String| vec![(0, change, Some((name.clone(), None)))];
    let of_partition = |change, id: PartitionId| vec![(0, change, state.partition_by_id(id).map(subject))];

    match command {
        Command::RegisterNode { node_id: node, info } => match state.nodes.get(node) {
            None => of_cluster(Change::NodeJoined { node: *node }),
            Some(known) if known.incarnation_id == info.incarnation_id => Vec::new(),
            Some(known) => of_cluster(Change::NodeRestarted { node: *node, new_disk: known.disk_id != info.disk_id }),
        },
        Command::LeaveNode { node_id, .. } => of_cluster(Change::NodeLeaving { node: *node_id }),
        Command::RemoveNode { node_id, .. } => of_cluster(Change::NodeRemoved { node: *node_id }),
        Command::SetLevel { level } if *level > state.level => of_cluster(Change::LevelRaised { level: *level }),
        Command::CreateTopic { name, .. } => of_topic(Change::TopicCreated, name),
        Command::ConfigureTopic { name, .. } => of_topic(Change::TopicConfigured, name),
        Command::DeleteTopic { name, .. } => of_topic(Change::TopicDeleted, name),
        Command::AddPartitions { name, partitions, .. } => {
            of_topic(Change::PartitionsAdded { partitions: *partitions }, name)
        }
        Command::DeleteRecords { partition_id, .. } => of_partition(Change::RecordsDeleted, *partition_id),
        Command::RecordLoss { uid: SegmentUid { partition_id, .. }, .. }
        | Command::RecordGap { uid: SegmentUid { partition_id, .. }, .. }
        | Command::RecordEvictedLoss { partition_id, .. } => {
            of_partition(Change::DataLost { certain: true }, *partition_id)
        }
        Command::RecordAbortedByLoss { partition_id, .. } => {
            of_partition(Change::DataLost { certain: false }, *partition_id)
        }
        Command::SetReplicas { incarnation_id, uid, from, to } => {
            let proposer = state.nodes.iter().find(|(_, node)| node.incarnation_id == *incarnation_id);
            let only_removes = to.len() < from.len() && to.iter().all(|replica| from.contains(replica));
            let node = proposer.map(|(node, _)| *node).filter(|_| !only_removes);
            node.map_or_default(|node| of_partition(Change::Replicated { node }, uid.partition_id))
        }
        Command::BeginSeal { segments, .. } => {
            let fenced = |(item, at): (usize, &SegmentAt)| {
                let info =
                    state.partition_by_id(at.uid.partition_id).filter(|info| info.last().phase == Phase::Open)?;
                Some((item, Change::RecoveryStarted { node: info.last().leader }, Some(subject(info))))
            };
            segments.iter().enumerate().filter_map(fenced).collect()
        }
        Command::SealAndOpen { closings, .. } => {
            closings.iter().enumerate().flat_map(|(item, closing)| of_closing(state, item, closing)).collect()
        }
        _ => Vec::new(),
    }
}

fn of_closing(state: &State, item: usize, closing: &Closing) -> Vec<Expected> {
    let Some(info) = state.partition_by_id(closing.segment.uid.partition_id) else { return Vec::new() };
    let from = info.last().leader;
    let to = closing.next.leader;
    let ended = match info.last().phase {
        Phase::Open => (closing.hands_over && from != to).then_some(Change::HandedOver { node: from }),
        _ => Some(Change::FailedOver { from, to }),
    };
    let lost = closing.possible_loss.then_some(Change::DataLost { certain: false });
    ended.into_iter().chain(lost).map(|change| (item, change, Some(subject(info)))).collect()
}

fn subject(partition: &PartitionInfo) -> Subject {
    (partition.topic.clone(), Some(partition.index))
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use super::*;

    #[test]
    fn a_failover_of_many_partitions_takes_few_events_and_the_log_is_bounded() {
        let events = Events::default();
        for index in 0..10_000 {
            let change = Change::FailedOver { from: NodeId(3), to: NodeId(1 + u64::from(index % 2)) };
            events.record(change, Some(("t".to_owned(), Some(index))));
        }
        let sizes: Vec<_> = events.list().iter().map(|event| (event.count, event.subjects.len())).collect();
        assert_eq!(sizes, [(5000, SUBJECTS_MAX); 2]);
        (0..2000).for_each(|term| events.record(Change::Elected { node: NodeId(1), term }, None));
        let list = events.list();
        assert_eq!((list.len(), list[0].change), (EVENTS_MAX, Change::Elected { node: NodeId(1), term: 1999 }));
    }
}
