//! Power cuts on real file systems, which lose all data that was not fsynced. See [`walrus_faults::Machine`].
//!
//! `make power-cuts` generates clusters, topics and cut times from seeds until it has cut the power `CUTS` times.
//! `SEED` sets the first seed, and `DURABILITY` selects one durability level. `make power-cuts MODE=control` tests a
//! build that omits one fsync. `make power-cuts MODE=reused` cuts the power while expired files are overwritten, and
//! `make power-cuts MODE=trickle` while hundreds of partitions share their fsyncs.

mod campaign;
mod plan;
mod reused_files;
mod run;
mod trickle;

use plan::{Cut, Moment, Plan, Target};
use walrus_common::types::Durability;
use walrus_faults::DiskCache;
use walrus_testkit::process::binary;

use crate::support::long_run::{from_env, previous_release};

/// Returns a plan with two cuts of a single node whose small synced batches share the journal.
fn two_cuts() -> Plan {
    let cut = |cache| Cut { moment: Moment::UnderLoad { records: 500 }, target: Target::All, cache };
    Plan {
        seed: 0,
        nodes: 1,
        durability: Durability::Synced,
        segment_entries: 300,
        more_topics: 3,
        flush_interval_ms: 3_600_000,
        cuts: vec![cut(DiskCache::HalfWritten(1)), cut(DiskCache::Lost)],
    }
}

#[test]
#[cfg(not(feature = "lying-flush"))]
fn a_synced_record_survives_a_power_cut() {
    let Some(report) = run::run(&two_cuts()) else { return };
    assert_eq!((report.lost, report.false_reports, report.violations), (0, Vec::new(), Vec::new()));
}

#[test]
#[cfg(not(feature = "lying-flush"))]
#[ignore = "slow"]
fn a_synced_record_in_a_reused_file_survives_a_power_cut() {
    let Some(report) = reused_files::run(1, 2, 1, Durability::Synced) else { return };
    assert_eq!((report.lost, report.violations), (0, Vec::new()));
}

/// A large write is durable by itself, but a reused file ends with the last range that the journal has fsynced.
#[test]
#[cfg(feature = "lying-flush")]
fn a_build_that_omits_one_fsync_loses_records_of_reused_files() {
    let Some(report) = reused_files::run(1, 6, 1, Durability::Synced) else { return };
    println!("of {} acknowledged records {} are lost: {:?}", report.acked, report.lost, report.violations.first());
    assert!(report.lost > 0);
}

/// The negative control: if this build lost nothing, the other power-cut tests would prove nothing.
#[test]
#[cfg(feature = "lying-flush")]
fn a_build_that_omits_one_fsync_loses_records() {
    let Some(report) = run::run(&two_cuts()) else { return };
    println!("of {} acknowledged records {} are lost: {:?}", report.acked, report.lost, report.violations.first());
    assert!(report.lost > 0);
}

/// Each release starts from the files and the journals that the other one was writing.
#[test]
#[ignore = "long: twelve power cuts; needs root"]
fn an_upgrade_or_a_downgrade_can_follow_a_power_cut() {
    for (nodes, durability) in [(1, Durability::Synced), (3, Durability::Synced), (1, Durability::PageCache)] {
        let cuts = two_cuts().cuts;
        let cuts = vec![cuts[0], cuts[1], cuts[1], cuts[0]];
        let plan = Plan { nodes, durability, flush_interval_ms: 100, cuts, ..two_cuts() };
        let Some(report) = run::run_with(&plan, &[previous_release(), binary()]) else { return };
        println!("{durability}, nodes {nodes}, acknowledged records {}, lost {}", report.acked, report.lost);
        assert_eq!((report.false_reports, report.violations), (Vec::new(), Vec::new()), "{plan}");
        assert!(report.lost == 0 || durability == Durability::PageCache, "{plan}");
    }
}

#[test]
#[ignore = "long: twenty power cuts by default; needs root"]
fn random_power_cuts_violate_no_guarantee() {
    campaign::run(&campaign::Options::from_env());
}

#[test]
#[ignore = "long: twenty power cuts by default; needs root"]
fn random_power_cuts_of_reused_files_lose_and_revive_nothing() {
    let cuts: u64 = from_env("CUTS").unwrap_or(20);
    let seed = from_env("SEED").unwrap_or(1);
    let runs = [Durability::Synced, Durability::PageCache].map(|it| [(it, 1, cuts - cuts / 4), (it, 3, cuts / 4)]);
    for (durability, nodes, cuts) in runs.into_iter().flatten() {
        let Some(report) = reused_files::run(nodes, cuts, seed, durability) else { return };
        let run::Report { acked, lost, violations, .. } = report;
        println!(
            "{durability}, nodes {nodes}, cuts {cuts}, acknowledged records {acked}, lost {lost}, violations {}",
            violations.len()
        );
        assert_eq!(violations, Vec::<String>::new());
    }
}

#[test]
#[ignore = "long: twenty power cuts by default; needs root"]
fn random_power_cuts_of_trickling_partitions_lose_only_recent_records() {
    let cuts: u64 = from_env("CUTS").unwrap_or(20);
    let seed = from_env("SEED").unwrap_or(1);
    for (nodes, cuts) in [(1, cuts - cuts / 3), (3, cuts / 3)] {
        let Some(run::Report { acked, lost, false_reports, violations, .. }) = trickle::run(nodes, cuts, seed) else {
            return;
        };
        println!("nodes {nodes}, cuts {cuts}, acknowledged records {acked}, lost {lost}");
        assert_eq!((violations.first(), false_reports.first()), (None, None), "{} violations", violations.len());
    }
}

/// Returns a plan with repeated cuts during start-up, so that segments are opened but never receive a record.
fn cuts_soon_after_starts(nodes: u64) -> Plan {
    let cut = |moment| Cut { moment, target: Target::All, cache: DiskCache::Lost };
    let soon = (0..12).map(|number| cut(Moment::StartingUp { after_ms: 50 * number }));
    Plan {
        seed: 0,
        nodes,
        durability: Durability::PageCache,
        segment_entries: 300,
        more_topics: 3,
        flush_interval_ms: 100,
        cuts: std::iter::once(cut(Moment::UnderLoad { records: 500 })).chain(soon).collect(),
    }
}

#[test]
#[ignore = "long: dozens of power cuts; needs root"]
fn power_cuts_during_start_up_cause_no_false_loss_reports() {
    for nodes in [1, 3, 3, 3] {
        let Some(report) = run::run(&cuts_soon_after_starts(nodes)) else { return };
        assert_eq!((report.false_reports, report.violations), (Vec::new(), Vec::new()), "{nodes} nodes");
    }
}
