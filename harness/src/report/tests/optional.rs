//! Tests the lines and charts of the workloads that the default run leaves out.

use walrus_drivers::Codec;

use super::*;
use crate::results::fixture::case_of;

#[test]
fn tls_has_its_lines_and_is_never_listed_as_missing() {
    let mut f = fixture::full();
    assert!(!card(&f).missing.iter().any(|label| label.contains("TLS")));
    for (system, per_s, cpu_s) in [("walrus-kafka", 180e3, 2.0), ("kafka", 120e3, 8.0)] {
        f.add(&plain_row("typical-tls", system, "tuned", per_s), |row| row.cpu_s_per_million_server = Some(cpu_s));
    }
    assert_eq!(ratio(&line(&f, "Typical workload over TLS")).as_deref(), Some("1.50 better"));
    assert_eq!(ratio(&line(&f, "Typical workload over TLS: CPU")).as_deref(), Some("0.25 better"));
}

#[test]
fn catching_up_from_the_bucket_is_shown_with_the_latency_beside_it() {
    let mut f = fixture::full();
    assert!(!card(&f).missing.iter().any(|label| label.contains("bucket")));
    for (system, drained_per_s, p99_us) in [("walrus-kafka", 600e3, 30e3), ("kafka", 300e3, 20e3)] {
        let row = tail_row("typical-tiered", system, "tuned", 20e3, p99_us);
        f.add(&row, |row| row.drain_per_s = Some(drained_per_s));
    }
    assert_eq!(ratio(&line(&f, "Typical with a bucket, 20,000 records/s: drain")).as_deref(), Some("2.00 better"));
    assert_eq!(ratio(&line(&f, "Typical with a bucket, 20,000 records/s: p99")).as_deref(), Some("1.50 worse"));
}

#[test]
fn the_overview_folds_optional_workloads_unless_the_run_has_no_others() {
    for (mut f, is_folded) in [(fixture::full(), true), (Fixture::default(), false)] {
        for (system, per_s) in [("walrus-kafka", 60e3), ("kafka", 120e3)] {
            f.add(&plain_row("typical-tls", system, "tuned", per_s), |_| {});
        }
        let page = page_of(&load(&f));
        let (above, _) = page.split_once("<th scope=\"row\">Typical workload over TLS").expect("the line");
        assert_eq!(above.contains("<details>"), is_folded);
        assert_eq!(above.contains("of them</summary>"), is_folded, "the fold must not hide a loss");
        assert!(above.contains("over TLS"), "the chart names the workload");
    }
}

#[test]
fn both_cases_of_transactions_are_shown_and_say_that_only_walrus_fsyncs() {
    let mut f = Fixture::default();
    for (system, ids, per_s) in
        [("walrus-kafka", 1, 2000), ("kafka", 1, 500), ("walrus-kafka", 2, 2000), ("kafka", 2, 2500)]
    {
        f.add(&plain_row("transactions", system, "tuned", 1.0), |row| {
            row.case = case_of("transactions", ids - 1);
            row.commits_per_s = Some(f64::from(per_s));
        });
    }
    let exactly = |label: &str| card(&f).lines.into_iter().find(|line| line.label == label).expect("the line");
    let [one, two] = ["Transactions", "Transactions, two ids each"].map(exactly);
    assert_eq!([ratio(&one), ratio(&two)].map(Option::unwrap_or_default), ["4.00 better", "0.80 worse"]);
    assert!(one.note.contains("backs off") && !two.note.contains("backs off"));
    for line in [one, two, line(&f, "Transactions: p99")] {
        assert!(line.note.starts_with("only Walrus fsyncs"));
    }
    let results = load(&f);
    for text in [page_of(&results), summary(&View::of(&results)), text::terminal(&card(&f))] {
        assert!(text.contains("fsyncs"), "{text}");
    }
}

#[test]
fn compaction_has_ratios_for_speed_cpu_and_memory() {
    let mut f = Fixture::default();
    for (system, per_s, mb_per_cpu_s, added_rss_mb) in [("walrus-kafka", 1e6, 900.0, 70.0), ("kafka", 5e5, 300.0, 1.0)]
    {
        f.add(&plain_row("compaction", system, "tuned", per_s), |row| {
            row.mb_per_cpu_s = Some(mb_per_cpu_s);
            row.added_rss_mb = Some(added_rss_mb);
        });
    }
    let ratios: Vec<String> = card(&f).lines.iter().map(|line| ratio(line).unwrap_or_default()).collect();
    assert_eq!(ratios, ["70.0 worse", "2.00 better", "3.00 better"]);
    assert!(line(&f, "Compaction: added").note.contains("at startup"));
    assert!(page_of(&load(&f)).contains("Compaction per CPU second of the broker"));
}

