//! Builds the driver configuration for a run: topics, settings and in-flight limits.

use walrus_drivers::{Deployment, Setup};

use super::{Env, Task};
use crate::error::RunError;
use crate::plan::{MODEL, settings};
use crate::results::case::{Case, Kind};

/// Returns the setup for a task. For a shared server, the caller sets the endpoint and the topics afterwards.
pub(super) fn setup(env: &Env, task: &Task) -> Result<Setup, RunError> {
    let case = &task.case;
    let cluster = env.tools.clusters.iter().find(|cluster| cluster.name == task.row.system);

    let mut settings = system_settings(env, task, cluster.is_some())?;
    if !case.system_producer {
        settings.retain(|name, _| name.split('.').next() != Some("producer"));
    }
    settings.extend(case.producer_settings());

    // The quiet topic is the last one, and has a producer of its own.
    let quiet = u32::from(task.load.quiet_per_s.is_some());
    Ok(Setup {
        data_dir: env.bench_dir.join("run"),
        topics: (0..case.topics + quiet).map(|topic| format!("bench-{topic}")).collect(),
        durability: case.durability,
        producers: case.producers + quiet,
        one_in_flight: case.is_one_in_flight(),
        in_flight_bytes: case.window_bytes.max(case.record_bytes_max as u64),
        variant: task.row.words(),
        settings,
        tools: env.tools.clone(),
        endpoint: cluster.map(|cluster| cluster.bootstrap.clone()),
        nodes: case.nodes,
        replicas: cluster.map_or(case.replicas, |cluster| cluster.replicas),
        partitions: case.partitions,
        has_keys: case.keys.is_some(),
        codec: case.codec,
        assignor: case.assignor,
        retention_bytes: case.retention_bytes,
        segment_bytes: case.segment_bytes,
        security_dir: case.tls.then(|| env.bench_dir.join("security")),
        has_bucket: case.tiered,
        has_slow_fsync: case.slow_fsync,
        usage: case.usage(),
    })
}

/// Returns the settings that the system's file has for the task.
fn system_settings(env: &Env, task: &Task, is_remote: bool) -> Result<toml::Table, RunError> {
    let Task { row, case, .. } = task;
    let mut words = row.words();
    words.extend(subtables(case));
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
fn subtables(case: &Case) -> impl Iterator<Item = String> {
    let subtables = [
        ("cluster", case.nodes > 1),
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
    use std::collections::HashMap;

    use walrus_drivers::{Guarantees, Tools, registry};

    use super::*;
    use crate::plan::profile::RowName;
    use crate::plan::{Block, workload};

    /// Returns the setup of a workload's first case, under a name that says nothing.
    fn setup_of(workload: &str, row: &str) -> Setup {
        let (case, _) = workload::find(workload, &[]).unwrap().cases.remove(0);
        let block = Block { workload: "mine".into(), case, rows: Vec::new(), rounds: 1, has_ceilings: false };
        let tools = Tools::default();
        let env = Env { bench_dir: "/nowhere".into(), tools, device: None, raw_settings: HashMap::new(), cores: 2 };
        setup(&env, &Task::new(&block, &RowName::parse(row).unwrap(), 1, "")).unwrap()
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
