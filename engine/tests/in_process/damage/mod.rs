//! Damages every batch, marker, header, footer and page of a small log, and reads it again after each later step.
//!
//! Each case has a partition of its own, so that hundreds of them share one node and its restarts. The rules:
//!
//! 1. No aborted record is served, and a committed one is missing only if the reported loss includes it.
//! 2. One changed bit costs at most its batch.
//! 3. No later step changes what is served, except that compaction removes superseded records.

mod log;
mod places;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use self::log::Logs;
use self::places::Damage;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Restart,
    RollOver,
    Compact,
    Evict,
    Restore,
}

fn take(step: Step, logs: Logs) -> Logs {
    match step {
        Step::Restart => return logs.restart(|| ()),
        Step::RollOver => logs.roll_over(),
        Step::Compact => logs.compact(),
        Step::Evict => logs.evict(),
        Step::Restore => {}
    }
    logs
}

/// Returns each case with the position of its file.
fn cases_in(files: &[PathBuf], stride: usize) -> Vec<(usize, Damage)> {
    let of_file =
        |(at, path)| places::all_in(&fs::read(path).expect("exists"), stride).into_iter().map(move |it| (at, it));
    files.iter().enumerate().flat_map(of_file).collect()
}

/// Runs the cases that `select` returns, between the steps `before` and `after`.
fn check(before: &[Step], after: &[Step], select: impl Fn(&[PathBuf]) -> Vec<(usize, Damage)>) {
    let prepare = |count| before.iter().fold(Logs::write(count), |logs, step| take(*step, logs));
    let count = select(&prepare(1).files()[0]).len();
    let logs = prepare(count);
    let intact = if before.contains(&Step::Compact) { log::compacted(&log::committed()) } else { log::committed() };
    assert!(logs.read().iter().all(|served| *served == intact));

    let files = logs.files();
    let cases: Vec<_> = files.iter().enumerate().map(|(index, files)| select(files)[index]).collect();
    let mut logs = logs.restart(|| {
        for (files, (at, damage)) in files.iter().zip(&cases) {
            let mut bytes = fs::read(&files[*at]).expect("exists");
            damage.apply(&mut bytes);
            fs::write(&files[*at], bytes).expect("is written");
        }
    });
    if before.contains(&Step::Evict) {
        logs.accept_loss_of_objects();
    }

    let mut served = logs.read();
    let mut broken = Vec::new();
    for ((case, served), info) in cases.iter().zip(&served).zip(logs.infos()) {
        let reported = info.lost.iter().chain(&info.aborted_by_loss);
        let reported: BTreeSet<u64> = reported.flat_map(|loss| loss.from.0..loss.next.0).collect();
        let missing = &intact - served;
        let missing_max = match case.1 {
            Damage::BesideBatches(_) => 0,
            // Compaction puts many records into one batch.
            Damage::InBatch(_) if !before.contains(&Step::Compact) => 1,
            _ => usize::MAX,
        };
        if !served.is_subset(&intact) || !missing.is_subset(&reported) || missing.len() > missing_max {
            broken.push(format!("{case:?}: served {served:?}, missing {missing:?}, reported {reported:?}"));
        }
    }
    for step in after {
        logs = take(*step, logs);
        let now = if *step == Step::Restore { logs.restore() } else { logs.read() };
        for ((case, earlier), now) in cases.iter().zip(&served).zip(&now) {
            if *now != if *step == Step::Compact { log::compacted(earlier) } else { earlier.clone() } {
                broken.push(format!("{case:?}: {step:?} has changed {earlier:?} to {now:?}"));
            }
        }
        served = now;
    }
    assert!(broken.is_empty(), "{} of {count} cases break a rule:\n{}", broken.len(), broken.join("\n"));
    println!("{count} cases, each read {} times after the damage", 1 + after.len());
}

/// Reaches every field of a header or a footer, none of which is shorter than four bytes.
fn everywhere(files: &[PathBuf]) -> Vec<(usize, Damage)> {
    cases_in(files, 4)
}

#[test]
fn a_segment_with_only_a_commit_marker_is_damaged_everywhere() {
    let of_third = |files: &[PathBuf]| cases_in(files, 64).into_iter().filter(|(at, _)| *at == 2).collect();
    check(&[], &[Step::Evict, Step::Restart, Step::Restore], of_third);
}

#[test]
#[ignore = "slow"]
fn compacted_files_are_damaged() {
    check(&[Step::Compact], &[Step::Restart, Step::RollOver, Step::Evict, Step::Restore], everywhere);
}

/// `make test-slow` skips a module of this name.
mod long {
    use super::{Step, check, everywhere};

    #[test]
    #[ignore = "long"]
    fn damaged_files_are_evicted_and_restored() {
        check(&[], &[Step::Restart, Step::RollOver, Step::Evict, Step::Restart, Step::Restore], everywhere);
    }

    #[test]
    #[ignore = "long"]
    fn damaged_files_are_compacted() {
        check(&[], &[Step::Compact, Step::Restart, Step::Evict, Step::Restore], everywhere);
    }

    #[test]
    #[ignore = "long"]
    fn evicted_objects_are_damaged() {
        check(&[Step::Evict], &[Step::Restart, Step::RollOver, Step::Restore], everywhere);
    }
}
