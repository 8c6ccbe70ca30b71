use proptest::prelude::*;

use super::*;
use crate::state::seal_times::Candidate;

fn config() -> TopicConfig {
    TopicConfig {
        partitions: 1,
        rotation: Rotation::Always,
        compact: false,
        replicas: 1,
        durability: Durability::PageCache,
        acks: AckPolicy::Quorum,
        segment_entries: 10,
        segment_bytes: 1000,
        retention_bytes: None,
        retention_ms: None,
    }
}

fn placement() -> Placement {
    Placement {
        leader: 1,
        leader_incarnation: 7,
        replicas: vec![Replica { node_id: 1, disk_id: "d".into() }],
        write_quorum: 1,
    }
}

pub(crate) fn create(name: &str) -> Command {
    Command::CreateTopic { name: name.into(), config: config(), placement: placement(), others: Vec::new(), at_ms: 5 }
}

fn at(partition_id: u64, number: u64, epoch: u64) -> SegmentAt {
    SegmentAt { uid: SegmentUid { partition_id, number }, epoch }
}

fn seal(segment: SegmentAt, count: u64) -> Command {
    let closing = Closing {
        segment,
        count,
        bytes: 100,
        possible_loss: false,
        holders: None,
        next: placement(),
        cursors: Vec::new(),
        hands_over: false,
        ahead_ms: None,
        short: Vec::new(),
    };
    Command::SealAndOpen { closings: vec![closing], at_ms: 6 }
}

/// A recovery closes the segment, and acknowledged records may be missing.
fn seal_with_loss(segment: SegmentAt, count: u64) -> Command {
    let Command::SealAndOpen { mut closings, at_ms } = seal(segment, count) else { unreachable!("it is one") };
    closings[0].possible_loss = true;
    Command::SealAndOpen { closings, at_ms }
}

fn record_loss(number: u64, count: u64, left: u64) -> Command {
    let uid = SegmentUid { partition_id: 1, number };
    Command::RecordLoss { uid, replicas: placement().replicas, count, left }
}

fn move_to(segment: SegmentAt, offset: u64, generation: u64) -> Command {
    let moves =
        vec![CursorMove { group: "g".into(), cursor: CursorInfo { offset: Offset(offset), generation, used_ms: 0 } }];
    Command::CommitCursors { commits: vec![CursorCommit { segment, moves }] }
}

pub(crate) fn register(node_id: u64, generation: u64, disk_id: &str) -> Command {
    let info = NodeInfo {
        generation,
        disk_id: disk_id.into(),
        incarnation_id: 1,
        peer_address: "p".into(),
        client_address: "c".into(),
    };
    Command::RegisterNode { node_id, info }
}

pub(crate) fn run(commands: &[Command]) -> (State, Vec<Outcome>) {
    let mut state = State::default();
    let outcomes = commands.iter().map(|command| state.apply(command)).collect();
    (state, outcomes)
}

#[test]
fn a_chain_grows_and_its_offsets_follow_the_sealed_counts() {
    let (state, _) = run(&[create("t"), seal(at(1, 1, 1), 10), seal(at(1, 2, 2), 7)]);
    let topic = &state.topics["t"];
    let bases: Vec<_> = topic.segments.iter().map(|s| (s.number, s.base_offset.0, s.epoch)).collect();
    assert_eq!(bases, [(1, 0, 1), (2, 10, 2), (3, 17, 3)]);
    assert_eq!(topic.last().phase, Phase::Open);
}

#[test]
fn a_search_by_time_leaves_out_segments_that_were_sealed_well_before() {
    let sealed = |segment, ms, ahead_ms| {
        let Command::SealAndOpen { mut closings, .. } = seal(segment, 10) else { unreachable!("it is one") };
        closings[0].ahead_ms = ahead_ms;
        Command::SealAndOpen { closings, at_ms: ms }
    };
    let candidates = |second_ms, ahead_ms, time_ms| {
        let seals = [sealed(at(1, 1, 1), 1_000_000, Some(0)), sealed(at(1, 2, 2), second_ms, ahead_ms)];
        let (state, _) = run(&[&[create("t")][..], &seals].concat());
        let all = Candidate::all(&state.topics["t"], 10_000_000, time_ms);
        all.iter().map(|found| (found.number, found.appended_ms)).collect::<Vec<_>>()
    };
    let (hour, some_seconds) = (3_600_000, 10_000);
    let first = |time_ms| candidates(2_000_000, Some(5), time_ms)[0];
    assert_eq!(first(1_070_000), (1, 1_060_000), "another clock may have been a minute behind");
    assert_eq!(first(1_070_001), (2, 1_070_001 - 5 - some_seconds));
    assert_eq!(candidates(2_000_000, Some(5), 3_000_000), [(3, 0)]);
    let appended_ms = 5_000_000 - hour - some_seconds;
    assert_eq!(candidates(2_000_000, None, 5_000_000), [(2, appended_ms), (3, appended_ms)], "as far as can be");
    assert_eq!(candidates(7, Some(0), 3_000_000), [(2, 2_990_000), (3, 0)], "a clock that was wrong tells nothing");
}

