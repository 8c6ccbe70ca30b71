//! Tests which blocks, rows and loads a plan has.
#![allow(clippy::unwrap_used)]

use walrus_drivers::Durability;

use super::*;

const THROTTLE: Throttle = Throttle { background_bytes: 2 << 30, dirty_bytes: 4 << 30, point_bytes: 3 << 30 };

fn plan(profile: &str, workloads: &[&str], systems: &[&str]) -> Plan {
    let words = |list: &[&str]| list.iter().map(|&word| word.to_owned()).collect();
    let options = RunOptions {
        profile: profile.into(),
        workloads: words(workloads),
        systems: words(systems),
        ..RunOptions::default()
    };
    Plan::make(&options, THROTTLE).unwrap()
}

#[test]
fn chosen_systems_keep_their_ceilings() {
    let plan = plan("reference", &["writes-burst"], &["walrus", "kafka"]);
    let names: Vec<&str> = plan.blocks[0].rows.iter().map(|row| row.system.as_str()).collect();
    assert!(names.contains(&"walrus") && names.contains(&"kafka") && names.contains(&"raw"));
    assert!(!names.contains(&"rocksdb") && !names.contains(&"null"));
}

#[test]
fn the_page_cache_is_warmed_for_all_replicas() {
    let filled = |workload: &str| {
        let plan = plan("reference", &[workload], &["kafka"]);
        let Block { case, rows, .. } = plan.blocks.last().unwrap();
        page_cache_bytes(case, &plan.load(case, &rows[0])).div_ceil(1 << 20)
    };
    let burst = plan("reference", &["writes-burst"], &["walrus"]).burst_bytes >> 20;
    assert_eq!((filled("writes-burst"), filled("cluster")), (burst, burst));
    assert!(filled("writes-synced") > 0, "synced writes also go through the page cache");
    assert_eq!(filled("latency"), 0);
}

#[test]
fn sustained_writes_retain_more_than_can_be_dirty_and_last_long_enough() {
    for (profile, seconds) in [("quick", 30.0), ("baseline", 30.0), ("reference", 30.0)] {
        let plan = plan(profile, &["sustained"], &["walrus-kafka"]);
        for Block { case, rows, .. } in &plan.blocks {
            assert_eq!(plan.load(case, rows.last().unwrap()).seconds, Some(seconds), "{profile}");
            assert!(case.retention_bytes.unwrap() * case.partition_replicas() >= THROTTLE.dirty_bytes, "{profile}");
        }
    }
    assert_eq!(plan("quick", &["sustained"], &["kafka"]).blocks[0].rows[0].system, "raw");
}

#[test]
fn embedded_systems_alone_need_no_networked_ceiling() {
    let plan = plan("quick", &["writes-burst"], &["rocksdb"]);
    assert!(plan.blocks[0].rows.iter().all(|row| row.system == "rocksdb"));
}

#[test]
fn every_workload_runs_in_every_profile_on_request() {
    workload::names().for_each(|name| assert!(!plan("quick", &[name], &[]).blocks.is_empty(), "{name}"));
}

#[test]
fn a_profile_may_take_some_cases_of_a_workload() {
    let plan = plan("reference", &["scaling"], &[]);
    let points: Vec<(u32, u32)> = plan.blocks.iter().map(|b| (b.case.producers, b.case.topics)).collect();
    assert_eq!(points, [(10, 1000)]);
}

#[test]
#[cfg(feature = "kafka")]
fn a_system_runs_every_case_that_it_can_and_gives_a_reason_for_the_others() {
    let answers = |system: &str| -> Vec<String> {
        let answer = |block: &Block| {
            let row = block.rows.last().unwrap();
            let driver = registry::find(&walrus_drivers::Tools::default(), system, row.deployment).unwrap();
            limits::obstacle(driver.as_ref(), row, &block.case).unwrap_or_default()
        };
        plan("quick", &["writes-burst", "typical-rollovers", "cluster"], &[system]).blocks.iter().map(answer).collect()
    };
    let needs_client = "`partitions` needs a client of Kafka's protocol";
    assert_eq!(answers("nisshi"), ["", "", "", "it runs on one node"]);
    assert_eq!(answers("redis"), ["", needs_client, needs_client, "it runs on one node"]);
}

