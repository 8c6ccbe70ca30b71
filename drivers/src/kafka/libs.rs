//! Locates Java, and the broker's jars that `scripts/download.sh` downloads.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::OnceLock;

use walrus_ssh::SshHost;

use crate::process::io_error;
use crate::{DriverError, Tools};

/// Version of Kafka that `drivers/kafka/pom.xml` names.
pub const KAFKA_VERSION: &str = "4.4.0";

/// Oldest Java that the broker runs on.
const JAVA_MAJOR_MIN: u32 = 17;

/// Limits the broker and the Java client to warnings and errors.
pub(super) const QUIET_FLAG: &str = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn";

/// Returns the default directory for the jars. It is outside the checkout, so a clean build does not download 43 MB
/// again.
pub fn default_libs_dir() -> PathBuf {
    let home = std::env::var_os("HOME").map_or_else(std::env::temp_dir, PathBuf::from);
    home.join(".cache/walrus").join(format!("kafka-libs-{KAFKA_VERSION}"))
}

/// Returns the directory of the jars.
pub(super) fn libs_dir(tools: &Tools) -> PathBuf {
    tools.kafka_libs.clone().unwrap_or_else(default_libs_dir)
}

/// Checks for Java and the jars.
pub(super) fn check(tools: &Tools) -> Result<(), DriverError> {
    java().and_then(|_| class_path(tools)).map(drop)
}

/// Checks for a JDK, because the Java worker is compiled when it starts.
pub(super) fn check_compiler() -> Result<(), DriverError> {
    let output = run(Command::new(java()?).arg("--list-modules"))?;
    if String::from_utf8_lossy(&output.stdout).contains("jdk.compiler") {
        return Ok(());
    }
    Err(DriverError::Unavailable {
        cause: "Kafka's Java client needs a JDK, and this Java has no compiler".into(),
        remedy: "install it: `make setup`, or `sudo apt-get install -y openjdk-25-jdk-headless`".into(),
    })
}

/// Returns the broker's class path.
pub(super) fn class_path(tools: &Tools) -> Result<OsString, DriverError> {
    let dir = libs_dir(tools);
    if dir.join(format!("kafka_2.13-{KAFKA_VERSION}.jar")).is_file() {
        return Ok(dir.join("*").into_os_string());
    }
    Err(DriverError::Unavailable {
        cause: format!("Kafka's jars are not in {}", dir.display()),
        remedy: "install Maven (`sudo apt-get install -y maven`), and run `make harness` to download them".into(),
    })
}

/// Returns the paths of Java and of the broker's classes on another machine.
pub(super) fn on_host(host: &SshHost, tools: &Tools) -> Result<(PathBuf, OsString), DriverError> {
    let dir = host.copy_of(&libs_dir(tools));
    let found = host.facts().text("java").zip(dir).map(|(java, dir)| (java.into(), format!("{dir}/*").into()));
    found.ok_or_else(|| DriverError::System(format!("{} lacks Java or Kafka's jars", host.entry())))
}

/// Returns the class path of a broker with tiered storage. Kafka has a storage plugin only among its test fixtures.
/// Their jar is in a subdirectory, so that no other broker loads it.
pub(super) fn tiered_class_path(tools: &Tools) -> Result<OsString, DriverError> {
    let dir = libs_dir(tools).join("tiered");
    let jar = dir.join(format!("kafka-storage-{KAFKA_VERSION}-test-fixtures.jar"));
    if !jar.is_file() {
        return Err(DriverError::Unavailable {
            cause: format!("Kafka's plugin for tiered storage is missing ({})", jar.display()),
            remedy: "run `make harness WORKLOAD=typical-tiered` to download it".into(),
        });
    }
    let mut path = class_path(tools)?;
    path.push(":");
    path.push(jar);
    Ok(path)
}