#[test]
fn partitions_have_ids_of_their_own_and_come_and_go_with_their_topic() {
    let other = Placement { leader: 2, ..placement() };
    let config = TopicConfig { partitions: 5, ..config() };
    let several =
        Command::CreateTopic { name: "t".into(), config, placement: placement(), others: vec![other], at_ms: 5 };
    let (mut state, _) = run(&[create("a"), several, create("b")]);
    let found: Vec<_> = state.partitions("t").map(|(name, info)| (name, info.id, info.last().leader)).collect();
    let expected = [("t", 2, 1), ("t/1", 3, 2), ("t/2", 4, 1), ("t/3", 5, 2), ("t/4", 6, 1)];
    assert_eq!(found, expected.map(|(name, id, leader)| (name.to_owned(), id, leader)));
    assert_eq!(state.topics["b"].id, 7, "no id is given twice");
    let gone = state.apply(&Command::DeleteTopic { name: "t".into(), id: 2 });
    assert_eq!(gone, Outcome::Deleted { leaders: BTreeSet::from([1, 2]) });
    assert_eq!(state.topics.keys().collect::<Vec<_>>(), ["a", "b"]);
}

#[test]
fn an_empty_segment_leaves_the_chain_and_its_number_is_not_used_again() {
    let (state, _) = run(&[create("t"), seal(at(1, 1, 1), 10), seal(at(1, 2, 2), 0)]);
    let numbers: Vec<_> = state.topics["t"].segments.iter().map(|s| s.number).collect();
    assert_eq!(numbers, [1, 3]);
    assert_eq!(state.topics["t"].last().base_offset, Offset(10));
}

#[test]
fn a_fence_makes_every_older_epoch_stale() {
    let fence = Command::BeginSeal { segments: vec![at(1, 1, 1)], recoverers: Vec::new() };
    let (state, outcomes) = run(&[create("t"), fence, seal(at(1, 1, 1), 10), seal(at(1, 1, 2), 9)]);
    assert_eq!(outcomes[2], Outcome::Applied(vec![false]));
    assert_eq!(outcomes[3], Outcome::Applied(vec![true]));
    assert_eq!(state.topics["t"].last().base_offset, Offset(9));
}

#[test]
fn a_sealed_count_never_changes() {
    let (before, _) = run(&[create("t"), seal(at(1, 1, 1), 10)]);
    let (after, outcomes) = run(&[create("t"), seal(at(1, 1, 1), 10), seal(at(1, 1, 1), 3), seal(at(1, 1, 2), 3)]);
    assert_eq!(outcomes[2..], [Outcome::Applied(vec![false]), Outcome::Applied(vec![false])]);
    assert_eq!(before.topics, after.topics);
}

#[test]
fn after_a_possible_loss_no_offset_is_given_a_second_time() {
    let fence = Command::BeginSeal { segments: vec![at(1, 1, 1)], recoverers: Vec::new() };
    let (state, _) = run(&[create("t"), move_to(at(1, 1, 1), 9, 0), fence, seal_with_loss(at(1, 1, 2), 4)]);
    let topic = &state.topics["t"];
    let next = topic.last().base_offset;
    // Ten records fill a segment, and the last append may bring more.
    assert!(next >= Offset(9 + (1 << 30)), "{next}");
    assert_eq!(topic.lost, [Loss { from: Offset(4), next, exact: false }]);
    let behind = |position| topic.records_between(Offset(position), next + 3);
    assert_eq!((behind(1), behind(4), behind(5)), (6, 3, 3), "nobody has to read a gap");
    assert!(topic.cursors["g"].offset <= next);
    assert_eq!((topic.first_offset(), topic.losses), (Offset(0), 1));
}

