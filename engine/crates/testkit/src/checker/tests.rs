//! The checker accepts a valid history and detects each kind of violation.

use super::*;
use crate::history::Fetch;

fn id(producer: u32, sequence: u64) -> Id {
    Id { producer, sequence }
}

/// Returns a valid history. Producer 1 sends records 0..4 sequentially, and each is acknowledged after 5 ns, except
/// that record 2 is stored with an unknown outcome.
fn valid_history() -> (History, Vec<Log>) {
    let sent = |sequence| Sent {
        id: id(1, sequence),
        connection: 1,
        sent_at: 10 * sequence,
        completed_at: 10 * sequence + 5,
        outcome: if sequence == 2 { Outcome::Unknown } else { Outcome::Acked(Some(sequence)) },
    };
    let records: Vec<Read> = (0..4).map(|sequence| Some(id(1, sequence))).collect();
    let history = History {
        sent: (0..4).map(sent).collect(),
        fetches: vec![
            fetch(8, 0, FetchResult::Records { first: 0, records: records[..1].to_vec() }),
            fetch(50, 1, FetchResult::Records { first: 1, records: records[1..].to_vec() }),
            fetch(60, 4, FetchResult::Records { first: 4, records: Vec::new() }),
        ],
        deliveries: [("g".to_owned(), (0..4).map(|n| Delivery::Record(Some(id(1, n)))).collect())].into(),
        ..History::default()
    };
    let log = |node| Log { node, records: records.clone(), ..Log::default() };
    (history, vec![log(1), log(2), log(3)])
}

fn fetch(sent_at: Nanos, from: u64, answer: FetchResult) -> Fetch {
    Fetch { node: 2, sent_at, completed_at: sent_at + 1, from, answer }
}

fn on_all(logs: &mut [Log], change: impl Fn(&mut Vec<Read>)) {
    logs.iter_mut().for_each(|log| change(&mut log.records));
}

/// Applies `change` to the valid history and returns the violations.
fn verdict(change: impl Fn(&mut History, &mut Vec<Log>)) -> Vec<Violation> {
    let (mut history, mut logs) = valid_history();
    change(&mut history, &mut logs);
    check(&history, &logs)
}

fn without_readers(history: &mut History) {
    history.fetches.clear();
    history.deliveries.clear();
}

#[test]
fn a_valid_history_passes() {
    assert_eq!(verdict(|_, _| {}), []);
}

#[test]
fn an_unknown_outcome_may_be_stored_or_not() {
    let violations = verdict(|history, logs| {
        without_readers(history);
        history.sent[3].outcome = Outcome::Acked(None);
        on_all(logs, |records| _ = records.remove(2));
    });
    assert_eq!(violations, []);
}

#[test]
fn a_shorter_log_on_one_node_is_not_a_violation_by_itself() {
    assert_eq!(verdict(|_, logs| logs[1].records.truncate(2)), []);
}

#[test]
fn detects_a_missing_acknowledged_record() {
    let violations = verdict(|history, logs| {
        without_readers(history);
        on_all(logs, |records| records.truncate(3));
    });
    assert_eq!(violations, [Violation::Lost { id: id(1, 3) }]);
}

#[test]
fn detects_a_record_at_the_wrong_offset() {
    let violations = verdict(|history, _| history.sent[0].outcome = Outcome::Acked(Some(7)));
    assert_eq!(violations, [Violation::WrongOffset { id: id(1, 0), acknowledged: 7, found: 0 }]);
}

#[test]
fn detects_nodes_that_disagree() {
    let violations = verdict(|_, logs| logs[1].records[2] = None);
    assert!(matches!(violations[..], [Violation::Disagree { offset: 2, other: 1 | 2, .. }]), "{violations:?}");
}

#[test]
fn detects_a_foreign_or_altered_record() {
    for foreign in [None, Some(id(9, 9))] {
        let violations = verdict(|_, logs| on_all(logs, |records| records.push(foreign)));
        assert_eq!(violations, [Violation::NeverSent { offset: 4, read: foreign }]);
    }
}

