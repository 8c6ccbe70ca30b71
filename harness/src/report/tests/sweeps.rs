//! Tests the curves of sweeps, and the rates that the systems hold.

use super::*;
use crate::results::fixture::case_of;

pub(super) fn rates(p99_ms: [[f64; 3]; 2]) -> Fixture {
    let mut f = Fixture::default();
    for (system, p99_ms) in ["walrus-kafka", "kafka"].into_iter().zip(p99_ms) {
        for (per_s, ms) in [5e3, 20e3, 50e3].into_iter().zip(p99_ms) {
            f.add(&tail_row("offered-rates", system, "tuned", per_s, ms * 1e3), |_| {});
        }
    }
    f
}

#[test]
fn every_measure_of_a_sweep_has_a_line_and_a_band_for_each_system_and_client() {
    let mut f = Fixture::default();
    for index in [4, 0, 1] {
        for (system, variant) in [("walrus-kafka", "tuned"), ("kafka", "tuned"), ("rocksdb", "batch-tuned")] {
            let row = plain_row("record-sizes", system, variant, 1e6);
            f.add(&SummaryRow { case: case_of("record-sizes", index), ..row }, |_| {});
        }
    }
    let figures = Figures::of(&View::of(&load(&f)));
    let swept: Vec<_> = figures.iter().filter(|figure| matches!(figure.plot, Some(Plot::Curves(_)))).collect();
    let titles: Vec<&str> = swept.iter().map(|figure| figure.title.as_str()).collect();
    let expected = ["records per second", "MB per second", "CPU time", "peak memory"];
    assert_eq!(titles, expected.map(|measure| format!("Burst writes: {measure} by record size")));

    let Some(Plot::Curves(plot)) = &swept[0].plot else { unreachable!() };
    assert_eq!(plot.ticks.iter().map(|tick| &*tick.1).collect::<Vec<_>>(), ["100 B", "1 KiB", "64 KiB"]);
    assert!(plot.curves.iter().all(|curve| curve.band == [(970e3, 1030e3); 3]));
    let image = chart::svg::image(swept[0]);
    assert!(["Walrus (librdkafka)", "Kafka (librdkafka)", "RocksDB (embedded"].iter().all(|name| image.contains(name)));
    assert!(card(&f).lines.iter().any(|line| line.label == "Burst writes, 64 KiB records" && !line.is_main));
}

#[test]
fn a_system_holds_a_rate_if_it_keeps_up_under_the_p99_there_and_at_all_lower_rates() {
    let held = |f: &Fixture| -> Vec<String> {
        let results = load(f);
        let view = View::of(&results);
        sweep::Sweep::all(&view)[0].rates_held(&view)
    };
    let expected = [
        "Walrus (librdkafka) holds 50,000 records/s, the highest rate tried, with a p99 under 50 ms.",
        "Kafka (librdkafka) holds 5,000 records/s with a p99 under 50 ms.",
    ];
    assert_eq!(held(&rates([[1.0, 2.0, 49.0], [1.0, 51.0, 3.0]])), expected);

    let mut searched = rates([[1.0, 2.0, 51.0]; 2]);
    searched.summary.iter_mut().for_each(|row| row.case.search_rate = true);
    assert!(held(&searched).iter().all(|sentence| sentence.contains("and its p99 2")), "{:?}", held(&searched));

    let mut behind = rates([[1.0; 3]; 2]);
    behind.summary.iter_mut().for_each(|row| row.records_per_s = row.records_per_s.min(40e3));
    assert!(held(&behind).iter().all(|sentence| sentence.contains("holds 20,000 records/s with")));
}

#[test]
fn the_lines_of_a_sweep_have_one_client_and_one_unit() {
    let mut f = Fixture::default();
    for (codec, variant) in [(None, "light-tuned"), (None, "tuned"), (Some(walrus_drivers::Codec::Lz4), "tuned")] {
        for system in ["walrus-kafka", "kafka"] {
            f.add(&plain_row("codecs", system, variant, 1e6), |row| row.case.codec = codec);
        }
    }
    for name in ["no codec", "lz4"] {
        let line = line(&f, &format!("Compressed writes, {name}"));
        assert_eq!((line.client.as_str(), line.brief(0).as_str()), ("librdkafka", "762 MB/s"));
    }
}

#[test]
fn a_system_survives_a_memory_limit_if_it_also_survives_all_larger_ones() {
    let mut f = Fixture::default();
    for (system, too_small) in [("walrus-kafka", None), ("kafka", Some(1))] {
        for index in 0..3 {
            let case = case_of("memory-limits", index);
            f.add(&SummaryRow { case, ..plain_row("memory-limits", system, "tuned", 1e5) }, |row| {
                if too_small == Some(index) && row.round == 1 {
                    row.error = "the kernel killed a server".into();
                    row.flags.add(Flag::OutOfMemory);
                }
            });
        }
    }
    let results = load(&f);
    let view = View::of(&results);
    let expected = [
        "Walrus (librdkafka) survives in 64 MiB, the smallest limit tried.",
        "Kafka (librdkafka) survives in 256 MiB, but not in 128 MiB.",
    ];
    assert_eq!(sweep::Sweep::all(&view)[0].limits_survived(&view), expected);
    assert_eq!(results.failed().count(), 0, "running out of memory is a result");
}