#[test]
fn losses_without_a_record_between_them_are_one_gap_and_do_not_move_the_first_offset() {
    let (state, _) = run(&[create("t"), seal_with_loss(at(1, 1, 1), 0), seal_with_loss(at(1, 2, 2), 0)]);
    let topic = &state.topics["t"];
    assert_eq!(topic.lost, [Loss { from: Offset(0), next: topic.last().base_offset, exact: false }]);
    assert_eq!((topic.first_offset(), topic.losses), (Offset(0), 2));
}

#[test]
fn what_no_copy_of_a_sealed_segment_holds_is_a_gap_and_nothing_else_moves() {
    let chain = [create("t"), seal(at(1, 1, 1), 10), seal(at(1, 2, 2), 10)];
    let (mut state, _) = run(&chain);
    let before = state.topics["t"].last().clone();
    assert_eq!(state.apply(&record_loss(1, 9, 5)), Outcome::Stale);
    assert_eq!(state.apply(&record_loss(3, 10, 5)), Outcome::Stale, "it is open");
    assert_eq!(state.apply(&record_loss(1, 10, 6)), Outcome::Applied(vec![true]));
    assert_eq!(state.apply(&record_loss(2, 10, 0)), Outcome::Applied(vec![true]));
    let topic = &state.topics["t"];
    assert_eq!(topic.lost, [Loss { from: Offset(6), next: Offset(20), exact: true }]);
    assert_eq!(topic.segments.iter().map(|segment| segment.number).collect::<Vec<_>>(), [1, 3]);
    assert_eq!(topic.last(), &before);
    state.apply(&Command::Trim { partition_id: 1, upto: Offset(6), configured: None });
    assert_eq!(
        (state.topics["t"].first_offset(), state.topics["t"].lost.len()),
        (Offset(6), 1),
        "readers may stand there"
    );
    state.apply(&seal(at(1, 3, 3), 10));
    state.apply(&Command::Trim { partition_id: 1, upto: Offset(30), configured: None });
    assert_eq!((state.topics["t"].first_offset(), state.topics["t"].lost.len()), (Offset(30), 0));
}

#[test]
fn a_name_belongs_to_one_topic_at_a_time_and_an_id_to_one_for_ever() {
    let delete = |id| Command::DeleteTopic { name: "t".into(), id };
    let (state, outcomes) = run(&[create("t"), create("t"), delete(9), delete(1), create("t"), delete(1)]);
    assert_eq!(outcomes[1], Outcome::Exists(1));
    assert_eq!(outcomes[2], Outcome::Stale);
    assert_eq!(outcomes[4], Outcome::Created(5));
    assert_eq!(outcomes[5], Outcome::Stale);
    assert_eq!(state.partition_by_id(5).map(|(name, _)| name), Some("t"));
    assert!(state.partition_by_id(1).is_none());
}

#[test]
fn cursors_only_advance_within_a_generation_and_a_seek_begins_a_new_one() {
    let seek = |generation| Command::Seek { segment: at(1, 1, 1), group: "g".into(), generation, offset: Offset(2) };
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
    assert_eq!(state.topics["t"].cursors["g"], CursorInfo { offset: Offset(3), generation: 1, used_ms: 0 });
}

#[test]
fn a_commit_of_a_cursor_that_was_set_meanwhile_says_so() {
    let seek = Command::Seek { segment: at(1, 1, 1), group: "g".into(), generation: 0, offset: Offset(3) };
    let (_, outcomes) = run(&[create("t"), seek, move_to(at(1, 1, 1), 5, 0), move_to(at(1, 1, 1), 5, 1)]);
    assert_eq!(outcomes[2..], [Outcome::Applied(vec![false]), Outcome::Applied(vec![true])]);
}

#[test]
fn cursors_move_only_through_the_open_segment_at_its_epoch() {
    let fence = Command::BeginSeal { segments: vec![at(1, 1, 1)], recoverers: Vec::new() };
    let (state, outcomes) = run(&[create("t"), move_to(at(1, 1, 7), 8, 0), fence, move_to(at(1, 1, 2), 8, 0)]);
    assert_eq!(outcomes[1], Outcome::Applied(vec![false]));
    assert_eq!(outcomes[3], Outcome::Applied(vec![false]));
    assert!(state.topics["t"].cursors.is_empty());
}

