use walrus_common::types::{NodeId, PartitionId, SegmentUid};

use super::*;
use crate::state::fixtures::{cluster_in_racks, create_topic, replica};
use crate::state::{Command, CompactionStep, ConfigChange, Incarnation, SegmentInfo};

/// A tiered partition. Segments 1 to 4 are sealed with 10 records each, and 5 is open.
struct Fixture {
    state: State,
    id: PartitionId,
}

impl Fixture {
    fn new() -> Self {
        let mut state = cluster_in_racks(&[""]);
        state.apply(&create_topic("t", 1));
        let partition = state.named_mut("t");
        let segment = |number: u64| SegmentInfo {
            number,
            base_offset: Offset(10 * (number - 1)),
            replicas: vec![replica(1)],
            phase: if number < 5 { Phase::Sealed { count: 10, bytes: 5000, at_ms: 0 } } else { Phase::Open },
            ..partition.last().clone()
        };
        partition.segments = (1..=5).map(segment).collect::<Vec<_>>().into();
        let mut fixture = Fixture { id: partition.id, state };
        fixture.set("remote.storage.enable", "true");
        fixture
    }

    fn info(&self) -> &PartitionInfo {
        self.state.named("t")
    }

    /// Returns the log start offset, the first local offset, and whether any record is evicted.
    fn offsets(&self) -> (u64, u64, bool) {
        (self.info().first_offset().0, self.info().first_local_offset().0, self.info().evicted().is_some())
    }

    fn apply(&mut self, command: &Command) -> bool {
        self.state.apply(command) != Outcome::Stale
    }

    fn set(&mut self, name: &str, value: &str) {
        let mut config = self.state.topics["t"].config.clone();
        config.set(name, Some(value));
        let changes = vec![ConfigChange::Replace(Box::new(config))];
        let configured = self.state.topics["t"].configured;
        assert!(self.apply(&Command::ConfigureTopic { name: "t".into(), id: self.id, configured, changes }));
    }

    fn step(&mut self, step: CompactionStep) -> bool {
        self.apply(&Command::Compact { partition_id: self.id, steps: self.info().compaction.steps, step })
    }

    /// Claims the partition, and returns a manifest up to `end` of the claim's attempt.
    fn claim(&mut self, end: u64) -> Offloaded {
        assert!(
            self.step(CompactionStep::ClaimToOffload {
                holder: Incarnation { node_id: NodeId(1), incarnation_id: 10 }
            })
        );
        Offloaded {
            attempt: Attempt { version: self.info().compaction.steps, nonce: 1 },
            checksum: 0,
            start: self.info().stored_from(),
            end: Offset(end),
            segments: 0,
            bytes: 0,
            oldest: None,
            max_time_ms: 0,
            log_start_offset: self.info().first_offset(),
            swaps: self.info().compaction.swaps,
            configured: 0,
            at_ms: 0,
        }
    }

    fn offload(&mut self, end: u64, evict_before: u64) {
        let offloaded = Box::new(self.claim(end));
        assert!(self.step(CompactionStep::Offload { offloaded, evict_before: Offset(evict_before), batches: None }));
    }

    fn trim(&mut self, upto: u64) -> bool {
        self.apply(&Command::Trim { partition_id: self.id, upto: Offset(upto), configured: None })
    }

    fn lose(&mut self, number: u64, left: u64) {
        let uid = SegmentUid { partition_id: self.id, number };
        assert!(self.apply(&Command::RecordLoss { uid, replicas: vec![replica(1)], count: 10, left }));
    }
}

#[test]
fn eviction_keeps_the_log_start_and_stops_at_the_manifest_and_at_open_transactions() {
    let mut fixture = Fixture::new();
    fixture.offload(20, 0);
    assert_eq!(fixture.offsets(), (0, 0, false));
    fixture.offload(20, 40);
    assert_eq!(fixture.offsets(), (0, 20, true));
    let bounds = crate::state::TransactionBounds { first_offset: Offset(0), stable_before: Offset(35) };
    fixture.state.named_mut("t").transactions = Some(bounds);
    fixture.offload(40, 40);
    assert_eq!(fixture.offsets(), (0, 30, true));
    assert_eq!(fixture.info().segments.len(), 2, "an evicted segment takes no metadata, and no repair copies it");
}

