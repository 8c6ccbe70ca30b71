//! The checks of a case's own disks and links, its zones and its events. [`super::check`] describes the messages.

use std::time::Duration;

use serde_json::{Map, Value};

use super::check::Problems;
use crate::results::case::{Case, Kind, Question};
use crate::results::events::{Action, Target};

/// The slowest disk or link. Below it, one batch takes longer than the clients wait.
pub(super) const SPEED_MIN: u64 = 100_000;
pub(super) const NODES_MAX: u32 = 100;
pub(super) const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// The keys that have no effect without `zones`.
const OF_ZONES: [&str; 7] =
    ["round_trip_ms", "round_trips", "zone_bytes_per_s", "zone_loss_pct", "client_zone", "leader_zone", "price_per_gb"];
/// The longest cycle of a shifting skew, in records. A worker needs 32 bytes for each.
const SHIFT_CYCLE_MAX: u64 = 10_000_000;

pub(super) fn of_hosts(case: &Case) -> Problems {
    let kind = case.kind;
    let shift_cycle = case.skew_shift_records.unwrap_or(0).saturating_mul(case.partitions.into());
    let hits_controller =
        |action| matches!(action, Action::Kill(Target::Controller) | Action::Freeze(Target::Controller));
    let can_spare_controller = case.all_partitions() == 1
        && case.nodes > case.replicas
        && case.events().iter().any(|event| hits_controller(event.action));
    let kills_controller = case.events().iter().any(|event| matches!(event.action, Action::Kill(Target::Controller)));
    let can_limit_memory = kind.is_of_size() || matches!(kind, Kind::Burst | Kind::Timed | Kind::Tail | Kind::Ack);
    vec![
        (
            (case.has_hosts() || case.events.is_some())
                && !kind.is_throttled()
                && !matches!(kind, Kind::Tail | Kind::Ack | Kind::Wear | Kind::Failover),
            "`disk_bytes_per_s`, `link_bytes_per_s` and `events` need the `kind` \"capacity\", \"fill\", \"tail\", \
             \"ack\", \"wear\" or \"failover\"",
        ),
        (
            case.memory_bytes.is_some() && !can_limit_memory,
            "`memory_bytes` needs the `kind` \"footprint\", \"burst\", \"timed\", \"tail\", \"ack\" or \"wear\"",
        ),
        (
            // A process can be in only one group of version 2, and the exit of a node must mean that it has failed.
            case.memory_bytes.is_some() && (case.has_hosts() || case.events.is_some()),
            "`memory_bytes` excludes `disk_bytes_per_s`, `link_bytes_per_s` and `events`",
        ),
        (
            case.has_own_cluster() && case.tls,
            "`tls` excludes `disk_bytes_per_s`, `link_bytes_per_s`, `memory_bytes`, `events`, and the `kind` \
             \"footprint\" or \"wear\"",
        ),
        (
            kind.is_throttled() && !case.has_hosts() && case.zones.is_none(),
            "this `kind` needs `disk_bytes_per_s` or `link_bytes_per_s`, or `zones`",
        ),
        (case.disk_bytes.is_some() && case.disk_bytes_per_s.is_none(), "`disk_bytes` needs `disk_bytes_per_s`; add it"),
        (
            kind == Kind::Capacity && case.extra_warmup_s == 0,
            "this `kind` needs `extra_warmup_s`, in which the page caches fill; 15 is usually enough",
        ),
        (
            case.read_back && (kind != Kind::Capacity || case.link_bytes_per_s.is_none()),
            "`read_back` needs the `kind` \"capacity\" and `link_bytes_per_s`",
        ),
        (case.read_back && case.retention_bytes.is_some(), "`read_back` reads all records; remove `retention_bytes`"),
        (
            case.read_back && case.has_many_partitions(),
            "`read_back` has a consumer for each of the `partitions`; use fewer than 100",
        ),
        (
            case.skew_shift_records.is_some()
                && (case.key_skew.0 == 0.0 || kind != Kind::Capacity || case.prime_partitions),
            "`skew_shift_records` needs `key_skew` and the `kind` \"capacity\", without `prime_partitions`",
        ),
        (shift_cycle > SHIFT_CYCLE_MAX, "`skew_shift_records` × `partitions` must be at most 10,000,000"),
        (
            case.dedicated_controller && !can_spare_controller,
            "`dedicated_controller` needs one partition, more `nodes` than `replicas`, and `events` that kill or freeze \
             the controller",
        ),
        (
            kind == Kind::Failover && !case.has_outage(),
            "this `kind` needs `events` that kill or freeze a node, such as \"10 s: kill leader\"",
        ),
        (
            case.question == Some(Question::Raft) && !(kind == Kind::Failover && kills_controller),
            "this `question` needs the `kind` \"failover\", and `events` that kill the controller",
        ),
        (case.all_nodes() > NODES_MAX, "`nodes` and those that `events` add must be at most 100"),
    ]
}

