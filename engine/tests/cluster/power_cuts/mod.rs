//! The power goes, for real: what no disk had is lost. See [`walrus_faults::Machine`] for how.
//!
//! `make power-cuts` draws clusters, topics and moments from seeds until the power was cut `CUTS` times.
//! `SEED` names the first one, `TIER` leaves out the other tier. `make power-cuts-control` does it to a build that
//! leaves out one flush.

mod campaign;
mod plan;
mod run;

use plan::{Cut, Moment, Plan, Who};
use walrus_common::types::Durability;
use walrus_faults::DiskCache;

/// One node whose small synced batches share the journal, and two cuts.
fn two_cuts() -> Plan {
    let cut = |cache| Cut { moment: Moment::UnderLoad { records: 500 }, who: Who::All, cache };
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
    let Some(found) = run::run(&two_cuts()) else { return };
    assert_eq!((found.lost, found.false_reports, found.broken), (0, Vec::new(), Vec::new()));
}

/// If nothing were lost here, the cuts would prove nothing anywhere.
#[test]
#[cfg(feature = "lying-flush")]
fn a_build_that_leaves_out_one_flush_loses_records() {
    let Some(found) = run::run(&two_cuts()) else { return };
    println!("of {} acknowledged records {} are lost: {:?}", found.acked, found.lost, found.broken.first());
    assert!(found.lost > 0);
}

#[test]
#[ignore = "long: hundreds of power cuts; needs root"]
fn again_and_again() {
    campaign::run(&campaign::Options::from_env());
}

/// Again and again while the nodes start, so that segments are opened and never get a record.
fn cuts_soon_after_starts(nodes: u64) -> Plan {
    let cut = |moment| Cut { moment, who: Who::All, cache: DiskCache::Lost };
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
fn who_had_flushed_everything_reports_no_loss_however_soon_the_power_goes_again() {
    for nodes in [1, 3, 3, 3] {
        let Some(found) = run::run(&cuts_soon_after_starts(nodes)) else { return };
        assert_eq!((found.false_reports, found.broken), (Vec::new(), Vec::new()), "{nodes} nodes");
    }
}
