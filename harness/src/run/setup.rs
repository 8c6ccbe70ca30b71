//! Builds the driver configuration for a run: topics, settings and in-flight limits.

use serde::Deserialize;
use walrus_drivers::{Deployment, Setup, registry};
use walrus_worker::assignment::Assignment;

use super::{Env, Task, placement};
use crate::error::RunError;
use crate::plan::{MODEL, settings};
use crate::results::case::{Case, Kind};

/// Under a memory limit, Kafka's heap gets half of what its JVM leaves. The rest is for buffers and the page cache.
const JVM_OWN_MB: u64 = 128;
const HEAP_MB_MIN: u64 = 32;

/// Returns the setup for a task. The caller sets modelled hosts and the endpoint, and for a shared server the topics.
pub(super) fn setup(env: &Env, task: &Task) -> Result<Setup, RunError> {
    let case = &task.case;
    let cluster = env.tools.clusters.iter().find(|cluster| cluster.name == task.row.system);

    let mut settings = system_settings(env, task, cluster.is_some())?;
    if !case.system_producer {
        settings.retain(|name, _| name.split('.').next() != Some("producer"));
    }
    if let Some(segment_bytes) = case.segment_bytes
        && let Some(toml::Value::Integer(batch_bytes)) = settings.get_mut("producer.batch.size")
    {
        // Kafka rejects a batch that is larger than a segment.
        *batch_bytes = (segment_bytes / 2).cast_signed().min(*batch_bytes);
    }
    settings.extend(case.producer_settings());
    add_further_settings(&mut settings, task);

    // The quiet topic is the last one, and has a producer of its own.
    let quiet = u32::from(task.load.quiet_per_s.is_some());
    let testbed = env.testbed.as_deref();
    let hosts = testbed.map_or_default(|testbed| testbed.hosts_of(case));
    let has_racks = case.zones.is_some() || hosts.iter().any(|host| host.rack.is_some());
    let modelled_client_rack = case.zones.map(|_| case.client_zone.unwrap_or_default().into());
    let balanced = || {
        let weights = Assignment::new(case.producers, case.topics, case.partitions, case.key_skew()).weights();
        placement::balanced(case, &hosts, &weights, case.nodes, &[])
    };
    let (topics, partitions) = task.division.topics_and_partitions(case);
    Ok(Setup {
        data_dir: env.bench_dir.join("run"),
        topics: (0..topics + quiet).map(|topic| format!("bench-{topic}")).collect(),
        durability: case.durability,
        producers: case.producers + quiet,
        one_in_flight: case.is_one_in_flight(),
        in_flight_bytes: case.window_bytes.max(case.record_bytes_max as u64),
        variant: task.row.words(),
        settings,
        tools: env.tools.clone(),
        endpoint: cluster.map(|cluster| cluster.bootstrap.clone()),
        nodes: case.nodes,
        spare_nodes: case.all_nodes() - case.nodes,
        client_rack: testbed.map_or(modelled_client_rack, |testbed| testbed.file().clients()[0].zone().map(Into::into)),
        leader_rack: case.leader_zone.map(Into::into),
        replica_sets: if case.has_own_cluster() || has_racks { balanced() } else { Vec::new() },
        hosts,
        replicas: cluster.map_or(case.replicas, |cluster| cluster.replicas),
        first_partition: 0,
        partitions,
        has_keys: case.keys.is_some(),
        key_skew: case.key_skew(),
        sticky_records: case.sticky_records(),
        codec: case.codec,
        assignor: case.assignor,
        commits_each_poll: case.commit_each_poll,
        retention_bytes: case.retention_bytes,
        segment_bytes: case.segment_bytes,
        security_dir: case.tls.then(|| env.bench_dir.join("security")),
        has_bucket: case.tiered,
        has_slow_fsync: case.slow_fsync,
        usage: case.usage(),
    })
}

