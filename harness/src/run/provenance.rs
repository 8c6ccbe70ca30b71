//! Writes `env.json`, which records the machine, versions, settings and command line of a run.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::Path;
use std::process::Command;

use chrono::{SecondsFormat, Utc};
use serde::Deserialize;
use serde_json::{Value, json};
use walrus_drivers::walrus::BASELINE;
use walrus_drivers::{Durability, System, registry};

use walrus_worker::meminfo;

use crate::host::mount::{Mount, free_bytes};
use crate::host::{Throttle, proc};
use crate::plan::{MODEL, Plan, resume, settings};
use crate::results;
use crate::results::{ENV_FILE, ReportError, csv};
use crate::run::Env;

/// Collects everything needed to judge or reproduce the run.
pub fn describe(env: &Env, plan: &Plan, profile: &str, throttle: Throttle) -> Value {
    let settings = system_settings(env);
    json!({
        "started_utc": utc_now(),
        "command_line": command_line(),
        "profile": profile,
        "git_revision": output("git", &["describe", "--always", "--dirty", "--abbrev=12"]),
        "harness_version": env!("CARGO_PKG_VERSION"),
        "machine": machine(env.cores),
        "filesystem": filesystem(env),
        "page_cache": {
            "throttle": throttle,
            "burst_bytes": plan.burst_bytes,
            "settings": dirty_settings(),
        },
        "versions": versions(env),
        "licences": licences(env),
        "raw": raw_settings(env),
        "fingerprint": resume::of(&env.tools, &plan.profile, &settings),
        "settings": settings,
        "java": output("java", &["-version"]),
        "rustc": output("rustc", &["--version"]),
    })
}

/// Saves a description. A resumed run keeps its first description and appends the new one to `continued`. If there are
/// no rows yet, the file is replaced.
pub fn save(out: &Path, now: &Value) -> std::io::Result<()> {
    let before = results::has_rows(out).then(|| fs::read_to_string(out.join(ENV_FILE)).ok()).flatten();
    let before: Option<Value> = before.and_then(|text| serde_json::from_str(&text).ok());
    let mut all = before.unwrap_or_else(|| now.clone());
    if let Some(map) = all.as_object_mut().filter(|map| map.get("started_utc") != now.get("started_utc")) {
        let continued = map.entry("continued").or_insert_with(|| json!([]));
        if let Some(list) = continued.as_array_mut() {
            list.push(now.clone());
        }
    }
    write(out, &all)
}

/// The state that a resumed run inherits, so that new rows use the same volume and ceilings as existing ones.
#[derive(Debug, Default)]
pub struct ResumeState {
    /// Number of existing rows.
    pub rows: usize,
    /// Volume of a burst. It is derived from free memory, which may have changed since.
    pub burst_bytes: Option<u64>,
    /// The best settings of `raw` that were found.
    pub raw_settings: HashMap<(Durability, bool), toml::Table>,
}

impl ResumeState {
    /// Loads the state from a results directory. Returns the default for a new directory.
    pub fn of(out: &Path) -> Result<ResumeState, ReportError> {
        if !results::has_rows(out) {
            return Ok(ResumeState::default());
        }
        let env = results::read_env(&out.join(ENV_FILE))?;
        let parts = std::iter::once(&env).chain(env["continued"].as_array().into_iter().flatten());
        let found = parts.filter_map(|part| part["raw"].as_object()).flatten();
        let keys = [Durability::Memory, Durability::PageCache, Durability::Synced]
            .map(|durability| [(durability, false), (durability, true)]);
        let key = |name: &str| keys.iter().flatten().copied().find(|key| raw_name(*key) == name);
        let setting = |(name, table): (&String, &Value)| Some((key(name)?, toml::Table::deserialize(table).ok()?));
        Ok(ResumeState {
            rows: csv::read_summary(out)?.len(),
            burst_bytes: env["page_cache"]["burst_bytes"].as_u64(),
            raw_settings: found.filter_map(setting).collect(),
        })
    }
}

/// Records the `raw` settings, which are searched for on demand during the run.
pub fn record_raw_settings(out: &Path, env: &Env) -> std::io::Result<()> {
    amend(out, "raw", json!(raw_settings(env)))
}

/// Records the end time of the current invocation.
pub fn record_end_time(out: &Path) -> std::io::Result<()> {
    amend(out, "ended_utc", json!(utc_now()))
}

fn amend(out: &Path, name: &str, value: Value) -> std::io::Result<()> {
    let mut all: Value = serde_json::from_str(&fs::read_to_string(out.join(ENV_FILE))?)?;
    // The last entry belongs to the current invocation.
    let continued = all.get("continued").and_then(Value::as_array).map_or(0, Vec::len);
    let part = if continued > 0 { &mut all["continued"][continued - 1] } else { &mut all };
    part[name] = value;
    write(out, &all)
}

fn write(out: &Path, all: &Value) -> std::io::Result<()> {
    // Replace the file atomically, so that an interrupted run can be resumed.
    let temporary = out.join(ENV_FILE).with_extension("json.new");
    fs::write(&temporary, serde_json::to_string_pretty(all)?)?;
    fs::rename(&temporary, out.join(ENV_FILE))
}

/// Returns the command line without the program's directory, which is private to the user.
fn command_line() -> Vec<String> {
    let mut words: Vec<String> = std::env::args().collect();
    if let Some(program) = words.first_mut()
        && let Some(name) = Path::new(program.as_str()).file_name()
    {
        *program = name.to_string_lossy().into_owned();
    }
    words
}

