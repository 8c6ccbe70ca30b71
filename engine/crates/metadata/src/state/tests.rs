use proptest::prelude::*;
use walrus_common::causes::RecoveryCause;
use walrus_common::types::{Epoch, Offset};

pub(crate) use super::fixtures::register;
use super::*;
use crate::state::fixtures::topic_config;

pub(super) fn placement() -> Placement {
    Placement {
        leader: NodeId(1),
        leader_incarnation: 7,
        replicas: vec![Replica { node_id: NodeId(1), disk_id: "d".into() }],
        write_quorum: 1,
    }
}

pub(crate) fn create(name: &str) -> Command {
    Command::CreateTopic {
        name: name.into(),
        config: topic_config(1),
        placement: placement(),
        others: Vec::new(),
        at_ms: 5,
    }
}

pub(super) fn at(partition_id: u64, number: u64, epoch: u64) -> SegmentAt {
    SegmentAt { uid: SegmentUid { partition_id: PartitionId(partition_id), number }, epoch: Epoch(epoch) }
}

fn seal(segment: SegmentAt, count: u64) -> Command {
    let closing = Closing { next: placement(), ..Closing::new(segment, count, 100) };
    Command::SealAndOpen { closings: vec![closing], at_ms: 6 }
}

/// Returns the command with which a recovery seals a segment that may have lost acknowledged records.
pub(super) fn seal_with_loss(segment: SegmentAt, count: u64) -> Command {
    let Command::SealAndOpen { mut closings, at_ms } = seal(segment, count) else {
        unreachable!("`seal` returns `SealAndOpen`")
    };
    closings[0].possible_loss = true;
    Command::SealAndOpen { closings, at_ms }
}

fn record_loss(number: u64, count: u64, left: u64) -> Command {
    let uid = SegmentUid { partition_id: PartitionId(1), number };
    Command::RecordLoss { uid, replicas: placement().replicas, count, left }
}

fn move_to(segment: SegmentAt, offset: u64, generation: u64) -> Command {
    let moves =
        vec![CursorMove { group: "g".into(), cursor: CursorInfo { offset: Offset(offset), generation, used_ms: 0 } }];
    Command::CommitCursors { commits: vec![CursorCommit { segment, moves }] }
}

pub(crate) fn run(commands: &[Command]) -> (State, Vec<Outcome>) {
    let mut state = State::default();
    let outcomes = commands.iter().map(|command| state.apply(command)).collect();
    (state, outcomes)
}

#[test]
fn a_chain_grows_and_its_offsets_follow_the_sealed_counts() {
    let (state, _) = run(&[create("t"), seal(at(1, 1, 1), 10), seal(at(1, 2, 2), 7)]);
    let partition = state.named("t");
    let bases: Vec<_> = partition.segments.iter().map(|s| (s.number, s.base_offset.0, s.epoch.0)).collect();
    assert_eq!(bases, [(1, 0, 1), (2, 10, 2), (3, 17, 3)]);
    assert_eq!(partition.last().phase, Phase::Open);
}

