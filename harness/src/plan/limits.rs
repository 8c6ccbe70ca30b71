//! Says why a system cannot run a case, so that it never runs something else under the case's name.

use walrus_drivers::{Client, Deployment, Durability, System, registry};
use walrus_ssh::Entry;

use super::profile::RowName;
use crate::results::case::{Case, Content, Kind};
use crate::results::events::Action;

/// The requests that the light client keeps in flight.
const LIGHT_REQUESTS: u32 = 5;
/// The largest batch that brokers accept by default.
const REMOTE_BATCH_BYTES_MAX: u64 = 1_000_000;

/// Returns the reason why `system` cannot run `case` as `row`, if there is one.
pub fn obstacle(system: &dyn System, row: &RowName, case: &Case) -> Option<String> {
    let client = system.client(&row.words());
    let has_kafka_client = matches!(client, Client::Light | Client::Librdkafka);
    if let Some(key) = case.kafka_key().filter(|_| !has_kafka_client) {
        return Some(format!("`{key}` needs a client of Kafka's protocol"));
    }
    if let Some(key) = librdkafka_key(case).filter(|_| client == Client::Light) {
        return Some(format!("the light client does not support `{key}`"));
    }

    let is_managed = is_managed(row);
    let changes_broker = case.has_own_cluster()
        || case.zones.is_some()
        || case.tls
        || case.tiered
        || case.slow_fsync
        || matches!(case.kind, Kind::Compaction | Kind::Queue);
    let has_segments = case.retention_bytes.is_some() || case.segment_bytes.is_some();
    let has_flags = case.settings().keys().any(|key| key.starts_with("walrus."));
    let is_random = case.body == Content::Random && case.compressible_pct == 0;
    let has_ramp = case.kind.has_ramp() || case.kind == Kind::Timed && case.extra_warmup_s > 0;
    let is_walrus_broker = is_managed && row.system.starts_with("walrus");
    let has_word = |word: &str| row.words().iter().any(|own| own == word);

    let obstacles = [
        (!system.offers(case.durability), "it has no setting for this `durability`"),
        (case.nodes > 1 && !is_managed, "it runs on one node"),
        (changes_broker && !is_managed, "the harness prepares only the brokers of Walrus and Kafka for this case"),
        (has_segments && !has_kafka_client && !system.has_retention(), "its driver sets no segments or retention"),
        (case.kind == Kind::Queue && client != Client::Light, "a queue needs the light client"),
        (case.kind.is_read() && row.ceiling().is_some(), "it stores nothing that can be read"),
        (client == Client::Java && (!is_random || case.prime_partitions), "the Java worker only writes random records"),
        (
            client == Client::Java && (case.has_own_cluster() || has_ramp),
            "the Java worker measures no ramp and no pauses",
        ),
        (has_word("rotating") && !is_walrus_broker, "only a Walrus broker has the variant rotating"),
        (has_word("rotating") && case.tls, "the variant rotating creates its topics without `tls`"),
        (has_word("rotating") && case.leader_zone.is_some(), "the variant rotating has no `leader_zone`"),
        (has_word("pwrite") && !is_walrus_broker, "only a Walrus broker has the variant pwrite"),
        (has_word("pipelined") && client != Client::Librdkafka, "only librdkafka has the variant pipelined"),
        (has_word("pipelined") && case.requests_in_flight.is_some(), "this variant sets the `requests_in_flight`"),
        (has_word("wide") && row.system != "kafka", "only Kafka has the variant wide"),
        (has_flags && row.system == "walrus-embedded", "the library does not have the broker's flags"),
        (case.idempotent == Some(false) && has_word("idempotent"), "this variant is idempotent"),
    ];
    obstacles.into_iter().find(|(applies, _)| *applies).map(|(_, reason)| reason.to_owned())
}

/// Returns a key of the case that only librdkafka supports, if it has one.
fn librdkafka_key(case: &Case) -> Option<String> {
    let keys = [
        ("partitions", case.partitions > 1),
        ("keys", case.keys.is_some()),
        ("codec", case.codec.is_some()),
        ("groups", case.groups > 0),
        ("transactional_ids", case.transactional_ids.is_some()),
        ("offset_commits", case.offset_commits),
        ("tls", case.tls),
        ("idempotent = false", case.idempotent == Some(false)),
        ("requests_in_flight", case.requests_in_flight.is_some_and(|requests| requests != LIGHT_REQUESTS)),
        ("no_delay = false", case.no_delay == Some(false)),
    ];
    keys.into_iter().find(|(_, applies)| *applies).map(|(key, _)| key.to_owned()).or_else(|| case.client_setting())
}