fn machine(cores: u32) -> Value {
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    json!({
        "cpu": model.map(|(_, name)| name),
        "cores": cores,
        "pinned": crate::host::cores::split(),
        "hypervisor": cpuinfo.contains(" hypervisor"),
        "memory_bytes": meminfo::bytes("MemTotal"),
        "kernel": fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim(),
        "os": os_name(),
        "tcp_congestion_control": fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control")
            .unwrap_or_default().trim(),
        "clock_source": fs::read_to_string("/sys/devices/system/clocksource/clocksource0/current_clocksource")
            .unwrap_or_default().trim(),
    })
}

fn os_name() -> Option<String> {
    let text = fs::read_to_string("/etc/os-release").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="))?;
    Some(line.trim_matches('"').to_owned())
}

fn filesystem(env: &Env) -> Value {
    let mount = Mount::of(&env.bench_dir);
    json!({
        "kind": mount.as_ref().map(|mount| &mount.kind),
        "options": mount.as_ref().map(|mount| &mount.options),
        "device": env.device.as_ref().map(|device| &device.name),
        "device_cache": env.device.as_ref().map(proc::Device::cache_mode),
        "free_bytes": free_bytes(&env.bench_dir),
    })
}

fn dirty_settings() -> BTreeMap<String, String> {
    let names = [
        "dirty_background_bytes",
        "dirty_background_ratio",
        "dirty_bytes",
        "dirty_ratio",
        "dirty_expire_centisecs",
        "dirty_writeback_centisecs",
    ];
    let read = |name: &str| fs::read_to_string(format!("/proc/sys/vm/{name}")).ok();
    names.iter().filter_map(|&name| Some((name.to_owned(), read(name)?.trim().to_owned()))).collect()
}

/// Returns all systems, including the baseline only if one was given.
fn systems(env: &Env) -> Vec<Box<dyn System>> {
    let mut systems = registry::systems(&env.tools);
    systems.retain(|system| system.name() != BASELINE || env.tools.baseline_bin.is_some());
    systems
}

fn versions(env: &Env) -> BTreeMap<String, String> {
    systems(env).iter().map(|system| (system.name().to_owned(), system.version(&env.tools))).collect()
}

fn licences(env: &Env) -> BTreeMap<String, Value> {
    let dir = env.tools.systems_dir.as_deref();
    // The name of a remote cluster says nothing about its software.
    let licence = |name| settings::read(dir, name).ok()?.remove("licence").filter(|_| env.tools.clusters.is_empty());
    systems(env).iter().filter_map(|system| Some((system.name().to_owned(), json!(licence(system.name())?)))).collect()
}

fn system_settings(env: &Env) -> BTreeMap<String, Value> {
    let of = |name: &str| {
        let cluster = env.tools.clusters.iter().find(|cluster| cluster.name == name);
        let mut table = settings::read(env.tools.systems_dir.as_deref(), cluster.map_or(name, |_| MODEL)).ok()?;
        table.retain(|name, _| settings::is_profile(name));
        // The fingerprint then prevents resuming a run with another cluster or replication factor. A checksum
        // stands for the addresses, because the settings are published.
        let checksum = |text: &str| crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, text.as_bytes());
        let remote = cluster.map(|cluster| {
            json!({ "bootstrap": checksum(&cluster.bootstrap), "protocol": cluster.protocol, "replicas": cluster.replicas })
        });
        Some((name.to_owned(), remote.map_or_else(|| json!(table), |remote| json!([remote, table]))))
    };
    systems(env).iter().filter_map(|system| of(system.name())).collect()
}

/// Returns the settings that won the `raw` trials.
fn raw_settings(env: &Env) -> BTreeMap<String, Value> {
    env.raw_settings.iter().map(|(key, table)| (raw_name(*key), json!(table))).collect()
}

fn raw_name((durability, is_one): (Durability, bool)) -> String {
    format!("{durability:?}, {}", if is_one { "one in flight" } else { "windowed" })
}

/// Returns the first line of a program's stdout, or of its stderr if stdout is empty (as with `java -version`).
fn output(program: &str, args: &[&str]) -> Option<String> {
    let output = Command::new(program).args(args).output().ok().filter(|output| output.status.success())?;
    let text = if output.stdout.is_empty() { output.stderr } else { output.stdout };
    String::from_utf8_lossy(&text).lines().next().map(str::to_owned)
}

/// Returns the current time in the form `2026-01-31T12:00:00Z`.
pub fn utc_now() -> String {
    Utc::now().to_rfc3339_opts(SecondsFormat::Secs, true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resumed_run_inherits_the_burst_volume_and_raw_settings() {
        let out = tempfile::tempdir().expect("a directory");
        let of = || ResumeState::of(out.path()).expect("a readable directory");
        assert_eq!((of().rows, of().burst_bytes), (0, None));
        let env = json!({
            "page_cache": { "burst_bytes": 5 },
            "raw": { "Synced, one in flight": { "direct": true } },
            "continued": [{ "raw": { "PageCache, windowed": { "buffer_bytes": 7 } } }],
        });
        fs::write(out.path().join(ENV_FILE), env.to_string()).expect("written");
        fs::write(out.path().join(csv::SUMMARY_FILE), "").expect("written");
        let earlier = of();
        let keys = [(Durability::Synced, true), (Durability::PageCache, false)];
        assert_eq!((earlier.burst_bytes, earlier.raw_settings.len()), (Some(5), 2));
        assert!(keys.iter().all(|key| earlier.raw_settings.contains_key(key)));
        assert_eq!(earlier.raw_settings[&keys[1]]["buffer_bytes"].as_integer(), Some(7));
    }
}