#[test]
fn detects_a_duplicate_record() {
    let violations = verdict(|history, logs| {
        history.deliveries.clear();
        on_all(logs, |records| records.push(Some(id(1, 2))));
    });
    assert!(violations.contains(&Violation::Twice { id: id(1, 2), offsets: [2, 4] }), "{violations:?}");
}

#[test]
fn detects_a_rejected_record_that_was_stored() {
    let violations = verdict(|history, _| history.sent[2].outcome = Outcome::Rejected);
    assert_eq!(violations, [Violation::RejectedButStored { id: id(1, 2), offset: 2 }]);
}

#[test]
fn detects_reordering_within_a_connection() {
    let violations = verdict(|history, logs| {
        without_readers(history);
        history.sent.iter_mut().for_each(|sent| sent.outcome = Outcome::Unknown);
        on_all(logs, |records| records.swap(1, 2));
    });
    assert_eq!(violations, [Violation::OutOfOrder { earlier: id(1, 1), later: id(1, 2) }]);
}

#[test]
fn detects_a_violation_of_real_time_order() {
    let violations = verdict(|history, logs| {
        without_readers(history);
        for sent in &mut history.sent {
            (sent.outcome, sent.connection) = (Outcome::Acked(None), sent.id.sequence as u32);
        }
        on_all(logs, |records| records.swap(0, 1));
    });
    assert_eq!(violations, [Violation::BeforeItsCause { id: id(1, 1), offset: 0, acked_before: id(1, 0) }]);
}

#[test]
fn detects_a_fetch_that_skips_offsets() {
    let violations = verdict(|history, _| history.fetches[1].from = 0);
    assert_eq!(violations, [Violation::Gap { node: 2, from: 0, first: 1 }]);
}

#[test]
fn detects_a_record_that_changed_after_it_was_read() {
    let violations = verdict(|history, _| {
        history.fetches[0].answer = FetchResult::Records { first: 0, records: vec![Some(id(1, 2))] };
    });
    assert_eq!(violations, [Violation::Changed { node: 2, offset: 0, then: Some(id(1, 2)), now: Some(id(1, 0)) }]);
}

#[test]
fn detects_a_record_that_vanished_after_it_was_read() {
    let violations = verdict(|history, logs| {
        history.deliveries.clear();
        history.sent[3].outcome = Outcome::Unknown;
        history.fetches.pop();
        on_all(logs, |records| records.truncate(3));
    });
    assert_eq!(violations, [Violation::Vanished { node: 2, offset: 3, then: Some(id(1, 3)) }]);
}

#[test]
fn detects_a_stale_read() {
    for answer in [FetchResult::Records { first: 1, records: Vec::new() }, FetchResult::OutOfRange] {
        // Record 1 was acknowledged at 15.
        let late = verdict(|history, _| history.fetches.push(fetch(16, 1, answer.clone())));
        assert_eq!(late, [Violation::Stale { node: 2, from: 1, known: 2 }]);
        let early = verdict(|history, _| history.fetches.push(fetch(14, 1, answer.clone())));
        assert_eq!(early, []);
    }
}

#[test]
fn detects_a_cursor_that_skips() {
    let skip = |history: &mut History| _ = history.deliveries.get_mut("g").expect("the group exists").remove(1);
    let violations = verdict(|history, _| skip(history));
    assert_eq!(violations, [Violation::Skipped { group: "g".into(), from: 1, to: 2, id: id(1, 2) }]);
    let lost_reply = verdict(|history, _| {
        skip(history);
        history.deliveries.get_mut("g").expect("the group exists").insert(1, Delivery::Unknown);
    });
    assert_eq!(lost_reply, [], "a reply that was lost explains one missing record");
}

#[test]
fn a_cursor_may_repeat_after_a_failover() {
    let violations = verdict(|history, _| {
        let deliveries = history.deliveries.get_mut("g").expect("the group exists");
        deliveries.insert(2, Delivery::Record(Some(id(1, 0))));
        deliveries.insert(3, Delivery::Record(Some(id(1, 1))));
    });
    assert_eq!(violations, []);
}