/// Adds those of the case's further settings that concern the row, under the names that its driver uses.
fn add_further_settings(settings: &mut toml::Table, task: &Task) {
    let server = registry::driver(&task.row.system).map_or_default(|driver| driver.server_name().to_owned());
    if let Some(bytes) = task.case.memory_bytes.filter(|_| server == "kafka") {
        let heap_mb = ((bytes >> 20).saturating_sub(JVM_OWN_MB) / 2).max(HEAP_MB_MIN);
        settings.insert("heap_mb".to_owned(), heap_mb.cast_signed().into());
    }
    for (key, value) in task.case.settings() {
        let value = toml::Value::deserialize(value).expect("the value came from TOML");
        match key.split_once('.').expect("a setting has a prefix") {
            ("producer", _) => settings.extend([(key, value)]),
            ("consumer", name) => settings.extend([(format!("member.{name}"), value.clone()), (key, value)]),
            ("kafka", name @ "heap_mb") | ("rocksdb", name) if key.starts_with(&format!("{server}.")) => {
                settings.insert(name.to_owned(), value);
            }
            ("kafka", name) if server == "kafka" => settings.extend([(format!("broker.{name}"), value)]),
            ("walrus", name @ "rotation") if server.starts_with("walrus") => {
                settings.extend([(name.to_owned(), value)]);
            }
            ("walrus", flag) if server.starts_with("walrus") => {
                if let toml::Value::Table(flags) = settings.entry("server").or_insert(toml::Table::new().into()) {
                    flags.insert(flag.replace('-', "_"), value);
                }
            }
            _ => {}
        }
    }
}

/// Returns the settings that the system's file has for the task.
fn system_settings(env: &Env, task: &Task, is_remote: bool) -> Result<toml::Table, RunError> {
    let Task { row, case, .. } = task;
    // A later table overrides an earlier one, and the row is more specific than the case.
    let words: Vec<String> = subtables(case, env.testbed.is_some()).chain(row.words()).collect();
    let dir = env.tools.systems_dir.as_deref();
    let of = |system| settings::for_row(dir, system, &words, case.durability, case.latency_settings);

    if !row.is_raw() {
        return Ok(of(if is_remote { MODEL } else { &row.system })?);
    }
    if row.deployment == Deployment::Networked {
        // The networked ceiling uses the client settings of Walrus.
        let mut settings = of("walrus")?;
        settings.remove("server");
        return Ok(settings);
    }
    match env.raw_settings.get(&case.ceiling_key()).filter(|_| !task.load.has_ramp) {
        Some(best) => Ok(best.clone()),
        None => Ok(of(&row.system)?),
    }
}

/// Returns the names of the subtables that apply to a case, besides those of the variant.
fn subtables(case: &Case, is_on_hosts: bool) -> impl Iterator<Item = String> {
    let subtables = [
        ("cluster", case.all_nodes() > 1),
        ("hosts", case.all_nodes() > 1 && is_on_hosts),
        ("throttled", case.kind.is_throttled()),
        ("limited", case.memory_bytes.is_some()),
        ("read", case.kind.is_read()),
        ("compaction", case.kind == Kind::Compaction),
        ("tiered", case.tiered),
        ("queue", case.kind == Kind::Queue),
        ("single", case.poll_records == Some(1)),
    ];
    subtables.into_iter().filter(|(_, applies)| *applies).map(|(name, _)| name.to_owned())
}

