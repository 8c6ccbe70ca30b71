//! Chooses the data directory, so that the records are on the container's volume if it has one.
//!
//! The variables cannot always tell for which image a service was written, and a wrong guess would lose the records
//! with the container. The mounts therefore decide.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::Container;
use super::environment::{Environment, refusal};
use crate::failure::Failure;

/// The image declares a volume here, so the container engine mounts one even if the service has none.
const IMAGE_VOLUME: &str = "/var/lib/kafka/data";
const APACHE_DIR: &str = "/tmp/kafka-logs";
/// The data directories of Confluent's, Bitnami's, Debezium's and Apache's images. The third is also on the volume of
/// wurstmeister's. The fourth is for a volume at `/var/lib/kafka`, in which [`IMAGE_VOLUME`] hides `data`.
const KNOWN_DIRS: [&str; 5] =
    [IMAGE_VOLUME, "/bitnami/kafka/data", "/kafka/data", "/var/lib/kafka/records", APACHE_DIR];
/// What the container engine mounts.
const SYSTEM_DIRS: [&str; 4] = ["/dev", "/proc", "/run", "/sys"];
/// A volume in one of these has another purpose, even if it is empty.
const OTHER_DIRS: [&str; 9] = [
    "/etc",
    "/kafka/config",
    "/kafka/logs",
    "/mnt/shared/config",
    "/opt/kafka/config",
    "/opt/kafka/logs",
    "/var/cache",
    "/var/log",
    "/var/tmp",
];
/// Maximum number of entries that [`survey`] reads, because a volume may be someone's whole project.
const SURVEY_ENTRIES_MAX: usize = 10_000;

const KAFKAS_FILE: &str = "meta.properties";
const WALRUS_FILE: &str = "store.json";

/// A writable mount.
pub(super) struct Mount {
    point: PathBuf,
    /// It does not show that the user wants the records there: it is `/tmp`, or the image's own volume.
    is_incidental: bool,
    is_tmpfs: bool,
}

/// What a mount holds.
#[derive(Default)]
pub(super) struct Content {
    /// The topmost file that marks a data directory of Kafka or Walrus.
    pub(super) marker: Option<PathBuf>,
    /// There are files outside that directory, and not deeper than it, as in someone's project.
    pub(super) has_other_files: bool,
}

impl Content {
    fn kafkas_file(&self) -> Option<&Path> {
        self.marker.as_deref().filter(|file| file.ends_with(KAFKAS_FILE))
    }
}

/// Parses `/proc/self/mountinfo`.
pub(super) fn parse_mounts(text: &str) -> Vec<Mount> {
    let parse = |line: &str| {
        let (mount, file_system) = line.split_once(" - ")?;
        let [_, _, _, source, point, options, ..] = mount.split(' ').collect::<Vec<_>>()[..] else { return None };
        let point = PathBuf::from(point.replace("\\040", " "));
        if point == Path::new("/") || options.starts_with("ro") || is_in_any(&point, &SYSTEM_DIRS) {
            return None;
        }

        // Docker, Podman and containerd name an anonymous volume with 64 hexadecimal digits.
        let is_id = |name: &str| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_tmpfs = file_system.starts_with("tmpfs ");
        let is_own = point == Path::new(IMAGE_VOLUME) && (is_tmpfs || source.split('/').any(is_id));
        Some(Mount { is_incidental: is_own || point == Path::new("/tmp"), point, is_tmpfs })
    };
    text.lines().filter_map(parse).collect()
}

fn is_in_any(path: &Path, dirs: &[&str]) -> bool {
    dirs.iter().any(|dir| path.starts_with(dir))
}

/// Looks at the files of a mount. A directory that cannot be read counts as empty, because it may be meant for records.
pub(super) fn survey(point: &Path) -> Content {
    let mut has_other_files = !point.is_dir();
    let mut dirs = VecDeque::from([point.to_owned()]);
    let mut budget = SURVEY_ENTRIES_MAX;
    while let Some(dir) = dirs.pop_front() {
        let mut has_files = false;
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten().take(budget) {
            budget -= 1;
            match &*entry.file_name().to_string_lossy() {
                KAFKAS_FILE | WALRUS_FILE => return Content { marker: Some(entry.path()), has_other_files },
                // Such as `.gitkeep`.
                hidden if hidden.starts_with('.') => {}
                _ if entry.file_type().is_ok_and(|kind| kind.is_dir()) => dirs.push_back(entry.path()),
                _ => has_files = true,
            }
        }
        has_other_files |= has_files;
    }
    Content { marker: None, has_other_files }
}

/// Follows the symbolic links in the part of `path` that exists, as the mount points in `mountinfo` do.
pub(super) fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |start: &Path| Some(start.canonicalize().ok()?.join(path.strip_prefix(start).ok()?));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone())
}

/// Returns the mount point of the user's volume on which `dir` is.
fn volume_of<'a>(container: &'a Container, dir: &str) -> Option<&'a Path> {
    let dir = (container.resolve)(Path::new(dir));
    let enclosing = container.mounts.iter().filter(|mount| dir.starts_with(&mount.point));
    let innermost = enclosing.max_by_key(|mount| mount.point.as_os_str().len())?;
    (!innermost.is_incidental).then_some(&innermost.point)
}