/// Returns the reason why a case cannot run on the `brokers` of a hosts file, if there is one.
pub fn hosts_obstacle(case: &Case, brokers: &[Entry]) -> Option<String> {
    let nodes = case.all_nodes();
    if nodes as usize > brokers.len() {
        return Some(format!("it has {nodes} nodes, but the hosts file has {}; lower `nodes`", brokers.len()));
    }

    let cuts = case.events().iter().any(|event| matches!(event.action, Action::Cut(_)));
    let models_distance = case.round_trip_ms.is_some() || case.round_trips.is_some() || case.client_zone.is_some();
    let models_links = case.zone_bytes_per_s.is_some() || case.zone_loss_pct.is_some() || cuts;
    let is_elsewhere = |(node, entry): (u32, &Entry)| {
        case.zone_of(node).is_some_and(|zone| Some(zone.to_string().as_str()) != entry.zone())
    };
    let obstacles = [
        (case.has_hosts() || case.kind.is_throttled(), "the harness cannot throttle another host's disk or link"),
        (models_distance || models_links, "the hosts file places real hosts, whose network the harness cannot change"),
        (
            (1..=nodes).zip(brokers).any(is_elsewhere),
            "its nodes take the `zones` a, b and so on in turn, but the brokers of the hosts file do not",
        ),
        (case.memory_bytes.is_some(), "the harness cannot limit the memory of a broker on another host"),
        (case.slow_fsync, "the harness cannot delay the fsyncs on another host"),
        (case.tls, "the harness has certificates only for brokers on this machine"),
        (case.tiered, "the harness has a bucket only for a broker on this machine"),
        (case.kind == Kind::Wear, "the harness counts a day's writes only on this machine's devices"),
        (case.kind == Kind::Compaction, "the harness can time compaction only in a directory on this machine"),
    ];
    obstacles.into_iter().find(|(applies, _)| *applies).map(|(_, reason)| reason.to_owned())
}

/// Returns true if the harness can change the row's broker or start it elsewhere, because its driver is written in Rust.
pub fn is_managed(row: &RowName) -> bool {
    registry::driver(&row.system).is_some() && row.deployment == Deployment::Networked && !row.is_raw()
}

/// Returns the reason why a case cannot run on a cluster that someone else has started, if there is one.
/// `is_secured` says that the cluster needs TLS or a login.
pub fn remote_obstacle(case: &Case, is_secured: bool) -> Option<&'static str> {
    let has_server_setting = case.settings().keys().any(|key| key.starts_with("kafka.") || key.starts_with("walrus."));
    match case.kind {
        _ if case.events.is_some() => Some("the harness cannot kill a remote broker, or apply other events to it"),
        _ if case.has_hosts() => Some("the harness cannot throttle a remote broker"),
        _ if case.zones.is_some() => Some("the harness cannot put a remote broker into a zone"),
        _ if case.memory_bytes.is_some() => Some("the harness cannot limit the memory of a remote broker"),
        Kind::Footprint | Kind::Wear | Kind::Idle => Some("the harness cannot see a remote broker's memory or device"),
        Kind::ReadCold => Some("cold reads need control over the brokers' page cache"),
        Kind::Compaction => Some("the harness cannot see when a remote broker has finished compacting"),
        Kind::Queue => Some("the light client supports share groups only on a single broker"),
        _ if case.durability != Durability::PageCache => Some("the harness cannot see whether a remote broker fsyncs"),
        _ if case.tls => Some("`tls` is for the harness's own brokers, and a remote one takes a client.properties"),
        _ if is_secured && case.codec.is_some() && case.partitions == 1 && case.retention_bytes.is_none() => {
            Some("the light client checks the stored `codec`, and has neither TLS nor SASL; use several `partitions`")
        }
        _ if case.tiered => Some("the harness cannot give a remote broker a bucket"),
        _ if case.slow_fsync => Some("the harness cannot delay the fsyncs of a remote broker"),
        _ if has_server_setting => Some("the harness cannot change the settings of a remote broker"),
        _ if case.largest_batch_bytes() > REMOTE_BATCH_BYTES_MAX => {
            Some("a batch for a remote broker is limited to 1 MB")
        }
        _ => None,
    }
}
