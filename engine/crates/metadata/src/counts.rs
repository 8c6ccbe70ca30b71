//! Counts the recoveries and the changes of leader by cause, as the commands are applied.
//!
//! **Invariant:** each counts for one process: the recoverer, or the new leader. The sum over the nodes is therefore the
//! cluster's count, a node that stops takes none of its own handovers with it, and a replayed command counts for a
//! process that has ended.

use std::collections::BTreeMap;

use walrus_common::causes::{LeaderChangeCause, RecoveryCause};
use walrus_common::collections::SmallMap;
use walrus_common::types::{NodeId, Rotation};

use crate::state::{Closing, Command, Incarnation, Outcome, Phase, SegmentAt, State};

/// The counts of one process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counts {
    /// The open segments for which it was the first recoverer.
    pub recoveries: BTreeMap<RecoveryCause, u64>,
    /// The times that it has become a partition's leader in place of another node.
    pub leader_changes: BTreeMap<LeaderChangeCause, u64>,
}

#[derive(Clone, Copy)]
pub(crate) enum Counted {
    Recovery(RecoveryCause),
    LeaderChange(LeaderChangeCause),
}

/// What each item of a command counts as if it is applied, and for whom.
type Expected = Vec<Option<(Incarnation, Counted)>>;

/// The counts of each node's latest process that has any, with its incarnation id.
#[derive(Default)]
pub(crate) struct Tally(SmallMap<NodeId, (u64, Counts)>);

impl Tally {
    pub(crate) fn of(&self, process: Incarnation) -> Counts {
        match self.0.get(&process.node_id) {
            Some((incarnation_id, counts)) if *incarnation_id == process.incarnation_id => counts.clone(),
            _ => Counts::default(),
        }
    }

    pub(crate) fn add(&mut self, expected: Expected, outcome: &Outcome) {
        let Outcome::Applied(are_applied) = outcome else { return };
        for (expected, is_applied) in expected.into_iter().zip(are_applied) {
            let (Some((process, counted)), true) = (expected, *is_applied) else { continue };
            let (incarnation_id, counts) = self.0.entry(process.node_id).or_default();
            if std::mem::replace(incarnation_id, process.incarnation_id) != process.incarnation_id {
                *counts = Counts::default();
            }
            match counted {
                Counted::Recovery(cause) => *counts.recoveries.entry(cause).or_default() += 1,
                Counted::LeaderChange(cause) => *counts.leader_changes.entry(cause).or_default() += 1,
            }
        }
    }
}

/// Call it before `command` is applied to `state`.
pub(crate) fn expected(state: &State, command: &Command) -> Expected {
    match command {
        Command::BeginSeal { segments, recoverers, cause } => {
            let item = |(at, by): (&SegmentAt, &Incarnation)| Some((*by, recovery(state, *at, *cause)?));
            segments.iter().zip(recoverers).map(item).collect()
        }
        Command::SealAndOpen { closings, .. } => closings.iter().map(|closing| leader_change(state, closing)).collect(),
        _ => Vec::new(),
    }
}

/// Returns `None` if the recovery only gets another recoverer.
fn recovery(state: &State, at: SegmentAt, cause: RecoveryCause) -> Option<Counted> {
    let last = state.partition_by_id(at.uid.partition_id)?.last();
    if last.phase != Phase::Open {
        return None;
    }
    // The Raft leader puts the segments of failed and of restarted nodes into one command.
    let has_restarted = !state.is_current(last.leader, last.leader_incarnation);
    Some(Counted::Recovery(if has_restarted { RecoveryCause::Restart } else { cause }))
}

fn leader_change(state: &State, closing: &Closing) -> Option<(Incarnation, Counted)> {
    let partition = state.partition_by_id(closing.segment.uid.partition_id)?;
    let last = partition.last();
    if closing.next.leader == last.leader {
        return None;
    }

    let cause = if last.phase != Phase::Open {
        LeaderChangeCause::Failover
    } else if state.leaving.contains(&last.leader) {
        LeaderChangeCause::Decommission
    } else if closing.hands_over {
        LeaderChangeCause::StepDown
    } else if state.topic_of(partition).config.effective_rotation() == Rotation::Always {
        LeaderChangeCause::Rotation
    } else {
        LeaderChangeCause::Placement
    };
    let leader = Incarnation { node_id: closing.next.leader, incarnation_id: closing.next.leader_incarnation };
    Some((leader, Counted::LeaderChange(cause)))
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use super::*;
    use crate::events::Events;
    use crate::state::fixtures::{cluster_in_racks, create_topic};

    fn process(state: &State, node_id: NodeId) -> Incarnation {
        Incarnation { node_id, incarnation_id: state.nodes[&node_id].incarnation_id }
    }

    fn last_at(state: &State) -> SegmentAt {
        let partition = state.named("t");
        SegmentAt { uid: partition.last().uid(partition.id), epoch: partition.last().epoch }
    }

    fn seal(state: &State, leader: Incarnation) -> Command {
        let mut closing = Closing::new(last_at(state), 1, 1);
        closing.next.leader = leader.node_id;
        closing.next.leader_incarnation = leader.incarnation_id;
        Command::SealAndOpen { closings: vec![closing], at_ms: 0 }
    }

    #[test]
    fn a_failover_counts_once_although_its_commands_are_repeated_and_its_recoverer_is_replaced() {
        let state = &mut cluster_in_racks(&[""; 3]);
        state.apply(&create_topic("t", 3));
        let [first, second, third] = [1, 2, 3].map(|id| process(state, NodeId(id)));
        state.apply(&seal(state, first));
        let events = Events::default();
        let apply_twice = |state: &mut State, command: Command| {
            events.apply(state, &command);
            events.apply(state, &command);
        };

        let rollover = seal(state, first);
        apply_twice(state, rollover);
        for recoverer in [second, third] {
            let segments = vec![last_at(state)];
            let cause = RecoveryCause::StalledCommit;
            apply_twice(state, Command::BeginSeal { segments, recoverers: vec![recoverer], cause });
        }
        let failover = seal(state, third);
        apply_twice(state, failover);

        let recovered = Counts { recoveries: [(RecoveryCause::StalledCommit, 1)].into(), ..Counts::default() };
        let took_over = Counts { leader_changes: [(LeaderChangeCause::Failover, 1)].into(), ..Counts::default() };
        assert_eq!([first, second, third].map(|it| events.counts(it)), [Counts::default(), recovered, took_over]);
        let restarted = Incarnation { incarnation_id: third.incarnation_id + 1, ..third };
        assert_eq!(events.counts(restarted), Counts::default());
    }
}
