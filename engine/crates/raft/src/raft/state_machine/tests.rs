//! Runs openraft's storage test suite, and tests what it does not cover, such as restarts.

use std::fs;

use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{RaftLogReader, StorageError};
use tempfile::TempDir;
use walrus_common::level::Level;
use walrus_common::types::PartitionId;
use walrus_metadata::state::Command;
use walrus_metadata::state::fixtures::{create_topic, release};

use super::snapshot_file::HEADER_BYTES;
use super::*;
use crate::raft::log::RaftLog;
use crate::raft::types::{LeaderId, Vote};

struct Builder;

impl StoreBuilder<TypeConfig, RaftLog, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, RaftLog, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("temp dir");
        let log = RaftLog::open(&dir.path().join("log")).expect("creates");
        let machine = StateMachine::open(&dir.path().join("snapshot"), Levels::SUPPORTED).expect("creates");
        Ok((dir, log, machine))
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_openraft_storage_suite_passes() {
    Suite::test_all(Builder).await.expect("every check passes");
}

fn entry(term: u64, index: u64, text: &str) -> Entry {
    let command = Command::DeleteTopic { name: text.into(), id: PartitionId(1) };
    let batch = Batch { commands: vec![command], ..Batch::default() };
    Entry { log_id: LogId::new(LeaderId { term, node_id: 1 }, index), payload: EntryPayload::Normal(batch) }
}

async fn ids(log: &mut RaftLog) -> Vec<(u64, u64)> {
    let entries = log.try_get_log_entries(..).await.expect("reads");
    entries.iter().map(|entry| (entry.log_id.leader_id.term, entry.log_id.index)).collect()
}

