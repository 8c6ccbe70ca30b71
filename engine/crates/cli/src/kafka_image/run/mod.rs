//! Translates the variables of Apache's, Confluent's and Bitnami's images into flags, and becomes the broker.
//!
//! Each variable is translated, refused, or logged as ignored. It is refused if a broker that ignored it would be less
//! protected than the user asked for, would be a cluster of its own, or would hide existing records.

mod environment;
mod listeners;
mod settings;
#[cfg(test)]
mod tests;

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use self::environment::{Environment, refusal};
use crate::failure::Failure;
use crate::output::Output;

/// Each module of Testcontainers waits for one of these phrases of Kafka's log.
const READY_LINE: &str =
    "Walrus is ready (Transitioning from RECOVERY to RUNNING, Kafka Server started, [KafkaServer id=1] started)";
/// Where Kafka's images look for a mounted configuration.
const PROPERTY_FILES: [&str; 4] = [
    "/mnt/shared/config/server.properties",
    "/bitnami/kafka/config/server.properties",
    "/opt/bitnami/kafka/config/server.properties",
    "/etc/kafka/docker/server.properties",
];
/// The default data directories of the three images.
const APACHE_DATA_DIR: &str = "/tmp/kafka-logs";
const BITNAMI_DATA_DIR: &str = "/bitnami/kafka/data";
const CONFLUENT_DATA_DIR: &str = "/var/lib/kafka/data";
const ZOOKEEPER: &str = "KAFKA_ZOOKEEPER_CONNECT";
const USE_SECURE_MODE: &str = "for TLS, logins and ACLs, use the standard Walrus image and docs/security.md";
const USE_ONE_NODE: &str = "this image runs one self-contained node; for a cluster, see deploy/compose.yaml";

/// The name of a flag of `walrus`, without dashes, and its value.
type Flag = (&'static str, String);

/// Replaces this process with the `walrus` beside it, which thus receives the signals. Returns only on failure.
pub(super) fn start_broker(output: &Output) -> Result<(), Failure> {
    let all = std::env::vars_os().map(|(name, value)| (name.display().to_string(), value.display().to_string()));
    let mut variables = Environment::new(all);
    // Only Linux has these files, but only Linux runs the image.
    let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_else(|_| "localhost".into());
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let flags = translate(&mut variables, hostname.trim(), default_data_dir(&mounts, Path::exists), Path::exists)?;
    output.note(&format!("starting: walrus {}", flags.join(" ")));
    let ignored = variables.unused();
    if !ignored.is_empty() {
        output.note(&format!("these variables have no effect on Walrus: {}", ignored.join(", ")));
    }
    let broker = std::env::current_exe().unwrap_or_default().with_file_name("walrus");
    let error = Command::new(&broker).args(flags).args(["--ready-line", READY_LINE]).exec();
    Err(Failure::File { path: broker.display().to_string(), error })
}

/// Returns the broker's arguments, and removes the variables that they account for.
fn translate(
    variables: &mut Environment,
    hostname: &str,
    default_dir: &str,
    exists: fn(&Path) -> bool,
) -> Result<Vec<String>, Failure> {
    if let Some(file) = PROPERTY_FILES.into_iter().find(|file| exists(Path::new(file))) {
        return Err(refusal(file, "Walrus does not read this file; remove it, and set KAFKA_* variables instead"));
    }
    let image = variables.image();
    variables.adopt_bitnami_names()?;
    refuse_unsupported(variables)?;
    let mut flags = vec![("data-dir", data_dir(variables, default_dir, exists)?)];
    flags.extend(listeners::translate(variables, hostname, image)?);
    flags.extend(settings::translate(variables)?);
    let mut arguments = vec!["--insecure".to_owned()];
    for (name, value) in flags {
        let overridden = format!("WALRUS_{}", name.to_uppercase().replace('-', "_"));
        if variables.has(&overridden) {
            return Err(refusal(&overridden, "this image derives the setting from KAFKA_* variables; use only those"));
        }
        arguments.push(format!("--{name}={value}"));
    }
    Ok(arguments)
}

fn refuse_unsupported(variables: &mut Environment) -> Result<(), Failure> {
    if variables.has("KAFKA_AUTHORIZER_CLASS_NAME") {
        return Err(refusal("KAFKA_AUTHORIZER_CLASS_NAME", &format!("not supported; {USE_SECURE_MODE}")));
    }
    if variables.has("KAFKA_ADVERTISED_HOST_NAME") && !variables.has("KAFKA_ADVERTISED_LISTENERS") {
        return Err(refusal("KAFKA_ADVERTISED_HOST_NAME", "not supported; set KAFKA_ADVERTISED_LISTENERS instead"));
    }
    if let Some(name) = sign_of_other_brokers(variables).filter(|_| variables.has(ZOOKEEPER)) {
        return Err(refusal(
            name,
            &format!("suggests several brokers, but {USE_ONE_NODE}. If this is the only one, set it to 1"),
        ));
    }
    if variables.take_boolean("KAFKA_DELETE_TOPIC_ENABLE")? == Some(false) {
        return Err(refusal("KAFKA_DELETE_TOPIC_ENABLE", "every client can delete topics here; remove the variable"));
    }
    for name in ["KAFKA_CONTROLLER_QUORUM_VOTERS", "KAFKA_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS"] {
        if variables.take_list(name).len() > 1 {
            return Err(refusal(name, &format!("lists several nodes, but {USE_ONE_NODE}")));
        }
    }
    if variables.take_list("KAFKA_PROCESS_ROLES").len() == 1 {
        return Err(refusal("KAFKA_PROCESS_ROLES", &format!("must be broker,controller, because {USE_ONE_NODE}")));
    }
    Ok(())
}

/// Returns a variable that a single broker is unlikely to have. With `ZooKeeper`, no variable lists the brokers, and each
/// would silently become a cluster of its own. The first broker's id is usually 0, 1, 100, 101 or 1001.
fn sign_of_other_brokers(variables: &Environment) -> Option<&'static str> {
    ["KAFKA_BROKER_ID", "KAFKA_NODE_ID", "KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR", "KAFKA_DEFAULT_REPLICATION_FACTOR"]
        .into_iter()
        .find(|name| {
            variables.peek_number(name).is_some_and(|number| number > 1 && !matches!(number, 100 | 101 | 1001))
        })
}

