use walrus_common::types::Epoch;

use super::*;
use crate::state::fixtures::{cluster_in_racks, create_topic, replica};
use crate::state::{Command, Holdings};

const HOLDER: Incarnation = Incarnation { node_id: NodeId(1), incarnation_id: 10 };

/// Three nodes and a claimed partition. Segments 1 to 4 are sealed with 10 records each, and 5 is open.
struct Fixture {
    state: State,
    id: PartitionId,
}

impl Fixture {
    fn new() -> Self {
        let mut state = cluster_in_racks(&["", "", ""]);
        state.apply(&create_topic("t", 3));
        let partition = state.named_mut("t");
        let segment = |number: u64| SegmentInfo {
            number,
            base_offset: Offset(10 * (number - 1)),
            epoch: Epoch(number),
            replicas: [1, 2, 3].map(replica).into(),
            phase: if number < 5 { Phase::Sealed { count: 10, bytes: 5000, at_ms: 100 * number } } else { Phase::Open },
            opened_at_ms: 100 * (number - 1),
            max_time_ms: Some([7, 9, 8, 6, 0][number as usize - 1]),
            ..partition.last().clone()
        };
        partition.segments = (1..=5).map(segment).collect::<Vec<_>>().into();
        let mut fixture = Fixture { id: partition.id, state };
        assert!(fixture.step(CompactionStep::Claim { holder: HOLDER }));
        fixture
    }

    fn info(&self) -> &PartitionInfo {
        self.state.named("t")
    }

    /// Returns true if the command is applied. Otherwise it must leave the partition alone.
    fn apply(&mut self, command: &Command) -> bool {
        let before = self.info().clone();
        let is_applied = self.state.apply(command) != Outcome::Stale;
        assert!(is_applied || *self.info() == before);
        is_applied
    }

    fn step(&mut self, step: CompactionStep) -> bool {
        self.apply(&Command::Compact { partition_id: self.id, steps: self.info().compaction.steps, step })
    }

    fn open(&mut self, number: u64) -> SegmentUid {
        assert!(self.step(CompactionStep::OpenOutput { number }));
        self.info().compaction.output().expect("is open").uid(self.id)
    }

    fn swap(&mut self, end: u64, synced: &[u64]) -> bool {
        let synced = synced.iter().copied().map(NodeId).collect();
        self.step(CompactionStep::Swap { end: Offset(end), bytes: 4200, synced, holes: Holes::NONE })
    }

    fn lose(&mut self, uid: SegmentUid, left: u64) -> bool {
        self.apply(&Command::RecordLoss { uid, replicas: [1, 2, 3].map(replica).into(), count: 10, left })
    }

    fn original(&self, number: u64) -> SegmentUid {
        SegmentUid { partition_id: self.id, number }
    }
}

#[test]
fn an_output_replaces_the_segments_that_it_spans() {
    let mut fixture = Fixture::new();
    let output = fixture.open(1);
    assert!(fixture.state.segment(output).is_none());
    assert!(fixture.swap(30, &[1, 3]));
    let info = fixture.info();
    let files: Vec<SegmentUid> = info.segments.iter().map(|segment| segment.uid(info.id)).collect();
    assert_eq!(files, [output, fixture.original(4), fixture.original(5)]);
    let merged = fixture.state.segment(output).expect("is in the chain");
    assert_eq!(merged.phase, Phase::Sealed { count: 30, bytes: 4200, at_ms: 300 });
    assert_eq!((merged.opened_at_ms, merged.max_time_ms, &merged.incomplete[..]), (0, Some(9), &[NodeId(2)][..]));
    assert_eq!((info.compaction.swaps, info.compaction.output(), info.changed), (1, None, fixture.state.commands));
    assert_eq!(info.segments.sealed_bytes(), 4200 + 5000 - 2 * 4096);
}