fn only(gap: Range<u64>) -> Vec<Range<u64>> {
    std::iter::once(gap).collect()
}

/// Changes the valid history so that offsets 2 and 3 are lost and reported, and a new record follows the gap.
fn after_a_loss(history: &mut History, logs: &mut [Log]) {
    let new = Sent { id: id(2, 0), connection: 2, sent_at: 70, completed_at: 75, outcome: Outcome::Acked(Some(9)) };
    history.sent.push(new);
    history.final_state = FinalState { next_offset: 10, cursors: [("g".to_owned(), 10)].into(), lost: only(2..9) };
    history.fetches.push(fetch(80, 4, FetchResult::Records { first: 9, records: vec![Some(new.id)] }));
    history.deliveries.get_mut("g").expect("a group").push(Delivery::Record(Some(new.id)));
    for log in logs {
        log.records.truncate(2);
        log.records.push(Some(new.id));
        log.gaps = only(2..9);
    }
}

#[test]
fn a_reported_loss_followed_by_new_records_is_no_violation() {
    assert_eq!(verdict(|history, logs| after_a_loss(history, logs)), []);
}

#[test]
fn detects_an_unreported_loss() {
    let violations = verdict(|history, logs| {
        after_a_loss(history, logs);
        history.final_state.lost = only(3..9);
    });
    assert!(violations.contains(&Violation::Gap { node: 1, from: 2, first: 9 }), "{violations:?}");
}

#[test]
fn detects_a_reused_offset() {
    let violations = verdict(|history, logs| {
        after_a_loss(history, logs);
        history.sent[4].outcome = Outcome::Acked(Some(3));
    });
    assert!(violations.contains(&Violation::Reused { offset: 3, one: id(1, 3), other: id(2, 0) }), "{violations:?}");
}

#[test]
fn detects_a_cursor_beyond_the_high_watermark() {
    let violations = verdict(|history, _| {
        history.final_state = FinalState { next_offset: 4, cursors: [("g".to_owned(), 5)].into(), lost: Vec::new() };
    });
    assert_eq!(violations, [Violation::PastTheEnd { group: "g".into(), position: 5, end: 4 }]);
}

/// `PUT` returns no offset, so a missing record is explained only by a loss between its surviving neighbors.
#[test]
fn a_loss_elsewhere_does_not_explain_a_missing_record() {
    let missing = |lost: Range<u64>| {
        verdict(|history, logs| {
            without_readers(history);
            history.sent.iter_mut().for_each(|sent| sent.outcome = Outcome::Acked(None));
            history.final_state = FinalState { next_offset: 100, lost: only(lost.clone()), ..FinalState::default() };
            on_all(logs, |records| _ = records.remove(1));
        })
    };
    assert_eq!(missing(5..9), [Violation::Lost { id: id(1, 1) }]);
    let reported = verdict(|history, logs| {
        without_readers(history);
        history.sent.iter_mut().for_each(|sent| sent.outcome = Outcome::Acked(None));
        history.final_state = FinalState { next_offset: 100, lost: only(1..2), ..FinalState::default() };
        on_all(logs, |records| _ = records.remove(1));
        logs.iter_mut().for_each(|log| log.gaps = only(1..2));
    });
    assert_eq!(reported, []);
}

#[test]
fn detects_a_stored_record_that_is_reported_lost() {
    let violations = verdict(|history, _| history.final_state.lost = only(3..9));
    assert!(violations.contains(&Violation::NotLost { id: id(1, 3), offset: 3 }), "{violations:?}");
}

#[test]
fn detects_a_premature_empty_reply() {
    // Record 3 was acknowledged at time 35, and the group has consumed two records.
    let empty_reply_at = |sent_at| {
        verdict(|history, _| {
            let deliveries = history.deliveries.get_mut("g").expect("the group exists");
            deliveries.insert(2, Delivery::Nothing { sent_at });
        })
    };
    assert_eq!(empty_reply_at(36), [Violation::Withheld { group: "g".into(), from: 2, known: 4 }]);
    assert_eq!(empty_reply_at(12), [], "only record 0 was acknowledged at that time");
}