#[test]
fn a_manifest_is_rejected_after_a_change_of_settings_a_loss_or_under_another_claim() {
    let changes: [fn(&mut Fixture); 3] = [
        |fixture| fixture.set("local.retention.ms", "1"),
        |fixture| fixture.lose(4, 5),
        |fixture| {
            assert!(fixture.step(CompactionStep::Release));
            fixture.claim(0);
        },
    ];
    for change in changes {
        let mut fixture = Fixture::new();
        let offloaded = Box::new(fixture.claim(20));
        change(&mut fixture);
        assert!(!fixture.step(CompactionStep::Offload { offloaded, evict_before: Offset(20), batches: None }));
        assert_eq!((fixture.offsets(), &fixture.info().offloaded), ((0, 0, false), &None));
    }
}

#[test]
fn trimmed_records_stay_deleted_although_a_manifest_lists_them() {
    let mut fixture = Fixture::new();
    let offloaded = Box::new(fixture.claim(40));
    assert!(fixture.trim(10));
    assert!(fixture.step(CompactionStep::Offload { offloaded, evict_before: Offset(0), batches: None }));
    assert_eq!(fixture.offsets(), (10, 10, false), "it was trimmed during the upload");
    assert!(fixture.trim(25) && !fixture.trim(25));
    assert_eq!(fixture.offsets(), (20, 20, false));
    fixture.offload(40, 40);
    assert!(fixture.trim(30));
    assert_eq!(fixture.offsets(), (30, 40, true));
    assert!(fixture.trim(1000));
    assert_eq!(fixture.offsets(), (40, 40, false), "the open segment stays");
}

#[test]
fn a_gap_among_evicted_segments_stays_until_the_log_start_has_passed_it() {
    let mut fixture = Fixture::new();
    fixture.lose(2, 5);
    fixture.offload(40, 40);
    assert!(fixture.trim(10));
    assert_eq!((fixture.offsets(), fixture.info().lost.len()), ((10, 40, true), 1));
    assert!(fixture.trim(30));
    assert_eq!((fixture.offsets(), fixture.info().lost.len()), ((30, 40, true), 0));
}

#[test]
fn a_loss_evicts_nothing_because_no_object_was_read_back_for_it() {
    let mut fixture = Fixture::new();
    fixture.offload(30, 10);
    fixture.lose(3, 0);
    assert_eq!((fixture.offsets(), fixture.info().losses), ((0, 10, true), 1));
}

#[test]
fn gaps_within_segments_never_overlap_and_are_recorded_only_where_they_can_be() {
    let mut fixture = Fixture::new();
    fixture.offload(40, 20);
    let id = fixture.id;
    let gap = |number, records| Command::RecordGap {
        uid: SegmentUid { partition_id: id, number },
        replicas: vec![replica(1)],
        records,
    };
    let evicted = |from, next| Command::RecordEvictedLoss { partition_id: id, offsets: Offset(from)..Offset(next) };
    let moved =
        Command::RecordGap { uid: SegmentUid { partition_id: id, number: 3 }, replicas: Vec::new(), records: 1..2 };
    for stale in [gap(1, 1..2), gap(3, 9..11), gap(3, 2..2), gap(5, 0..1), moved, evicted(15, 21), evicted(5, 5)] {
        assert!(!fixture.apply(&stale), "{stale:?}");
    }
    assert!([gap(3, 4..6), gap(3, 4..6), gap(3, 2..9), evicted(12, 20)].iter().all(|it| fixture.apply(it)));
    fixture.lose(3, 1);
    assert_eq!(fixture.info().stored_offsets(Offset(0), Offset(40)), 12 + 1 + 10);
    assert!(fixture.info().lost.is_sorted_by(|a, b| a.next <= b.from) && fixture.info().before_loss.is_none());
}

#[test]
fn a_manifest_with_older_files_of_lost_records_is_kept_until_the_loss_is_accepted() {
    let mut fixture = Fixture::new();
    fixture.offload(25, 0);
    let before = fixture.info().offloaded.clone();
    fixture.state.named_mut("t").compaction.swaps = 1;
    fixture.lose(3, 5);
    assert_eq!(fixture.info().before_loss, None, "the manifest ends before the gap");
    fixture.lose(2, 9);
    fixture.offload(40, 0);
    fixture.state.named_mut("t").compaction.swaps = 2;
    fixture.lose(1, 0);
    for (accepted, kept) in [(2, before), (3, None)] {
        fixture.apply(&Command::AcceptLosses { partitions: vec![(fixture.id, accepted)] });
        assert_eq!(fixture.info().before_loss, kept);
    }
}

#[test]
fn only_a_claim_for_offloading_counts_as_a_pass() {
    let mut fixture = Fixture::new();
    let holder = Incarnation { node_id: NodeId(1), incarnation_id: 10 };
    assert!(fixture.step(CompactionStep::Claim { holder }));
    assert!(!fixture.step(CompactionStep::ClaimToOffload { holder }));
    assert!(fixture.step(CompactionStep::Release));
    assert_eq!(fixture.state.owner_tokens.passes, 0);

    fixture.offload(40, 10);
    assert!(fixture.apply(&Command::RenewOwnerToken { token: OwnerToken { sequence: 1, nonce: 2 } }));
    assert_eq!(fixture.state.owner_tokens.passes, 1);
}