#[test]
fn a_swap_needs_a_quorum_of_existing_replicas_and_the_end_of_a_sealed_segment() {
    let mut fixture = Fixture::new();
    assert!(!fixture.swap(10, &[1, 2, 3]), "no output is open");
    assert!(!fixture.step(CompactionStep::OpenOutput { number: 5 }));
    fixture.open(2);
    assert!([10, 15, 50].iter().all(|end| !fixture.swap(*end, &[1, 2, 3])));
    assert!(!fixture.swap(20, &[1, 4]));
    fixture.state.nodes.get_mut(&NodeId(2)).expect("is registered").disk_id = "another".into();
    assert!(!fixture.swap(20, &[1, 2]), "the disk that confirmed the output is gone");
    assert!(fixture.swap(20, &[1, 3]));
    assert_eq!(fixture.info().segments[1].replicas, [1, 3].map(replica));
}

#[test]
fn a_loss_a_trim_or_new_settings_stop_a_pass() {
    let changes: [fn(&mut Fixture); 3] = [
        |fixture| assert!(fixture.lose(fixture.original(4), 5)),
        |fixture| fixture.state.topics.get_mut("t").expect("exists").configured += 1,
        |fixture| assert_ne!(fixture.state.trim(fixture.id, Offset(10)), Outcome::Stale),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut fixture = Fixture::new();
        fixture.open(1);
        change(&mut fixture);
        assert!(!fixture.swap(20, &[1, 2, 3]));
        let finish = CompactionStep::Finish { cleaned_end: Offset(20), cleaned: Vec::new() };
        assert!(index == 2 || !fixture.step(finish));
        assert!(fixture.step(CompactionStep::Release));
    }
}

#[test]
fn an_output_does_not_span_a_gap() {
    let mut fixture = Fixture::new();
    assert!(fixture.lose(fixture.original(1), 5) && fixture.step(CompactionStep::Release));
    assert!(fixture.step(CompactionStep::Claim { holder: HOLDER }));
    fixture.open(1);
    assert!(!fixture.swap(15, &[1, 2]) && !fixture.swap(20, &[1, 2]) && fixture.swap(5, &[1, 2]));
}

#[test]
fn the_steps_of_a_released_claim_are_stale_and_its_file_is_not_allocated_again() {
    let mut fixture = Fixture::new();
    assert!(!fixture.step(CompactionStep::Claim { holder: HOLDER }));
    let (abandoned, steps) = (fixture.open(1), fixture.info().compaction.steps);
    assert!(fixture.step(CompactionStep::Release));
    assert_eq!(fixture.info().changed, fixture.state.commands, "the replicas must notice");
    assert!(fixture.step(CompactionStep::Claim { holder: HOLDER }));
    assert_ne!(fixture.open(1), abandoned);
    let step =
        CompactionStep::Swap { end: Offset(10), bytes: 4200, synced: vec![NodeId(1), NodeId(2)], holes: Holes::NONE };
    assert!(!fixture.apply(&Command::Compact { partition_id: fixture.id, steps, step }));
}

#[test]
fn commands_about_a_replaced_file_do_not_affect_its_successor() {
    let mut fixture = Fixture::new();
    let output = fixture.open(2);
    assert!(fixture.swap(20, &[1, 2, 3]));
    let replicas: Vec<Replica> = [1, 2, 3].map(replica).into();
    let set = |uid| Command::SetReplicas { incarnation_id: 10, uid, from: replicas.clone(), to: replicas.clone() };
    assert!(!fixture.apply(&set(fixture.original(2))) && !fixture.lose(fixture.original(2), 0));
    assert!(fixture.apply(&set(output)) && fixture.lose(output, 0));
}

#[test]
fn a_survivor_keeps_the_outputs_in_its_chain_and_ends_the_claim() {
    let mut fixture = Fixture::new();
    let swapped = fixture.open(1);
    assert!(fixture.swap(20, &[1, 2]));
    let unfinished = fixture.open(3);
    let files = [(swapped, 20), (unfinished, 3), (fixture.original(3), 10), (fixture.original(4), 10)];
    let held = Holdings { files: files.map(|(uid, count)| (uid, (count, 5000))).into(), ..Holdings::default() };
    assert!(!fixture.state.is_older_than(unfinished));
    let node = fixture.state.nodes[&NodeId(1)].clone();
    assert_eq!(fixture.state.keep_only(NodeId(1), node, &held, 0)[0].records, 40);
    assert_eq!((fixture.info().last().number, &fixture.info().compaction.claim), (6, &None));
}