/// Returns the data directory, and adds to `notes` what may surprise the user about it.
pub(super) fn data_dir(
    variables: &mut Environment,
    container: &Container,
    notes: &mut Vec<String>,
) -> Result<String, Failure> {
    let mut lists = ["KAFKA_LOG_DIRS", "KAFKA_LOG_DIR"].into_iter().map(|name| variables.take_list(name));
    let named = lists.find(|dirs| !dirs.is_empty()).unwrap_or_default();

    let dir = if let Some(dir) = named_on_volume(container, &named)? {
        dir
    } else if let Some(dir) = known_on_volume(container)? {
        if !named.is_empty() {
            notes.push(format!("KAFKA_LOG_DIRS is not on the container's volume, so the records are in {dir}"));
        }
        dir
    } else {
        refuse_unused_volumes(container, notes)?;
        let keeps_tmp = container.mounts.iter().any(|mount| mount.point == Path::new("/tmp") && !mount.is_tmpfs);
        let default = if keeps_tmp || (container.exists)(Path::new(APACHE_DIR)) { APACHE_DIR } else { IMAGE_VOLUME };
        named.first().map_or(default, String::as_str)
    };

    refuse_hidden_records(container, &named, dir)?;
    require_writable(container, dir)?;
    Ok(dir.to_owned())
}

/// Fails if a broker in `dir` would start empty although the container has records.
fn refuse_hidden_records(container: &Container, named: &[String], dir: &str) -> Result<(), Failure> {
    let named = named.iter().map(String::as_str);
    let holds = |dir: &str, file: &str| (container.exists)(&Path::new(dir).join(file));
    if let Some(other) = named.clone().chain([dir]).find(|other| holds(other, KAFKAS_FILE)) {
        return Err(kafkas_data(&Path::new(other).join(KAFKAS_FILE)));
    }

    let former = named.chain(KNOWN_DIRS).find(|other| holds(other, WALRUS_FILE));
    let Some(former) = former.filter(|_| !holds(dir, WALRUS_FILE)) else { return Ok(()) };
    let problem = format!(
        "holds Walrus's records, but the broker would start empty in {dir}; move the files there, or undo the change \
         of the volumes or of KAFKA_LOG_DIRS. To start empty, move the files aside, or detach their volume"
    );
    Err(refusal(former, &problem))
}

fn named_on_volume<'a>(container: &Container, named: &'a [String]) -> Result<Option<&'a str>, Failure> {
    let mut kept = named.iter().filter_map(|dir| Some((dir.as_str(), volume_of(container, dir)?)));
    let Some((dir, volume)) = kept.next() else { return Ok(None) };
    if let Some((_, other)) = kept.find(|(_, other)| *other != volume) {
        let problem = format!("Walrus has one data directory, so {} would stay unused; name only one", other.display());
        return Err(refusal("KAFKA_LOG_DIRS", &problem));
    }
    Ok(Some(dir))
}

fn known_on_volume(container: &Container) -> Result<Option<&'static str>, Failure> {
    for dir in KNOWN_DIRS {
        let Some(volume) = volume_of(container, dir) else { continue };
        let content = (container.survey)(volume);
        // Some images name their directory after the host or the broker, so Kafka's data may be anywhere on the volume.
        if let Some(file) = content.kafkas_file().filter(|_| !(container.exists)(&Path::new(dir).join(WALRUS_FILE))) {
            return Err(kafkas_data(file));
        }

        // This mount point is also a common place for a service's scripts.
        let has_scripts = volume == Path::new("/kafka") && content.has_other_files && content.marker.is_none();
        if !has_scripts || (container.check_writable)(Path::new(dir)).is_ok() {
            return Ok(Some(dir));
        }
    }
    Ok(None)
}

/// Fails if a volume seems to be meant for records. Call it if they would be on none.
fn refuse_unused_volumes(container: &Container, notes: &mut Vec<String>) -> Result<(), Failure> {
    for mount in container.mounts.iter().filter(|it| !it.is_incidental && !is_in_any(&it.point, &OTHER_DIRS)) {
        let point = mount.point.display().to_string();
        let content = (container.survey)(&mount.point);
        if content.has_other_files {
            notes.push(format!("{point} is mounted, but is not used for the records"));
            continue;
        }
        if let Some(file) = content.kafkas_file() {
            return Err(kafkas_data(file));
        }

        let dir = content.marker.as_deref().and_then(Path::parent).unwrap_or(&mount.point).display();
        let problem = format!(
            "the records would not be on this volume; set KAFKA_LOG_DIRS={dir}. If it has another purpose, mount it \
             read-only, or add a named volume at {IMAGE_VOLUME}"
        );
        return Err(refusal(&point, &problem));
    }
    Ok(())
}

fn kafkas_data(file: &Path) -> Failure {
    let problem = "the directory holds Kafka's data, which Walrus cannot read; use a new volume or other \
                   KAFKA_LOG_DIRS, and see docs/migration.md to migrate the records";
    refusal(&file.to_string_lossy(), problem)
}

/// Returns why this user can neither create `dir` nor write to it.
pub(super) fn check_writable(dir: &Path) -> Result<(), String> {
    let Some(existing) = dir.ancestors().find(|path| path.exists()) else { return Ok(()) };
    let user = rustix::process::getuid().as_raw();
    access(existing, Access::WRITE_OK)
        .map_err(|error| format!("user {user} cannot write to {}: {error}", existing.display()))
}

/// Some images run as root, and so own their volumes.
fn require_writable(container: &Container, dir: &str) -> Result<(), Failure> {
    let Err(cause) = (container.check_writable)(Path::new(dir)) else { return Ok(()) };
    // An empty named volume takes the owner of the image's directory.
    let mount = match volume_of(container, dir) {
        Some(volume) if volume == Path::new(IMAGE_VOLUME) => "use a new named volume".to_owned(),
        Some(_) => format!("mount this volume at {IMAGE_VOLUME} instead, if it is a named one and empty"),
        None => format!("add a named volume at {IMAGE_VOLUME}"),
    };
    Err(refusal(dir, &format!("{cause}; give it to that user, run the service with `user: root`, or {mount}")))
}