#[test]
fn a_pass_overtakes_another_history_and_lists_batches_only_with_an_eviction() {
    let mut fixture = Fixture::new();
    assert!(!fixture.step(CompactionStep::Overtake { version: 7 }), "it needs the claim");
    let mut offloaded = Box::new(fixture.claim(40));
    assert!(
        !fixture.step(CompactionStep::Overtake { version: 0 }) && fixture.step(CompactionStep::Overtake { version: 7 })
    );
    offloaded.attempt.version = 8;
    let batches = Some(vec![EvictedBatch(Offset(3), 1, 0, 0, 0)]);
    assert!(fixture.step(CompactionStep::Offload { offloaded, evict_before: Offset(10), batches: batches.clone() }));
    fixture.offload(40, 10);
    assert_eq!(fixture.info().evicted_batches, batches);
    fixture.offload(40, 20);
    assert_eq!(fixture.info().evicted_batches, None);
}

#[test]
fn compaction_and_eviction_exclude_each_other() {
    let mut fixture = Fixture::new();
    fixture.set("cleanup.policy", "compact");
    fixture.offload(40, 40);
    assert_eq!(fixture.offsets(), (0, 0, false));
    fixture.set("cleanup.policy", "delete");
    fixture.state.named_mut("t").compaction.swaps += 1;
    assert_eq!(fixture.info().offloaded_end(), Offset(0), "the bucket has other files");
    fixture.offload(40, 10);
    fixture.set("cleanup.policy", "compact");
    fixture.claim(0);
    assert!(!fixture.step(CompactionStep::OpenOutput { number: 2 }));
}

#[test]
fn turning_tiering_off_deletes_the_evicted_records_only_with_consent() {
    let mut fixture = Fixture::new();
    fixture.offload(30, 20);
    fixture.set("remote.storage.enable", "false");
    assert_eq!(fixture.offsets(), (0, 20, true));
    fixture.set("remote.storage.enable", "true");
    fixture.set("remote.log.delete.on.disable", "true");
    assert_eq!(fixture.offsets(), (0, 20, true));
    fixture.set("remote.storage.enable", "false");
    assert_eq!((fixture.offsets(), &fixture.info().offloaded), ((20, 20, false), &None));
}

#[test]
fn segments_follow_the_local_retention() {
    let mut config = Fixture::new().state.topics["t"].config.clone();
    config.segment_bytes = 1 << 30;
    assert_eq!((config.effective_segment_ms(), config.effective_segment_bytes()), (Some(3_600_000), 1 << 30));
    config.set("local.retention.ms", Some("8000"));
    config.set("local.retention.bytes", Some("8000"));
    assert_eq!((config.effective_segment_ms(), config.effective_segment_bytes()), (Some(1000), 4096 + 1000));
    config.set("remote.log.copy.disable", Some("true"));
    assert_eq!((config.tiering(), config.effective_segment_ms()), (None, None));
}

#[test]
fn a_token_must_follow_the_current_one() {
    let mut fixture = Fixture::new();
    let token = |sequence, nonce| OwnerToken { sequence, nonce };
    let applied = [(2, 1), (1, 2), (1, 3), (2, 4)]
        .map(|(sequence, nonce)| fixture.apply(&Command::RenewOwnerToken { token: token(sequence, nonce) }));
    assert_eq!(applied, [false, true, false, true]);
    assert_eq!(
        fixture.state.owner_tokens,
        OwnerTokens { current: Some(token(2, 4)), previous: Some(token(1, 2)), passes: 0 }
    );
}

#[test]
fn a_forced_recovery_leaves_the_old_clusters_objects_behind() {
    let mut fixture = Fixture::new();
    fixture.offload(30, 20);
    assert!(fixture.apply(&Command::RenewOwnerToken { token: OwnerToken { sequence: 1, nonce: 1 } }));
    fixture.state.keep_nodes(&[NodeId(1)].into());
    assert_eq!((fixture.offsets(), fixture.state.owner_tokens), ((20, 20, false), OwnerTokens::default()));
}

#[test]
fn an_evicted_batch_keeps_its_offset_and_sequence() {
    let sequence = ProducerSequence { producer_id: 7, epoch: 1, first: 2, last: 4 };
    let batch = EvictedBatch::new(Offset(30), sequence);
    assert_eq!((batch.offset(), batch.sequence()), (Offset(30), sequence));
}