#[test]
fn compaction_with_zstd_has_lines_of_its_own_with_the_size_afterwards() {
    let mut f = Fixture::default();
    for (system, size_mb) in [("walrus-kafka", 90), ("kafka", 60)] {
        f.add(&plain_row("compaction", system, "tuned", 1e6), |row| {
            row.case = case_of("compaction", 1);
            row.mb_per_cpu_s = Some(300.0);
            row.size_before_mb = Some(400.0);
            row.size_after_mb = Some(f64::from(size_mb));
        });
    }
    let labels: Vec<String> = card(&f).lines.into_iter().map(|line| line.label).collect();
    assert!(labels.len() == 3 && labels.iter().all(|label| label.starts_with("Compaction with zstd")), "{labels:?}");
    let size = line(&f, "Compaction with zstd: size");
    assert_eq!((ratio(&size).as_deref(), &*cell(&size, 0).detail), (Some("1.50 worse"), "400 MB before"));
    assert!(page_of(&load(&f)).contains("Compaction with zstd: size afterwards"));
}

#[test]
fn each_queue_has_its_own_lines_and_charts_for_throughput_and_cpu() {
    let mut f = Fixture::default();
    for (system, workers, per_s) in [("walrus-kafka", 1, 1e3), ("kafka", 1, 2e3), ("kafka", 100, 4e3)] {
        f.add(&plain_row("queue", system, "light-tuned", per_s), |row| {
            row.case = case_of("queue", usize::from(workers == 1));
            row.records_per_cpu_s = Some(1e7 / per_s);
        });
    }
    let ratios: Vec<String> = card(&f).lines.iter().map(|line| ratio(line).unwrap_or_default()).collect();
    assert_eq!(ratios, ["0.50 worse", "2.00 better", "", ""]);
    assert!(page_of(&load(&f)).contains("Queue, 100 workers, polls of 1: records per CPU second"));
}

#[test]
fn each_codec_has_its_own_lines_and_charts_for_throughput_and_cpu() {
    let mut f = Fixture::default();
    for (codec, factor) in Codec::ALL.into_iter().zip([2.0, 3.0, 4.0, 5.0]) {
        for (system, per_s) in [("walrus-kafka", factor * 1e5), ("kafka", 1e5)] {
            f.add(&plain_row("codecs", system, "tuned", per_s), |row| {
                row.case.codec = Some(codec);
                row.payload_mb_per_s = per_s / 1e3;
                row.cpu_s_per_million_server = Some(1e6 / per_s);
            });
        }
    }
    let page = page_of(&load(&f));
    for (codec, speed, cpu) in [("gzip", 2, 50), ("snappy", 3, 33), ("lz4", 4, 25), ("zstd", 5, 20)] {
        assert_eq!(cell(&line(&f, &format!("Compressed writes, {codec}")), 0).text, format!("{speed}00 MB/s"));
        assert_eq!(ratio(&line(&f, &format!("Compressed writes, {codec}: CPU"))), Some(format!("0.{cpu} better")));
        assert!(page.contains(&format!("Compressed writes, {codec}: CPU time")), "{codec}");
    }
    assert_eq!(card(&f).lines.len(), 8);
}

#[test]
fn quiet_partitions_have_a_ratio_even_at_a_rate_that_saturates_a_broker() {
    let mut f = Fixture::default();
    for per_s in [500.0, 2000.0] {
        for (system, cpu_s) in [("walrus-kafka", 150.0), ("kafka", 750.0)] {
            f.add(&tail_row("quiet-partitions", system, "tuned", per_s, 2e3), |row| {
                row.cpu_s_per_million_server = Some(cpu_s);
                if system == "kafka" && per_s > 500.0 {
                    row.flags.add(Flag::Saturated);
                }
            });
        }
    }
    let lines = card(&f).lines;
    assert_eq!(lines.len(), 4);
    assert!(lines.iter().all(|line| line.ratio.is_some()), "{lines:?}");
    assert_eq!(ratio(&line(&f, "Quiet partitions, 500 records/s: CPU")).as_deref(), Some("0.20 better"));
}