#[test]
fn the_same_writes_run_on_both_brokers_and_on_both_libraries() {
    let light = ["walrus-kafka/light-tuned", "kafka/light-tuned", "walrus-embedded/tuned", "rocksdb/batch-tuned"];
    let both_clients = [&light[..], &["walrus-kafka/tuned", "kafka/tuned"]].concat();
    for (profile, workload, rows) in [
        ("quick", "writes-burst", &both_clients[..]),
        ("quick", "writes-synced", &both_clients),
        ("reference", "writes-burst", &both_clients),
        ("reference", "writes-synced", &light),
        ("reference", "sustained", &light),
        ("reference", "record-sizes", &light),
    ] {
        let block = plan(profile, &[], &[]).blocks.into_iter().find(|block| block.workload == workload).unwrap();
        assert!(rows.iter().all(|row| block.rows.contains(&RowName::parse(row).unwrap())), "{profile}, {workload}");
    }
}

#[test]
fn a_block_is_removed_with_its_last_system() {
    let mut plan = plan("reference", &["writes-burst", "writes-synced"], &["walrus", "nats"]);
    plan.retain(|row, block| {
        row.system != "walrus" && (row.system != "nats" || block.case.durability != Durability::Synced)
    });
    let systems = |block: &Block| block.rows.iter().map(|row| row.system.clone()).collect::<Vec<_>>();
    assert_eq!(plan.blocks.iter().map(systems).collect::<Vec<_>>(), [["raw", "nats"]]);
}

#[test]
fn chosen_workloads_keep_the_order_of_the_command_line() {
    let plan = plan("quick", &["failover", "writes-burst"], &["walrus-kafka"]);
    let names: Vec<&str> = plan.blocks.iter().map(|block| block.workload.as_str()).collect();
    assert_eq!(names, ["failover", "failover", "writes-burst"]);
}

#[test]
fn both_brokers_fail_over_under_librdkafka_with_the_same_settings() {
    for profile in ["smoke", "quick", "reference"] {
        let producer = |row: &RowName| {
            let words = row.words();
            let mut table = settings::for_row(None, &row.system, &words, Durability::PageCache, true).unwrap();
            table.retain(|name, _| name.starts_with("producer."));
            table
        };
        let plan = plan(profile, &["failover"], &[]);
        let rows = &plan.blocks[0].rows;
        assert!(rows.len() > 1 && !producer(&rows[0]).is_empty(), "{profile}");
        assert!(rows.iter().all(|row| producer(row) == producer(&rows[0])), "{profile}");
    }
}

fn with_baseline(profile: &str, systems: &[&str]) -> Result<Plan, String> {
    let systems = systems.iter().map(|&name| name.to_owned()).collect();
    let options = RunOptions { profile: profile.into(), systems, has_baseline: true, ..RunOptions::default() };
    Plan::make(&options, THROTTLE)
}

#[test]
fn every_row_of_the_broker_gets_a_baseline_with_the_same_client() {
    for block in with_baseline("reference", &["walrus"]).unwrap().blocks {
        for row in block.rows.iter().filter(|row| matches!(row.system.as_str(), "walrus" | "walrus-kafka")) {
            assert!(block.rows.contains(&RowName { system: BASELINE.into(), ..row.clone() }), "{row:?}");
            let words = row.words();
            assert_eq!(walrus_drivers::walrus::Baseline::counterpart(&words), row.system);
        }
    }
}

#[test]
fn a_control_has_the_same_load_and_a_broker_of_its_own() {
    let options = RunOptions {
        profile: "quick".into(),
        systems: vec!["kafka".into()],
        has_control: true,
        ..RunOptions::default()
    };
    let plan = Plan::make(&options, THROTTLE).unwrap();
    assert!(plan.survival.is_empty());
    for block in &plan.blocks {
        let (rows, controls) = block.rows.split_at(block.rows.len() / 2);
        for (row, control) in rows.iter().zip(controls) {
            assert_eq!(*control, RowName { is_control: true, ..row.clone() });
            assert_ne!(block.broker(row), block.broker(control));
        }
    }
}

#[test]
fn every_block_of_the_default_run_has_enough_rounds_for_a_verdict_and_a_balanced_order() {
    for Block { workload, rounds, .. } in plan("quick", &[], &[]).blocks {
        assert!(rounds >= 6 && rounds % 2 == 0, "{workload}");
    }
}

#[test]
fn other_systems_get_no_baseline_row() {
    let plan = with_baseline("quick", &["walrus", "kafka"]).unwrap();
    let count = |name: &str| plan.blocks[0].rows.iter().filter(|row| row.system == name).count();
    assert_eq!(["walrus", "walrus-kafka", BASELINE, "kafka"].map(count), [0, 2, 2, 2]);
}