/// Fails if Kafka does not document one of these broker settings. The broker itself would ignore it.
pub(super) fn check_broker_settings<'a>(
    tools: &Tools,
    names: impl Iterator<Item = &'a str>,
) -> Result<(), DriverError> {
    static REFERENCE: OnceLock<String> = OnceLock::new();
    if REFERENCE.get().is_none() {
        // This class prints the reference of all settings as HTML.
        let output = run(Command::new(java()?).arg("-cp").arg(class_path(tools)?).arg("kafka.server.KafkaConfig"))?;
        if !output.status.success() {
            return Err(DriverError::System(format!("failed to list Kafka's settings: {}", last_lines(&output))));
        }
        REFERENCE.get_or_init(|| String::from_utf8_lossy(&output.stdout).into_owned());
    }

    let is_known = |name: &str| REFERENCE.get().is_some_and(|html| html.contains(&format!("\"brokerconfigs_{name}\"")));
    names.filter(|name| !is_known(name)).last().map_or(Ok(()), |name| {
        Err(DriverError::Unavailable {
            cause: format!("Kafka {KAFKA_VERSION} has no broker setting {name}"),
            remedy: "see https://kafka.apache.org/documentation/#brokerconfigs".into(),
        })
    })
}

/// Returns a description such as `Apache Kafka 4.4.0 on Java 17.0.15`.
pub(super) fn broker_version(tools: &Tools) -> String {
    let java = tools.broker_java.clone().map_or_else(|| java().and_then(|program| java_version(&program)), Ok);
    format!("Apache Kafka {KAFKA_VERSION} on Java {}", java.unwrap_or_else(|_| "(none)".into()))
}

/// Finds a `java` that is new enough for the broker.
pub(super) fn java() -> Result<PathBuf, DriverError> {
    if let Some(home) = std::env::var_os("JAVA_HOME") {
        let program = Path::new(&home).join("bin/java");
        if program.is_file() {
            return new_enough(program);
        }
    }
    java_in(&std::env::var_os("PATH").unwrap_or_default())
}

fn java_in(path: &OsStr) -> Result<PathBuf, DriverError> {
    let program = find_program("java", path).ok_or_else(|| DriverError::Unavailable {
        cause: "Kafka's broker needs Java, and there is none on the PATH".into(),
        remedy: "install one: `make setup`, or `sudo apt-get install -y openjdk-25-jdk-headless`".into(),
    })?;
    new_enough(program)
}

fn new_enough(program: PathBuf) -> Result<PathBuf, DriverError> {
    let version = java_version(&program)?;
    let major = version.split(['.', '-', '+']).next().and_then(|text| text.parse::<u32>().ok());
    if major.is_some_and(|major| major >= JAVA_MAJOR_MIN) {
        return Ok(program);
    }
    Err(DriverError::Unavailable {
        cause: format!("Kafka's broker needs Java {JAVA_MAJOR_MIN}, {} is {version}", program.display()),
        remedy: "install a newer one: `sudo apt-get install -y openjdk-25-jdk-headless`".into(),
    })
}

/// Parses the version from the output of `java -version`.
fn java_version(program: &Path) -> Result<String, DriverError> {
    let output = run(Command::new(program).arg("-version"))?;
    let text = String::from_utf8_lossy(&output.stderr);
    let version = text.split('"').nth(1).unwrap_or("unknown");
    Ok(version.to_owned())
}

fn find_program(name: &str, path: &OsStr) -> Option<PathBuf> {
    std::env::split_paths(path).map(|dir| dir.join(name)).find(|program| program.is_file())
}

fn run(command: &mut Command) -> Result<Output, DriverError> {
    let what = format!("running {}", command.get_program().to_string_lossy());
    command.output().map_err(|source| io_error(&what, source))
}

/// Returns the last lines of a failed program's stdout and stderr, without stack frames.
fn last_lines(output: &Output) -> String {
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    let text = String::from_utf8_lossy(&text);
    let says_something = |line: &&str| !line.trim().is_empty() && !line.starts_with("\tat ");
    let lines: Vec<&str> = text.lines().filter(says_something).collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_build_file_names_the_same_version() {
        assert!(include_str!("../../kafka/pom.xml").contains(&format!("<version>{KAFKA_VERSION}</version>")));
    }

    #[test]
    fn without_java_the_remedy_is_named() {
        let java = java_in(OsStr::new("")).unwrap_err();
        assert!(matches!(&java, DriverError::Unavailable { remedy, .. } if remedy.contains("openjdk")), "{java}");
    }

    #[test]
    fn an_old_java_is_rejected() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("java");
        std::fs::write(&program, "#!/bin/sh\necho 'openjdk version \"11.0.2\"' >&2\n").unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        let error = java_in(dir.path().as_os_str()).unwrap_err().to_string();
        assert!(error.contains("11.0.2") && error.contains("openjdk-25"), "{error}");
    }
}