pub(super) fn zones(case: &Case, parameters: &Map<String, Value>) -> Result<(), String> {
    let Some(zones) = case.zones else {
        let stated = OF_ZONES.iter().find(|key| !parameters[**key].is_null());
        return stated.map_or(Ok(()), |key| Err(format!("`{key}` needs `zones`; add zones = 3")));
    };

    let pairs = || case.round_trips.iter().flat_map(|round_trips| &round_trips.0);
    let named = [
        ("client_zone", case.client_zone),
        ("leader_zone", case.leader_zone),
        ("round_trips", pairs().map(|([_, higher], _)| *higher).max()),
    ];
    for (key, zone) in named {
        if let Some(zone) = zone.filter(|zone| !case.has_zone(*zone)) {
            return Err(format!("`{key}` names zone {zone}, but there are only {zones}; raise `zones`"));
        }
    }

    let problems = [
        (zones > case.nodes, "each of the `zones` needs a node; raise `nodes`"),
        (pairs().any(|(_, time)| *time > ROUND_TRIP_MAX), "`round_trips` must be at most 1 s each"),
        (case.memory_bytes.is_some(), "`zones` excludes `memory_bytes`; remove one of them"),
        (
            case.kind.is_read() || case.kind == Kind::Backlog,
            "`zones` needs a `kind` that measures only writes and their consumers, such as \"tail\" or \"timed\"",
        ),
    ];
    problems.into_iter().find(|(applies, _)| *applies).map_or(Ok(()), |(_, why)| Err(why.to_owned()))
}

/// Goes through the events in order, and fails at the first one that the cluster cannot take.
pub(super) fn events(case: &Case) -> Result<(), String> {
    let mut nodes = case.nodes;
    let mut has_killed = false;
    let mut is_frozen = false;
    let mut cut_zone = None;
    for event in case.events() {
        let problem = match event.action {
            Action::Kill(Target::Node(node)) | Action::Freeze(Target::Node(node)) | Action::SlowDisk { node, .. }
                if node > nodes =>
            {
                Some("the cluster has no such node then; raise `nodes`")
            }
            Action::Kill(_) | Action::Freeze(_) if case.replicas < 3 => {
                Some("the others can go on only if `nodes` and `replicas` are at least 3")
            }
            Action::Cut(zone) if !case.has_zone(zone) => Some("the cluster has no such zone; raise `zones`"),
            Action::Cut(_) if case.replicas < 3 || case.zones < Some(3) => {
                Some("the others can go on only if `zones` and `replicas` are at least 3")
            }
            Action::Cut(zone) if zone == case.client_zone.unwrap_or_default() => {
                Some("the clients are there; choose another zone, or another `client_zone`")
            }
            Action::Kill(_) | Action::Freeze(_) | Action::Add(_) | Action::Cut(_)
                if has_killed || is_frozen || cut_zone.is_some() =>
            {
                Some("another node is down then; put it earlier, or after a resume or a restore")
            }
            Action::Restore(zone) if cut_zone != Some(zone) => Some("that zone is not cut off then"),
            Action::Resume if !is_frozen => Some("no node is frozen then"),
            Action::SlowDisk { .. } if case.disk_bytes_per_s.is_none() => Some("that needs `disk_bytes_per_s`"),
            Action::SlowDisk { bytes_per_s, .. }
                if !(SPEED_MIN..=case.disk_bytes_per_s.unwrap_or(0)).contains(&bytes_per_s) =>
            {
                Some("the speed must be from 100 kB/s to `disk_bytes_per_s`")
            }
            _ => None,
        };
        if let Some(problem) = problem {
            return Err(format!("`events` has \"{}\", but {problem}", event.action));
        }

        match event.action {
            Action::Add(count) => nodes += count,
            Action::Kill(_) => has_killed = true,
            Action::Freeze(_) => is_frozen = true,
            Action::Resume => is_frozen = false,
            Action::Cut(zone) => cut_zone = Some(zone),
            Action::Restore(_) => cut_zone = None,
            Action::SlowDisk { .. } => {}
        }
    }

    let Some(last) = case.events().last() else { return Ok(()) };
    if is_frozen {
        return Err("`events` leaves a node frozen, so its records could not be verified; add a resume".into());
    }
    if let Some(zone) = cut_zone {
        return Err(format!("`events` leaves a zone cut off; add \"restore zone {zone}\""));
    }
    let warmup_s = if case.kind == Kind::Failover { 0 } else { case.extra_warmup_s };
    if case.round_s.is_none_or(|round_s| last.at.as_secs_f64() + 1.0 > f64::from(warmup_s) + round_s.0) {
        return Err("`events` needs a `round_s` that ends at least a second after the last one".into());
    }
    Ok(())
}