#[test]
fn a_recoverer_sets_no_cursors() {
    let moves =
        vec![CursorMove { group: "g".into(), cursor: CursorInfo { offset: Offset(3), generation: 0, used_ms: 0 } }];
    let closing = |epoch| Closing {
        segment: at(1, 1, epoch),
        count: 10,
        bytes: 100,
        possible_loss: false,
        holders: None,
        next: placement(),
        cursors: moves.clone(),
        hands_over: false,
        ahead_ms: None,
        short: Vec::new(),
    };
    let seal = |epoch| Command::SealAndOpen { closings: vec![closing(epoch)], at_ms: 6 };
    let fence = Command::BeginSeal { segments: vec![at(1, 1, 1)], recoverers: Vec::new() };
    assert_eq!(run(&[create("t"), seal(1)]).0.topics["t"].cursors["g"].offset, Offset(3));
    assert!(run(&[create("t"), fence, seal(2)]).0.topics["t"].cursors.is_empty());
}

#[test]
fn a_deleted_group_begins_anew_and_late_commits_of_the_old_one_move_nothing() {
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
    assert_eq!(state.topics["t"].cursors["g"].offset, Offset(2));
}

#[test]
fn a_group_that_stays_where_it_is_was_used_all_the_same_and_one_that_is_new_is_not_made_by_that() {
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
        state.topics["t"].cursors.iter().map(|(group, at)| (&**group, at.offset.0, at.used_ms)).collect();
    assert_eq!(cursors, [("g", 4, 20)]);
}

#[test]
fn an_opening_and_a_recovery_name_the_run() {
    let recoverer = Incarnation { node_id: 2, incarnation_id: 9 };
    let fence = Command::BeginSeal { segments: vec![at(1, 1, 1)], recoverers: vec![recoverer] };
    let (state, _) = run(&[create("t"), fence]);
    assert_eq!(state.topics["t"].last().leader_incarnation, 7);
    assert_eq!(state.topics["t"].last().phase, Phase::Sealing { recoverer: 2, recoverer_incarnation: 9 });
}