/// Returns the default directory for which the container has a volume, given the text of `/proc/self/mounts`. The
/// variables cannot always tell the images apart, and a wrong guess would lose the records with the container.
fn default_data_dir(mounts: &str, exists: fn(&Path) -> bool) -> &'static str {
    let is_on_volume = |dir: &str| {
        mounts.lines().any(|line| match line.split(' ').collect::<Vec<_>>()[..] {
            // A tmpfs on /tmp is scratch space, and must not win over a volume elsewhere.
            [_, "/", ..] | [_, "/tmp", "tmpfs", ..] | [] | [_] => false,
            [_, point, ..] => Path::new(dir).starts_with(point),
        })
    };
    if is_on_volume(BITNAMI_DATA_DIR) {
        return BITNAMI_DATA_DIR;
    }
    if is_on_volume(APACHE_DATA_DIR) || exists(Path::new(APACHE_DATA_DIR)) {
        APACHE_DATA_DIR
    } else {
        CONFLUENT_DATA_DIR
    }
}

fn data_dir(variables: &mut Environment, default: &str, exists: fn(&Path) -> bool) -> Result<String, Failure> {
    let mut lists = ["KAFKA_LOG_DIRS", "KAFKA_LOG_DIR"].into_iter().map(|name| variables.take_list(name));
    let mut dirs = lists.find(|dirs| !dirs.is_empty()).unwrap_or_else(|| vec![default.into()]);
    if let Some(file) = dirs.iter().map(|dir| Path::new(dir).join("meta.properties")).find(|file| exists(file)) {
        let problem = "the directory holds Kafka's data, which Walrus cannot read; use a new volume or other \
                       KAFKA_LOG_DIRS, and see docs/migration.md to migrate the records";
        return Err(refusal(&file.to_string_lossy(), problem));
    }
    Ok(dirs.remove(0))
}