#[tokio::test]
async fn vote_entries_truncation_and_purge_survive_a_restart() {
    let dir = tempfile::tempdir().expect("temp dir");
    let path = dir.path().join("log");
    let mut log = RaftLog::open(&path).expect("creates");
    assert!(log.is_pristine());
    log.blocking_append((0..10).map(|index| entry(1, index, "old"))).await.expect("appends");
    log.truncate_after(Some(entry(1, 5, "").log_id)).await.expect("truncates");
    log.blocking_append([entry(2, 6, "new")]).await.expect("appends");
    log.purge(entry(1, 2, "").log_id).await.expect("purges");
    log.save_committed(Some(entry(1, 5, "").log_id)).await.expect("saves");
    // The vote's write also persists the operations queued before it.
    log.save_vote(&Vote::new(2, 3)).await.expect("saves");
    log.shutdown();
    let mut log = RaftLog::open(&path).expect("opens");
    assert_eq!(ids(&mut log).await, [(1, 3), (1, 4), (1, 5), (2, 6)]);
    assert_eq!(log.read_vote().await.expect("reads"), Some(Vote::new(2, 3)));
    assert_eq!(log.read_committed().await.expect("reads"), Some(entry(1, 5, "").log_id));
    assert_eq!(log.get_log_state().await.expect("reads").last_purged_log_id, Some(entry(1, 2, "").log_id));
    assert!(!log.is_pristine());
    log.shutdown();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_log_that_is_purged_as_it_grows_stays_in_its_file() {
    let dir = tempfile::tempdir().expect("temp dir");
    let path = dir.path().join("log");
    let mut log = RaftLog::open(&path).expect("creates");
    let size = fs::metadata(&path).expect("is there").len();
    let text = "x".repeat(200_000);
    for index in 0..200 {
        log.blocking_append([entry(1, index, &text)]).await.expect("appends");
        if log.wants_snapshot() {
            let upto = log.purge_upto(index).expect("there is something to purge");
            log.purge(entry(1, upto, "").log_id).await.expect("purges");
        }
    }
    assert!(!log.is_full());
    log.shutdown();
    assert_eq!(fs::metadata(&path).expect("is there").len(), size);
    let mut log = RaftLog::open(&path).expect("opens");
    assert_eq!(ids(&mut log).await.last(), Some(&(1, 199)));
    log.shutdown();
}

/// Returns text that LZ4 cannot compress.
fn incompressible(bytes: u64) -> String {
    (1..=bytes / 16).map(|n| format!("{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect()
}

#[tokio::test]
async fn a_follower_accepts_only_entries_that_fit_in_its_file() {
    let dir = tempfile::tempdir().expect("temp dir");
    let path = dir.path().join("log");
    let mut log = RaftLog::open(&path).expect("creates");
    let size = fs::metadata(&path).expect("is there").len();
    let text = incompressible(100_000);
    let sent: Vec<Entry> = (0..60).map(|index| entry(1, index, &text)).collect();
    // A leader that is far ahead sends everything, and the follower never takes a snapshot.
    let mut taken = 0;
    while let more @ 1.. = log.count_that_fit(&sent[taken..]) {
        log.blocking_append(sent[taken..taken + more].to_vec()).await.expect("appends");
        taken += more;
    }
    assert!(log.is_full() && (15..20).contains(&taken), "{taken} were accepted");
    // Entries already in the log are accepted again, because the first response may have been lost.
    assert_eq!(log.count_that_fit(&sent[..=taken]), taken);
    // A new leader's blank entry fits. Without it the stored entries would never commit.
    let blank = Entry { payload: EntryPayload::Blank, ..entry(2, taken as u64, "") };
    assert_eq!(log.count_that_fit(&[blank]), 1);
    assert!(log.is_held_back_by(3, 3) && !log.is_held_back_by(4, 3), "as a leader, it would give up a slow follower");
    // A snapshot and a purge free space.
    let upto = log.purge_upto(taken as u64 - 1).expect("there is something to purge");
    log.purge(entry(1, upto, "").log_id).await.expect("purges");
    assert!(log.count_that_fit(&sent[taken..]) >= 15);
    log.blocking_append(sent[taken..taken + 5].to_vec()).await.expect("appends");
    assert!(log.purge_upto(u64::MAX).is_some() && !log.is_held_back_by(0, u64::MAX), "there is space to wait");
    log.blocking_append(sent[taken + 5..taken + 15].to_vec()).await.expect("appends");
    log.shutdown();
    assert_eq!(fs::metadata(&path).expect("is there").len(), size);
}

#[tokio::test]
async fn a_message_to_a_follower_is_size_limited_but_never_empty() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut log = RaftLog::open(&dir.path().join("log")).expect("creates");
    let small = (0..10).map(|index| entry(1, index, "small"));
    let large = (10..20).map(|index| entry(1, index, &"x".repeat(100_000)));
    let huge = (20..22).map(|index| entry(1, index, &"x".repeat(300_000)));
    log.blocking_append(small.chain(large).chain(huge)).await.expect("appends");
    let mut messages = Vec::new();
    let mut next = 0;
    while next < 22 {
        let entries = log.limited_get_log_entries(next, 22).await.expect("reads");
        assert_eq!(entries[0].log_id.index, next);
        next += entries.len() as u64;
        messages.push(entries.len());
    }
    assert_eq!(messages, [13, 3, 3, 2, 1]);
    assert_eq!(log.limited_get_log_entries(3, 5).await.expect("reads").len(), 2);
    log.shutdown();
}

#[tokio::test]
async fn a_snapshot_survives_a_restart_and_corruption_is_detected() {
    let dir = tempfile::tempdir().expect("temp dir");
    let path = dir.path().join("snapshot");
    let mut machine = StateMachine::open(&path, Levels::SUPPORTED).expect("creates");
    machine.apply_all([entry(1, 1, "a")]).expect("applies");
    let older = machine.build_snapshot().await.expect("builds");
    machine.apply_all([entry(1, 2, "b")]).expect("applies");
    machine.build_snapshot().await.expect("builds");
    // An older snapshot finishes late.
    machine.persist(&older.meta, &older.snapshot).expect("is ignored");
    let reopened = StateMachine::open(&path, Levels::SUPPORTED).expect("opens");
    assert_eq!(*reopened.view().index().borrow(), 2);
    assert_eq!(reopened.view().read(|state| state.commands), 2);
    let mut bytes = fs::read(&path).expect("reads");
    let content = HEADER_BYTES + 1;
    bytes[content] ^= 1;
    fs::write(&path, bytes).expect("writes");
    assert!(matches!(StateMachine::open(&path, Levels::SUPPORTED), Err(MetadataError::Corrupt { .. })));
}

#[tokio::test]
async fn a_batch_that_is_bound_to_another_term_changes_nothing() {
    let dir = tempfile::tempdir().expect("temp dir");
    let machine = StateMachine::open(&dir.path().join("snapshot"), Levels::SUPPORTED).expect("creates");
    let mut bound = entry(3, 1, "a");
    if let EntryPayload::Normal(batch) = &mut bound.payload {
        batch.term = Some(2);
    }
    machine.apply_all([bound]).expect("applies");
    assert_eq!(machine.view().read(|state| state.commands), 0);
}

#[tokio::test]
async fn an_entry_after_a_gap_is_refused() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut log = RaftLog::open(&dir.path().join("log")).expect("creates");
    log.blocking_append((0..10).map(|index| entry(1, index, "x"))).await.expect("appends");
    assert!(log.blocking_append([entry(1, 11, "x")]).await.is_err(), "10 is missing");
    log.shutdown();
}

/// The node was downgraded just before the level was raised, and has not registered again yet.
#[tokio::test]
async fn nothing_is_applied_or_saved_beyond_an_unsupported_level() {
    let dir = tempfile::tempdir().expect("temp dir");
    let open = |levels: &str| StateMachine::open(&dir.path().join("snapshot"), levels.parse().expect("is a range"));
    let commands =
        [vec![release(1, "6"), release(1, "6-7")], vec![Command::SetLevel { level: Level(7) }, create_topic("t", 1)]];
    let entries = (1..).zip(commands).map(|(index, commands)| Entry {
        payload: EntryPayload::Normal(Batch { commands, ..Batch::default() }),
        ..entry(1, index, "")
    });
    let entries: Vec<Entry> = entries.collect();
    let mut old = open("6").expect("creates");
    old.apply_all(entries.clone()).expect_err("stops Raft");
    assert_eq!(old.view.level.refusal().map(|refusal| refusal.level), Some(Level(7)));
    assert_eq!((*old.view.index().borrow(), old.view.read(|state| state.topics.len())), (1, 0));
    assert!(old.build_snapshot().await.is_err());

    let mut new = open("6-7").expect("opens");
    new.apply_all(entries).expect("applies");
    assert!(new.view.needs_snapshot());
    let Snapshot { meta, snapshot } = new.build_snapshot().await.expect("builds");
    assert!(!new.view.needs_snapshot());
    old.install_snapshot(&meta, snapshot).await.expect_err("is too new");
    assert!(matches!(open("6"), Err(MetadataError::Level(UnsupportedLevel { level: Level(7), .. }))));
    assert_eq!(open("7-8").expect("opens").view.level.applied(), Level(7));
}

#[tokio::test]
async fn access_is_published_after_a_change_a_restart_and_a_snapshot_from_the_leader() {
    let dir = tempfile::tempdir().expect("temp dir");
    let open = |name| StateMachine::open(&dir.path().join(name), Levels::SUPPORTED).expect("opens");
    let mut commands: Vec<Command> = walrus_common::golden::fixture!("golden/commands.json").decode();
    commands.retain(|command| matches!(command, Command::ChangeAccess { .. }));
    let payload = EntryPayload::Normal(Batch { commands, ..Batch::default() });
    let (mut leader, mut follower) = (open("leader"), open("follower"));
    let (mut on_leader, on_follower) = (leader.view.access(), follower.view.access());
    leader.apply_all([Entry { payload, ..entry(1, 1, "") }]).expect("applies");
    assert_eq!(on_leader.borrow_and_update().acls.len(), 10);
    leader.apply_all([entry(1, 2, "t")]).expect("applies");
    assert!(!on_leader.has_changed().expect("is open"), "other commands do not disturb the connections");

    let Snapshot { meta, snapshot } = leader.build_snapshot().await.expect("builds");
    follower.install_snapshot(&meta, snapshot).await.expect("installs");
    assert!(on_follower.has_changed().expect("is open"));
    for access in [on_follower, open("leader").view.access()] {
        assert_eq!(***access.borrow(), ***on_leader.borrow());
    }
}
