//! `/etc/kafka/docker/run`: translates the variables of the `apache/kafka` image into flags, and becomes the broker.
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

/// Testcontainers waits for these two phrases of Kafka's log: the first in Java, the second in Rust.
const READY_LINE: &str = "Walrus is ready (Transitioning from RECOVERY to RUNNING, Kafka Server started)";
/// Where Kafka's image looks for a mounted configuration.
const PROPERTY_FILES: [&str; 2] = ["/mnt/shared/config/server.properties", "/etc/kafka/docker/server.properties"];
/// Kafka's default for `log.dir`.
const DEFAULT_DATA_DIR: &str = "/tmp/kafka-logs";
const USE_SECURE_MODE: &str = "for TLS, logins and ACLs, use the standard Walrus image and docs/security.md";
const USE_ONE_NODE: &str = "this image runs one self-contained node; for a cluster, see deploy/compose.yaml";

/// The name of a flag of `walrus`, without dashes, and its value.
type Flag = (&'static str, String);

/// Replaces this process with the `walrus` beside it, which thus receives the signals. Returns only on failure.
pub(super) fn start_broker(output: &Output) -> Result<(), Failure> {
    let all = std::env::vars_os().map(|(name, value)| (name.display().to_string(), value.display().to_string()));
    let mut variables = Environment::new(all);
    // Only Linux has this file, but only Linux runs the image.
    let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_else(|_| "localhost".into());
    let flags = translate(&mut variables, hostname.trim(), Path::exists)?;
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
fn translate(variables: &mut Environment, hostname: &str, exists: fn(&Path) -> bool) -> Result<Vec<String>, Failure> {
    if let Some(file) = PROPERTY_FILES.into_iter().find(|file| exists(Path::new(file))) {
        return Err(refusal(file, "Walrus does not read this file; remove it, and set KAFKA_* variables instead"));
    }
    refuse_unsupported(variables)?;
    let mut flags = vec![("data-dir", data_dir(variables, exists)?)];
    flags.extend(listeners::translate(variables, hostname)?);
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
    if variables.has("KAFKA_CFG_LISTENERS") && !variables.has("KAFKA_LISTENERS") {
        return Err(refusal("KAFKA_CFG_LISTENERS", "Bitnami's names are not read; rename KAFKA_CFG_* to KAFKA_*"));
    }
    for (name, remedy) in [("KAFKA_AUTHORIZER_CLASS_NAME", USE_SECURE_MODE), ("KAFKA_ZOOKEEPER_CONNECT", USE_ONE_NODE)]
    {
        if variables.has(name) {
            return Err(refusal(name, &format!("not supported; {remedy}")));
        }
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

fn data_dir(variables: &mut Environment, exists: fn(&Path) -> bool) -> Result<String, Failure> {
    let mut lists = ["KAFKA_LOG_DIRS", "KAFKA_LOG_DIR"].into_iter().map(|name| variables.take_list(name));
    let mut dirs = lists.find(|dirs| !dirs.is_empty()).unwrap_or_else(|| vec![DEFAULT_DATA_DIR.into()]);
    if let Some(file) = dirs.iter().map(|dir| Path::new(dir).join("meta.properties")).find(|file| exists(file)) {
        let problem = "the directory holds Kafka's data, which Walrus cannot read; use a new volume or other \
                       KAFKA_LOG_DIRS, and see docs/migration.md to migrate the records";
        return Err(refusal(&file.to_string_lossy(), problem));
    }
    Ok(dirs.remove(0))
}