#[cfg(test)]
#[cfg(feature = "kafka")]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_drivers::{Guarantees, Tools, registry};

    use super::*;
    use crate::plan::Block;
    use crate::plan::profile::RowName;
    use crate::results::fixture::case_of;

    /// Returns the setup of a workload's first case, under a name that says nothing.
    fn setup_of(workload: &str, row: &str) -> Setup {
        setup_with(case_of(workload, 0), row)
    }

    fn setup_with(case: Case, row: &str) -> Setup {
        let block = Block { workload: "mine".into(), case, ..Block::default() };
        setup(&Env::default(), &Task::new(&block, &RowName::parse(row).unwrap(), 1, "")).unwrap()
    }

    #[test]
    fn a_case_can_replace_the_producer_settings_of_the_system() {
        let producer = |workload| {
            let mut settings = setup_of(workload, "kafka/tuned").settings;
            settings.retain(|name, _| name.starts_with("producer."));
            settings
        };
        let typical: toml::Table = "'producer.enable.idempotence' = true\n'producer.linger.ms' = 10".parse().unwrap();
        assert_eq!(producer("typical"), typical);

        let small_batches = producer("read-backlog");
        assert_eq!(small_batches["producer.batch.size"].as_integer(), Some(16_384));
        assert_eq!(small_batches["producer.linger.ms"].as_integer(), Some(5), "the other settings stay");

        let small_segments = setup_with(Case { segment_bytes: Some(1 << 20), ..Case::default() }, "kafka/tuned");
        assert_eq!(small_segments.settings["producer.batch.size"].as_integer(), Some(1 << 19));
    }

    #[test]
    fn a_further_setting_reaches_only_the_system_that_it_names() {
        let keys = ["producer.retries", "kafka.num.io.threads", "walrus.max_connections", "rocksdb.max_open_files"];
        let case = keys.iter().fold(Case::default(), |case, key| case.with(key, &77.into()).unwrap());
        for (row, expected) in [
            ("kafka/tuned", &["broker.num.io.threads", "producer.retries"][..]),
            ("walrus-kafka/tuned", &["producer.retries", "server"]),
            ("rocksdb/batch-tuned", &["max_open_files", "producer.retries"]),
        ] {
            let mut settings = setup_with(case.clone(), row).settings;
            settings.retain(|_, value| value.to_string().split(' ').any(|word| word.trim_end_matches(',') == "77"));
            assert_eq!(settings.keys().collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn a_trial_overrides_the_settings_of_a_cluster_and_both_brokers_get_the_same_client() {
        let setting = |row, key: &str| setup_of("distance-throughput", row).settings[key].as_integer();
        let fetch_bytes = ["kafka/tuned", "kafka/wide-tuned"].map(|row| setting(row, "broker.replica.fetch.max.bytes"));
        assert_eq!(fetch_bytes, [Some(8 << 20), Some(64 << 20)]);
        for row in ["kafka/pipelined-tuned", "walrus-kafka/pipelined-tuned"] {
            assert_eq!(setting(row, "producer.max.in.flight.requests.per.connection"), Some(5), "{row}");
        }
    }

    #[test]
    fn the_rotation_is_a_setting_of_walruss_topics_and_no_flag() {
        let case = Case::default().with("walrus.rotation", &"load".into()).unwrap();
        assert_eq!(setup_with(case.clone(), "walrus-kafka/tuned").settings["rotation"].as_str(), Some("load"));
        assert!(!setup_with(case, "kafka/tuned").settings.contains_key("rotation"));
    }

    #[test]
    fn the_parameters_of_a_case_decide_what_its_producers_guarantee() {
        let of = |workload, system: &str| {
            let driver = registry::find(&Tools::default(), system, Deployment::Networked).unwrap();
            driver.guarantees(&setup_of(workload, &format!("{system}/tuned"))).unwrap()
        };
        for system in ["kafka", "walrus-kafka", "walrus-baseline", "nisshi"] {
            for workload in ["typical", "compaction", "quiet-partitions", "trickle-slow-fsync", "offsets-slow-fsync"] {
                assert_eq!(of(workload, system), Guarantees::IDEMPOTENT, "{workload} on {system}");
            }
            for workload in ["writes-burst", "codecs", "failover"] {
                assert_eq!(of(workload, system), Guarantees::ORDERED, "{workload} on {system}");
            }
            assert!(of("transactions", system).is_transactional, "{system}");
        }
    }
}