#[test]
fn a_baseline_for_the_embedded_engine_is_rejected() {
    let error = with_baseline("quick", &["walrus-embedded"]).unwrap_err();
    assert!(error.contains("compiled into the harness"), "{error}");
}

#[test]
fn the_baseline_profile_runs_no_ceilings() {
    let plan = with_baseline("baseline", &["walrus"]).unwrap();
    assert!(plan.blocks.iter().all(|block| !block.has_ceilings && block.rows.iter().all(|r| r.system != "raw")));
    let seconds = crate::run::estimate::of_plan(&plan).seconds;
    assert!(seconds < 2400.0, "{seconds} s");
}

#[test]
fn the_optional_workloads_are_in_the_reference_run_but_not_in_the_default_one() {
    let all = [
        ("transactions", 2),
        ("compaction", 1),
        ("quiet-partitions", 1),
        ("codecs", 2),
        ("queue", 4),
        ("sustained", 2),
        ("failover", 2),
        ("typical-tiered", 1),
        ("transactions-slow-fsync", 1),
        ("record-sizes", 5),
        ("offered-rates", 6),
        ("trickle", 1),
        ("memory-limits", 6),
    ];
    for (name, cases) in all {
        let count = |profile| plan(profile, &[], &[]).blocks.iter().filter(|block| block.workload == name).count();
        assert_eq!((count("quick"), count("reference")), (0, cases), "{name}");
    }
}

fn untitled(block: &Block) -> Case {
    Case { title: String::new(), about: String::new(), ..block.case.clone() }
}

#[test]
fn the_tiered_workload_differs_from_the_local_backlog_only_in_its_bucket() {
    let plan = plan("quick", &["typical-backlog", "typical-tiered"], &[]);
    let [local, tiered] = &plan.blocks[..] else { panic!("{} blocks", plan.blocks.len()) };
    assert_eq!(Case { tiered: true, ..untitled(local) }, untitled(tiered));
    assert_ne!(local.broker(&tiered.rows[1]), tiered.broker(&tiered.rows[1]));
}

#[test]
fn a_workload_with_a_slow_fsync_differs_in_nothing_else_and_has_a_broker_of_its_own() {
    for name in ["transactions", "queue"] {
        let usual = plan("quick", &[name], &[]).blocks;
        let slow = plan("quick", &[&format!("{name}-slow-fsync")], &[]).blocks;
        assert_eq!(usual.len(), slow.len());
        for (usual, slow) in usual.iter().zip(&slow) {
            assert_eq!(Case { slow_fsync: true, ..untitled(usual) }, untitled(slow));
            assert_eq!(usual.rows, slow.rows);
            assert_ne!(usual.broker(&usual.rows[1]), slow.broker(&slow.rows[1]));
        }
    }
}

#[test]
fn quiet_partitions_and_codecs_have_no_retention_or_ceiling() {
    let plan = plan("quick", &["quiet-partitions", "codecs"], &["kafka", "nisshi"]);
    assert_eq!(plan.blocks.len(), 6);
    for block in &plan.blocks {
        let systems: Vec<&str> = block.rows.iter().map(|row| row.system.as_str()).collect();
        assert_eq!((systems, block.case.retention_bytes), (vec!["kafka", "nisshi"], None));
        assert!(!has_ceilings(&block.case));
    }
}

#[test]
fn every_record_that_is_compacted_lies_in_a_sealed_segment() {
    for (profile, volume) in [("smoke", 64 << 20), ("quick", 1 << 29), ("reference", 1 << 30)] {
        let plan = plan(profile, &["compaction"], &[]);
        let Block { case, rows, .. } = &plan.blocks[0];
        let records = case.backlog_records.unwrap();
        let bytes = records * case.keyed_record_bytes();
        let written = plan.load(case, &rows[0]).payload_bytes.unwrap() / case.record_bytes_max as u64;
        assert_eq!((bytes, case.retention_bytes), (volume, None));
        assert!((written - records) * (bytes / records) > case.segment_bytes.unwrap(), "{profile}");
    }
}

#[test]
fn a_small_profile_shrinks_the_retention_and_keeps_its_number_of_segments() {
    let sizes = |profile| {
        let case = plan(profile, &["typical"], &[]).blocks.remove(0).case;
        (case.retention_bytes.unwrap(), case.segment_bytes.unwrap())
    };
    assert_eq!(["reference", "smoke"].map(sizes), [(64 << 20, 8 << 20), (8 << 20, 1 << 20)]);
    assert!(plan("smoke", &["typical"], &[]).notes[0].contains("`retention_bytes` shrinks to 8 MiB"));
}