#[test]
fn partitions_have_distinct_ids_and_are_deleted_with_their_topic() {
    let other = Placement { leader: NodeId(2), ..placement() };
    let config = TopicConfig { partitions: 5, ..topic_config(1) };
    let several =
        Command::CreateTopic { name: "t".into(), config, placement: placement(), others: vec![other], at_ms: 5 };
    let (mut state, _) = run(&[create("a"), several, create("b")]);
    let found: Vec<_> = state.partitions_of("t").map(|info| (info.name(), info.id, info.last().leader)).collect();
    let expected = [("t", 2, 1), ("t/1", 3, 2), ("t/2", 4, 1), ("t/3", 5, 2), ("t/4", 6, 1)];
    assert_eq!(found, expected.map(|(name, id, leader)| (name.to_owned(), PartitionId(id), NodeId(leader))));
    assert_eq!(state.named("b").id, PartitionId(7), "ids are not reused");
    let gone = state.apply(&Command::DeleteTopic { name: "t".into(), id: PartitionId(2) });
    assert_eq!(gone, Outcome::Deleted { leaders: BTreeSet::from([NodeId(1), NodeId(2)]) });
    assert_eq!(state.topics.keys().collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(state.partitions.len(), 2);
}

#[test]
fn an_empty_segment_leaves_the_chain_and_its_number_is_not_used_again() {
    let (state, _) = run(&[create("t"), seal(at(1, 1, 1), 10), seal(at(1, 2, 2), 0)]);
    let numbers: Vec<_> = state.named("t").segments.iter().map(|s| s.number).collect();
    assert_eq!(numbers, [1, 3]);
    assert_eq!(state.named("t").last().base_offset, Offset(10));
}

#[test]
fn a_fence_makes_every_older_epoch_stale() {
    let fence =
        Command::BeginSeal { segments: vec![at(1, 1, 1)], recoverers: Vec::new(), cause: RecoveryCause::Unknown };
    let (state, outcomes) = run(&[create("t"), fence, seal(at(1, 1, 1), 10), seal(at(1, 1, 2), 9)]);
    assert_eq!(outcomes[2], Outcome::Applied(vec![false]));
    assert_eq!(outcomes[3], Outcome::Applied(vec![true]));
    assert_eq!(state.named("t").last().base_offset, Offset(9));
}

#[test]
fn a_sealed_count_never_changes() {
    let (before, _) = run(&[create("t"), seal(at(1, 1, 1), 10)]);
    let (after, outcomes) = run(&[create("t"), seal(at(1, 1, 1), 10), seal(at(1, 1, 1), 3), seal(at(1, 1, 2), 3)]);
    assert_eq!(outcomes[2..], [Outcome::Applied(vec![false]), Outcome::Applied(vec![false])]);
    assert_eq!(before.partitions, after.partitions);
}

#[test]
fn offsets_are_not_reused_after_a_possible_loss() {
    let fence =
        Command::BeginSeal { segments: vec![at(1, 1, 1)], recoverers: Vec::new(), cause: RecoveryCause::Unknown };
    let (state, _) = run(&[create("t"), move_to(at(1, 1, 1), 9, 0), fence, seal_with_loss(at(1, 1, 2), 4)]);
    let partition = state.named("t");
    let next = partition.last().base_offset;
    // Ten records fill a segment, and the last append may overshoot.
    assert!(next >= Offset(9 + (1 << 30)), "{next}");
    assert_eq!(partition.lost, [Loss { from: Offset(4), next, exact: false }]);
    let behind = |position| partition.stored_offsets(Offset(position), next + 3);
    assert_eq!((behind(1), behind(4), behind(5)), (6, 3, 3), "gaps do not count as lag");
    assert!(partition.cursors["g"].offset <= next);
    assert_eq!((partition.first_offset(), partition.losses), (Offset(0), 1));
}

#[test]
fn the_gap_ends_at_the_index_limit_and_is_never_empty() {
    for (limit, next) in [(50, 60), (4, 15)] {
        let mut command = seal_with_loss(at(1, 2, 2), 4);
        let Command::SealAndOpen { closings, .. } = &mut command else { unreachable!("it is a seal") };
        closings[0].index_limit = Some(limit);
        let (state, _) = run(&[create("t"), seal(at(1, 1, 1), 10), command]);
        assert_eq!(state.named("t").lost, [Loss { from: Offset(14), next: Offset(next), exact: false }]);
        assert_eq!(state.named("t").last().base_offset, Offset(next));
    }
}

#[test]
fn losses_without_a_record_between_them_are_one_gap_and_do_not_move_the_first_offset() {
    let (state, _) = run(&[create("t"), seal_with_loss(at(1, 1, 1), 0), seal_with_loss(at(1, 2, 2), 0)]);
    let partition = state.named("t");
    assert_eq!(partition.lost, [Loss { from: Offset(0), next: partition.last().base_offset, exact: false }]);
    assert_eq!((partition.first_offset(), partition.losses), (Offset(0), 2));
}

#[test]
fn a_loss_is_open_until_it_is_accepted_or_its_gap_is_deleted() {
    let partition_id = PartitionId(1);
    let (mut state, _) = run(&[create("t"), seal(at(1, 1, 1), 10), seal(at(1, 2, 2), 10), seal(at(1, 3, 3), 10)]);
    let accept = |losses| Command::AcceptLosses { partitions: vec![(partition_id, losses)] };
    let delete = |upto| Command::DeleteRecords { partition_id, upto: Offset(upto) };
    let steps = [
        (accept(5), false),
        (record_loss(1, 10, 6), true),
        (accept(1), false),
        (accept(0), false),
        (record_loss(2, 10, 6), true),
        // This operator had seen only the first loss.
        (accept(1), true),
        (delete(19), true),
        (delete(20), false),
    ];
    for (command, is_open) in steps {
        state.apply(&command);
        assert_eq!(state.named("t").has_open_loss(), is_open, "{command:?}");
    }
}

#[test]
fn records_lost_from_a_sealed_segment_become_a_gap_and_shift_no_offsets() {
    let chain = [create("t"), seal(at(1, 1, 1), 10), seal(at(1, 2, 2), 10)];
    let (mut state, _) = run(&chain);
    let before = state.named("t").last().clone();
    assert_eq!(state.apply(&record_loss(1, 9, 5)), Outcome::Stale);
    assert_eq!(state.apply(&record_loss(3, 10, 5)), Outcome::Stale, "segment 3 is open");
    assert_eq!(state.apply(&record_loss(1, 10, 6)), Outcome::Applied(vec![true]));
    assert_eq!(state.apply(&record_loss(2, 10, 0)), Outcome::Applied(vec![true]));
    let partition = state.named("t");
    assert_eq!(partition.lost, [Loss { from: Offset(6), next: Offset(20), exact: true }]);
    assert_eq!(partition.segments.iter().map(|segment| segment.number).collect::<Vec<_>>(), [1, 3]);
    assert_eq!(partition.last(), &before);
    state.apply(&Command::Trim { partition_id: PartitionId(1), upto: Offset(6), configured: None });
    assert_eq!(
        (state.named("t").first_offset(), state.named("t").lost.len()),
        (Offset(6), 1),
        "a consumer may be positioned at the gap"
    );
    state.apply(&seal(at(1, 3, 3), 10));
    state.apply(&Command::Trim { partition_id: PartitionId(1), upto: Offset(30), configured: None });
    assert_eq!((state.named("t").first_offset(), state.named("t").lost.len()), (Offset(30), 0));
}

#[test]
fn topic_names_can_be_reused_but_ids_cannot() {
    let delete = |id| Command::DeleteTopic { name: "t".into(), id: PartitionId(id) };
    let (state, outcomes) = run(&[create("t"), create("t"), delete(9), delete(1), create("t"), delete(1)]);
    assert_eq!(outcomes[1], Outcome::Exists(PartitionId(1)));
    assert_eq!(outcomes[2], Outcome::Stale);
    assert_eq!(outcomes[4], Outcome::Created(PartitionId(5)));
    assert_eq!(outcomes[5], Outcome::Stale);
    assert_eq!(state.partition_by_id(PartitionId(5)).map(|info| &*info.topic), Some("t"));
    assert!(state.partition_by_id(PartitionId(1)).is_none());
}

#[test]
fn cursors_only_advance_within_a_generation_and_a_seek_begins_a_new_one() {
    let seek = |generation| Command::Seek {
        segment: at(1, 1, 1),
        group: "g".into(),
        generation,
        offset: Offset(2),
        delivered: Vec::new(),
    };
    let open = at(1, 1, 1);
    let (state, outcomes) = run(&[
        create("t"),
        move_to(open, 8, 0),
        move_to(open, 5, 0),
        seek(1),
        seek(0),
        move_to(open, 9, 0),
        move_to(open, 3, 1),
    ]);
    assert_eq!(outcomes[3], Outcome::Stale);
    assert_eq!(state.named("t").cursors["g"], CursorInfo { offset: Offset(3), generation: 1, used_ms: 0 });
}

#[test]
fn a_commit_from_before_a_seek_is_reported_as_stale() {
    let seek = Command::Seek {
        segment: at(1, 1, 1),
        group: "g".into(),
        generation: 0,
        offset: Offset(3),
        delivered: Vec::new(),
    };
    let (_, outcomes) = run(&[create("t"), seek, move_to(at(1, 1, 1), 5, 0), move_to(at(1, 1, 1), 5, 1)]);
    assert_eq!(outcomes[2..], [Outcome::Applied(vec![false]), Outcome::Applied(vec![true])]);
}

#[test]
fn cursors_move_only_through_the_open_segment_at_its_epoch() {
    let fence =
        Command::BeginSeal { segments: vec![at(1, 1, 1)], recoverers: Vec::new(), cause: RecoveryCause::Unknown };
    let (state, outcomes) = run(&[create("t"), move_to(at(1, 1, 7), 8, 0), fence, move_to(at(1, 1, 2), 8, 0)]);
    assert_eq!(outcomes[1], Outcome::Applied(vec![false]));
    assert_eq!(outcomes[3], Outcome::Applied(vec![false]));
    assert!(state.named("t").cursors.is_empty());
}

#[test]
fn a_recoverer_sets_no_cursors() {
    let moves =
        vec![CursorMove { group: "g".into(), cursor: CursorInfo { offset: Offset(3), generation: 0, used_ms: 0 } }];
    let closing =
        |epoch| Closing { next: placement(), cursors: moves.clone(), ..Closing::new(at(1, 1, epoch), 10, 100) };
    let seal = |epoch| Command::SealAndOpen { closings: vec![closing(epoch)], at_ms: 6 };
    let fence =
        Command::BeginSeal { segments: vec![at(1, 1, 1)], recoverers: Vec::new(), cause: RecoveryCause::Unknown };
    assert_eq!(run(&[create("t"), seal(1)]).0.named("t").cursors["g"].offset, Offset(3));
    assert!(run(&[create("t"), fence, seal(2)]).0.named("t").cursors.is_empty());
}

#[test]
fn late_commits_of_a_deleted_group_do_not_affect_its_successor() {
    let open = at(1, 1, 1);
    let delete = |offset| {
        let cursor = CursorInfo { offset: Offset(offset), ..CursorInfo::default() };
        Command::DeleteGroups { segment: open, groups: vec![CursorMove { group: "g".into(), cursor }] }
    };
    let (state, outcomes) = run(&[
        create("t"),
        move_to(open, 8, 0),
        delete(7),
        delete(8),
        move_to(open, 9, 0),
        move_to(open, 2, 1),
        delete(8),
    ]);
    assert_eq!(outcomes[2..4], [Outcome::Applied(vec![false]), Outcome::Applied(vec![true])]);
    assert_eq!(outcomes[4..6], [Outcome::Applied(vec![false]), Outcome::Applied(vec![true])]);
    assert_eq!(outcomes[6], Outcome::Applied(vec![false]));
    assert_eq!(state.named("t").cursors["g"].offset, Offset(2));
}

#[test]
fn an_unchanged_offset_refreshes_a_group_but_does_not_create_one() {
    let open = at(1, 1, 1);
    let used = |group: &str, offset, used_ms| {
        let moves = vec![CursorMove {
            group: group.into(),
            cursor: CursorInfo { offset: Offset(offset), generation: 0, used_ms },
        }];
        Command::CommitCursors { commits: vec![CursorCommit { segment: open, moves }] }
    };
    let (state, _) = run(&[create("t"), used("g", 4, 10), used("g", 4, 20), used("g", 3, 30), used("new", 0, 40)]);
    let cursors: Vec<_> =
        state.named("t").cursors.iter().map(|(group, at)| (&**group, at.offset.0, at.used_ms)).collect();
    assert_eq!(cursors, [("g", 4, 20)]);
}

#[test]
fn segments_record_the_incarnations_of_leader_and_recoverer() {
    let recoverer = Incarnation { node_id: NodeId(2), incarnation_id: 9 };
    let fence =
        Command::BeginSeal { segments: vec![at(1, 1, 1)], recoverers: vec![recoverer], cause: RecoveryCause::Unknown };
    let (state, _) = run(&[create("t"), fence]);
    assert_eq!(state.named("t").last().leader_incarnation, 7);
    assert_eq!(state.named("t").last().phase, Phase::Sealing { recoverer: NodeId(2), recoverer_incarnation: 9 });
}

#[test]
fn set_replicas_needs_a_sealed_segment_and_the_current_replica_set() {
    let (from, to) = (placement().replicas, vec![Replica { node_id: NodeId(2), disk_id: "e".into() }]);
    let change_by = |incarnation_id, number, from: &[Replica]| Command::SetReplicas {
        incarnation_id,
        uid: SegmentUid { partition_id: PartitionId(1), number },
        from: from.to_vec(),
        to: to.clone(),
    };
    let change = |number, from: &[Replica]| change_by(1, number, from);
    let (state, outcomes) = run(&[
        create("t"),
        seal(at(1, 1, 1), 10),
        register(1, 0, "d"),
        change_by(9, 1, &from),
        change(2, &from),
        change(1, &to),
        change(1, &from),
        change(1, &from),
    ]);
    let stale = || Outcome::Stale;
    assert_eq!(outcomes[3..], [stale(), stale(), stale(), Outcome::Applied(vec![true]), stale()]);
    assert_eq!(state.named("t").segments[0].replicas, to);
    assert_eq!(state.named("t").segments[1].replicas, from);
}

#[test]
fn a_replica_is_incomplete_until_its_node_reports_it_complete() {
    let Command::SealAndOpen { mut closings, at_ms } = seal(at(1, 1, 1), 10) else {
        unreachable!("`seal` returns `SealAndOpen`")
    };
    closings[0].incomplete = vec![NodeId(1), NodeId(2)];
    let (mut state, _) = run(&[create("t"), Command::SealAndOpen { closings, at_ms }, register(1, 0, "d")]);
    let replicas = placement().replicas;
    let incarnation_id = state.nodes[&NodeId(1)].incarnation_id;
    let uid = SegmentUid { partition_id: PartitionId(1), number: 1 };
    assert_eq!(state.named("t").segments[0].incomplete, [NodeId(1), NodeId(2)]);
    state.apply(&Command::SetReplicas { incarnation_id, uid, from: replicas.clone(), to: replicas });
    assert!(state.named("t").segments[0].incomplete.is_empty(), "node 2 is not in the replica set");
}

#[test]
fn trimming_removes_whole_sealed_segments_only() {
    let trim = |upto| Command::Trim { partition_id: PartitionId(1), upto: Offset(upto), configured: None };
    let (state, outcomes) =
        run(&[create("t"), seal(at(1, 1, 1), 10), seal(at(1, 2, 2), 10), trim(9), trim(19), trim(999)]);
    assert_eq!(outcomes[3], Outcome::Stale);
    assert_eq!(outcomes[4], Outcome::Applied(vec![true]));
    assert_eq!(state.named("t").first_offset(), Offset(20));
    assert_eq!(state.named("t").segments.len(), 1, "the open segment stays");
}

/// Returns the command that sets the retention of the first topic, if its settings have the version `configured`.
fn set_retention(configured: u64, retention_ms: Option<u64>) -> Command {
    let changes = vec![ConfigChange::Replace(Box::new(TopicConfig { retention_ms, ..topic_config(1) }))];
    Command::ConfigureTopic { name: "t".into(), id: PartitionId(1), configured, changes }
}

/// The stale trim comes from a leader that was isolated and missed the new settings.
#[test]
fn a_trim_based_on_outdated_settings_is_stale() {
    let keep = set_retention(0, None);
    let trim =
        |configured| Command::Trim { partition_id: PartitionId(1), upto: Offset(10), configured: Some(configured) };
    let (_, outcomes) = run(&[create("t"), seal(at(1, 1, 1), 10), keep, trim(0), trim(3)]);
    assert_eq!(outcomes[3..], [Outcome::Stale, Outcome::Applied(vec![true])]);
}

/// Generates commands from small ranges, so that both valid and stale ones are frequent.
pub(super) fn any_command() -> impl Strategy<Value = Command> {
    let segment = (1..6u64, 1..4u64, 1..5u64).prop_map(|(id, number, epoch)| at(id, number, epoch));
    prop_oneof![
        "[ab]".prop_map(|name| create(&name)),
        ("[ab]", 1..8u64).prop_map(|(name, id)| Command::DeleteTopic { name, id: PartitionId(id) }),
        (segment.clone(), 0..12u64).prop_map(|(segment, count)| seal(segment, count)),
        (segment.clone(), 0..12u64).prop_map(|(segment, count)| seal_with_loss(segment, count)),
        (1..4u64, 0..12u64, 0..12u64).prop_map(|(number, count, left)| record_loss(number, count, left)),
        segment.clone().prop_map(|segment| Command::BeginSeal {
            segments: vec![segment],
            recoverers: Vec::new(),
            cause: RecoveryCause::Unknown
        }),
        (segment.clone(), 0..30u64, 0..3u64)
            .prop_map(|(segment, offset, generation)| move_to(segment, offset, generation)),
        (1..6u64, 0..30u64).prop_map(|(partition_id, upto)| Command::Trim {
            partition_id: PartitionId(partition_id),
            upto: Offset(upto),
            configured: None
        }),
        (segment.clone(), 0..30u64, 0..3u64).prop_map(|(segment, offset, generation)| {
            let cursor = CursorInfo { offset: Offset(offset), generation, used_ms: 0 };
            Command::DeleteGroups { segment, groups: vec![CursorMove { group: "g".into(), cursor }] }
        }),
        (segment, 0..3u64, 0..30u64).prop_map(|(segment, generation, offset)| Command::Seek {
            delivered: Vec::new(),
            segment,
            group: "g".into(),
            generation,
            offset: Offset(offset),
        }),
    ]
}

proptest! {
    #[test]
    fn the_same_commands_give_the_same_state_also_through_a_snapshot(commands in prop::collection::vec(any_command(), 0..60)) {
        let (whole, _) = run(&commands);
        let half = commands.len() / 2;
        let (first, _) = run(&commands[..half]);
        let snapshot = serde_json::to_vec(&first).expect("encodes");
        let mut resumed: State = serde_json::from_slice(&snapshot).expect("decodes");
        for command in &commands[half..] {
            resumed.apply(command);
        }
        prop_assert_eq!(whole, resumed);
    }

    #[test]
    fn a_rejected_command_changes_only_the_command_counter(commands in prop::collection::vec(any_command(), 0..60)) {
        let mut state = State::default();
        for (number, command) in (1..).zip(&commands) {
            let before = state.clone();
            let rejected = match state.apply(command) {
                Outcome::Stale | Outcome::UnsupportedLevel(_) | Outcome::BlockedBy(_) | Outcome::Exists(_) => true,
                Outcome::Applied(items) => items.iter().all(|applied| !applied),
                Outcome::Created(_) | Outcome::Registered(_) | Outcome::Deleted { .. } => false,
            };
            prop_assert_eq!(state.commands, number);
            if rejected {
                prop_assert_eq!(&State { commands: before.commands, ..state.clone() }, &before);
            }
        }
    }

    #[test]
    fn every_chain_is_contiguous_but_for_losses_and_ends_in_one_unsealed_segment(commands in prop::collection::vec(any_command(), 0..60)) {
        let (state, _) = run(&commands);
        for partition in state.partitions.values() {
            for pair in partition.segments.iter().collect::<Vec<_>>().windows(2) {
                let Phase::Sealed { count, .. } = pair[0].phase else { panic!("only the last may be unsealed") };
                prop_assert!(count > 0);
                let (end, next) = (pair[0].base_offset + count, pair[1].base_offset);
                let missing = partition.lost.iter().filter(|loss| end <= loss.from && loss.next <= next);
                prop_assert_eq!(end + missing.map(|loss| loss.next - loss.from).sum::<u64>(), next);
                prop_assert!(pair[0].number < pair[1].number && pair[0].epoch < pair[1].epoch);
            }
            let unsealed = !matches!(partition.last().phase, Phase::Sealed { .. });
            prop_assert!(unsealed);
        }
    }
}

/// Otherwise retention would delete records according to settings that were reverted.
#[test]
fn a_delayed_settings_change_does_not_undo_a_newer_one() {
    let (mut state, _) = run(&[create("t")]);
    let by_mistake = set_retention(0, Some(60_000));
    assert_eq!(state.apply(&set_retention(0, None)), Outcome::Applied(vec![true]));
    assert_eq!(state.apply(&by_mistake), Outcome::Stale);
    let newest = state.topics["t"].configured;
    assert_eq!(state.apply(&set_retention(newest, Some(60_000))), Outcome::Applied(vec![true]));
}
