//! Builds the driver configuration for a run: topics, settings and in-flight limits.

use walrus_drivers::{Deployment, Setup};

use super::{Env, Task};
use crate::error::RunError;
use crate::plan::profile::RowName;
use crate::plan::settings;
use crate::plan::workload::Kind;

/// Returns the setup for a task. For a shared server, the caller sets the endpoint and the topics afterwards.
pub(super) fn setup(env: &Env, task: &Task) -> Result<Setup, RunError> {
    let variant: Vec<String> = task.row.variant.split('-').filter(|word| !word.is_empty()).map(str::to_owned).collect();
    let is_latency = task.case.kind.has_rate() && task.case.partitions == 1;
    let best_raw =
        env.raw_settings.get(&task.case.ceiling_key()).filter(|_| is_embedded_raw(&task.row) && !task.load.has_ramp);
    // The networked ceiling uses the client settings of Walrus, and a remote cluster those of Kafka.
    let is_networked_raw = task.row.system == "raw" && task.row.deployment == Deployment::Networked;
    let cluster = env.tools.clusters.iter().find(|cluster| cluster.name == task.row.system);
    let whose = cluster.map_or(if is_networked_raw { "walrus" } else { &task.row.system }, |_| "kafka");
    let mut words = variant.clone();
    words.extend((task.case.nodes > 1).then(|| "cluster".to_owned()));
    words.extend(matches!(task.case.kind, Kind::ReadCold | Kind::ReadWarm).then(|| "read".to_owned()));
    words.extend((task.case.kind == Kind::Compaction).then(|| "compaction".to_owned()));
    words.extend(task.case.has_bucket.then(|| "tiered".to_owned()));
    if let Some(queue) = task.case.queue() {
        words.push("queue".to_owned());
        words.extend((queue.poll_records == 1).then(|| "single".to_owned()));
    }
    let dir = env.tools.systems_dir.as_deref();
    let mut settings = match best_raw {
        Some(table) => table.clone(),
        None => settings::for_row(dir, whose, &words, task.case.durability, is_latency)?,
    };
    if is_networked_raw {
        settings.remove("server");
    }
    settings.extend(task.case.batch_bytes.map(|bytes| ("producer.batch.size".to_owned(), bytes.into())));
    // The quiet topic is the last one, and has a producer of its own.
    let quiet = u32::from(task.load.quiet_per_s.is_some());
    Ok(Setup {
        data_dir: env.bench_dir.join("run"),
        topics: (0..task.case.topics + quiet).map(|topic| format!("bench-{topic}")).collect(),
        durability: task.case.durability,
        producers: task.case.producers + quiet,
        one_in_flight: task.case.window_bytes.is_none(),
        in_flight_bytes: task.case.window_bytes.unwrap_or(task.case.record_bytes.max as u64),
        variant,
        settings,
        tools: env.tools.clone(),
        endpoint: cluster.map(|cluster| cluster.bootstrap.clone()),
        nodes: task.case.nodes,
        partitions: task.case.partitions,
        retention_bytes: task.case.retention_bytes,
        segment_bytes: task.case.segment_bytes(),
        security_dir: task.case.has_tls.then(|| env.bench_dir.join("security")),
        has_bucket: task.case.has_bucket,
        has_slow_fsync: task.case.has_slow_fsync,
        usage: task.case.usage,
    })
}

fn is_embedded_raw(row: &RowName) -> bool {
    row.system == "raw" && row.deployment == Deployment::Embedded
}