#[test]
fn only_the_copies_of_a_sealed_segment_change_and_only_from_what_the_caller_knows() {
    let (from, to) = (placement().replicas, vec![Replica { node_id: 2, disk_id: "e".into() }]);
    let change_by = |incarnation_id, number, from: &[Replica]| Command::SetReplicas {
        incarnation_id,
        uid: SegmentUid { partition_id: 1, number },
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
    assert_eq!(state.topics["t"].segments[0].replicas, to);
    assert_eq!(state.topics["t"].segments[1].replicas, from);
}

#[test]
fn a_copy_counts_as_short_until_its_own_node_says_otherwise() {
    let Command::SealAndOpen { mut closings, at_ms } = seal(at(1, 1, 1), 10) else { unreachable!("it is one") };
    closings[0].short = vec![1, 2];
    let (mut state, _) = run(&[create("t"), Command::SealAndOpen { closings, at_ms }, register(1, 0, "d")]);
    let copies = placement().replicas;
    let incarnation_id = state.nodes[&1].incarnation_id;
    let uid = SegmentUid { partition_id: 1, number: 1 };
    assert_eq!(state.topics["t"].segments[0].short, [1, 2]);
    state.apply(&Command::SetReplicas { incarnation_id, uid, from: copies.clone(), to: copies });
    assert!(state.topics["t"].segments[0].short.is_empty(), "node 2 is not of the set");
}

#[test]
fn trimming_removes_whole_sealed_segments_only() {
    let trim = |upto| Command::Trim { partition_id: 1, upto: Offset(upto), configured: None };
    let (state, outcomes) =
        run(&[create("t"), seal(at(1, 1, 1), 10), seal(at(1, 2, 2), 10), trim(9), trim(19), trim(999)]);
    assert_eq!(outcomes[3], Outcome::Stale);
    assert_eq!(outcomes[4], Outcome::Applied(vec![true]));
    assert_eq!(state.topics["t"].first_offset(), Offset(20));
    assert_eq!(state.topics["t"].segments.len(), 1, "the open segment stays");
}

/// A leader that was cut off for a while, and so does not know them.
#[test]
fn what_newer_settings_keep_is_not_trimmed_by_older_ones() {
    let keep = Command::ConfigureTopic {
        name: "t".into(),
        id: 1,
        configured: Some(0),
        changes: vec![ConfigChange::RetentionMs(None)],
    };
    let trim = |configured| Command::Trim { partition_id: 1, upto: Offset(10), configured: Some(configured) };
    let (_, outcomes) = run(&[create("t"), seal(at(1, 1, 1), 10), keep, trim(0), trim(3)]);
    assert_eq!(outcomes[3..], [Outcome::Stale, Outcome::Applied(vec![true])]);
}

/// Commands that often hit and often miss.
fn any_command() -> impl Strategy<Value = Command> {
    let segment = (1..6u64, 1..4u64, 1..5u64).prop_map(|(id, number, epoch)| at(id, number, epoch));
    prop_oneof![
        "[ab]".prop_map(|name| create(&name)),
        ("[ab]", 1..8u64).prop_map(|(name, id)| Command::DeleteTopic { name, id }),
        (segment.clone(), 0..12u64).prop_map(|(segment, count)| seal(segment, count)),
        (segment.clone(), 0..12u64).prop_map(|(segment, count)| seal_with_loss(segment, count)),
        (1..4u64, 0..12u64, 0..12u64).prop_map(|(number, count, left)| record_loss(number, count, left)),
        segment.clone().prop_map(|segment| Command::BeginSeal { segments: vec![segment], recoverers: Vec::new() }),
        (segment.clone(), 0..30u64, 0..3u64)
            .prop_map(|(segment, offset, generation)| move_to(segment, offset, generation)),
        (1..6u64, 0..30u64).prop_map(|(partition_id, upto)| Command::Trim {
            partition_id,
            upto: Offset(upto),
            configured: None
        }),
        (segment.clone(), 0..30u64, 0..3u64).prop_map(|(segment, offset, generation)| {
            let cursor = CursorInfo { offset: Offset(offset), generation, used_ms: 0 };
            Command::DeleteGroups { segment, groups: vec![CursorMove { group: "g".into(), cursor }] }
        }),
        (segment, 0..3u64, 0..30u64).prop_map(|(segment, generation, offset)| Command::Seek {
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
    fn a_refused_command_changes_nothing_but_the_count(commands in prop::collection::vec(any_command(), 0..60)) {
        let mut state = State::default();
        for (number, command) in (1..).zip(&commands) {
            let before = state.clone();
            let refused = match state.apply(command) {
                Outcome::Stale | Outcome::Exists(_) => true,
                Outcome::Applied(items) => items.iter().all(|applied| !applied),
                Outcome::Created(_) | Outcome::Registered(_) | Outcome::Deleted { .. } => false,
            };
            prop_assert_eq!(state.commands, number);
            if refused {
                prop_assert_eq!(&State { commands: before.commands, ..state.clone() }, &before);
            }
        }
    }

    #[test]
    fn every_chain_is_contiguous_but_for_losses_and_ends_in_one_unsealed_segment(commands in prop::collection::vec(any_command(), 0..60)) {
        let (state, _) = run(&commands);
        for topic in state.topics.values() {
            for pair in topic.segments.windows(2) {
                let Phase::Sealed { count, .. } = pair[0].phase else { panic!("only the last may be unsealed") };
                prop_assert!(count > 0);
                let (end, next) = (pair[0].base_offset + count, pair[1].base_offset);
                let missing = topic.lost.iter().filter(|loss| end <= loss.from && loss.next <= next);
                prop_assert_eq!(end + missing.map(|loss| loss.next - loss.from).sum::<u64>(), next);
                prop_assert!(pair[0].number < pair[1].number && pair[0].epoch < pair[1].epoch);
            }
            let unsealed = !matches!(topic.last().phase, Phase::Sealed { .. });
            prop_assert!(unsealed);
        }
    }
}

/// Retention deletes records by the settings, and would do so by those that were taken back.
#[test]
fn a_change_of_settings_that_comes_late_does_not_undo_a_newer_one() {
    let configure = |configured, retention_ms| Command::ConfigureTopic {
        name: "t".into(),
        id: 1,
        configured: Some(configured),
        changes: vec![ConfigChange::RetentionMs(retention_ms)],
    };
    let (mut state, _) = run(&[create("t")]);
    let by_mistake = configure(0, Some(60_000));
    assert_eq!(state.apply(&configure(0, None)), Outcome::Applied(vec![true]));
    assert_eq!(state.apply(&by_mistake), Outcome::Stale);
    let newest = state.topics["t"].configured;
    assert_eq!(state.apply(&configure(newest, Some(60_000))), Outcome::Applied(vec![true]));
}
