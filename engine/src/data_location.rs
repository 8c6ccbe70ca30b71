//! Decides where the data directory is, so that no start silently gives an empty node in place of one with records.

use std::ffi::OsString;
use std::fs;
use std::path::{self, Path, PathBuf};

use walrus_config::{Config, ConfigError};
use walrus_store::inspect::StoppedStore;

const SETTING: &str = "data-dir";
/// The value of `--data-dir` that leaves the choice to the node.
const AUTO: &str = "auto";
/// Takes precedence over the user's directory, if a node has used it.
const IN_WORKING_DIRECTORY: &str = "data";
/// The folders of a data directory, each of which may be on a volume of its own.
const FOLDERS: [&str; 2] = ["segments", "metadata"];
/// The types in `/etc/fstab` that bring no files when they are mounted.
const WITHOUT_RECORDS: [&str; 4] = ["swap", "tmpfs", "ramfs", "ignore"];

/// Replaces `auto` with a path. Creates nothing.
///
/// # Errors
///
/// Fails if the user has no home directory.
pub fn resolve(config: &mut Config) -> Result<(), ConfigError> {
    if config.temporary_data || config.data_dir != Path::new(AUTO) {
        return Ok(());
    }
    let here = Path::new(IN_WORKING_DIRECTORY);
    let (found, source) = if StoppedStore::is_at(here) {
        (path::absolute(here).ok(), "found in the working directory")
    } else {
        (of_user(std::env::var_os("XDG_DATA_HOME"), std::env::home_dir()), "default of this user")
    };
    let problem = "has no default, because this user has no home directory; choose one".to_owned();
    config.data_dir = found.ok_or(ConfigError { flag: "--data-dir", problem })?;
    config.listing = config.listing.with(SETTING, &config.data_dir.to_string_lossy(), source);
    Ok(())
}

/// Returns the user's directory by the XDG Base Directory Specification, which ignores relative paths.
fn of_user(data_home: Option<OsString>, home: Option<PathBuf>) -> Option<PathBuf> {
    let bases = [data_home.map(PathBuf::from), home.map(|home| home.join(".local/share"))];
    bases.into_iter().flatten().find(|base| base.is_absolute()).map(|base| base.join("walrus"))
}

/// Logs which directory the node uses. Fails if a new one would be created in the place of a volume that is not mounted.
pub(crate) fn check(config: &Config) -> Result<(), String> {
    let dir = without_links(&config.data_dir);
    let is_new = !StoppedStore::is_at(&dir);
    if is_new
        && !config.temporary_data
        && let (Ok(expected), Ok(mounted)) = (fs::read_to_string("/etc/fstab"), fs::read_to_string("/proc/self/mounts"))
        && let Some(point) = missing_mount(&dir, &expected, &mounted)
    {
        return Err(format!(
            "{} has no data, and /etc/fstab lists a volume at {} that is not mounted; mount it, or remove that line, \
             or choose another --data-dir",
            dir.display(),
            point.display()
        ));
    }
    let source = config.listing.settings().iter().find(|it| it.name() == SETTING).map(walrus_config::Listed::source);
    tracing::info!(path = %dir.display(), source, is_new, "data directory");
    Ok(())
}

/// Returns a mount point that the table `expected` lists and the table `mounted` does not, if its volume would hold
/// files of `dir`.
fn missing_mount(dir: &Path, expected: &str, mounted: &str) -> Option<PathBuf> {
    let mounted: Vec<PathBuf> = entries(mounted).map(|(point, _)| point).collect();
    let would_hold = |point: &Path, folder: &Path| {
        let is_mounted = mounted.iter().any(|other| other.starts_with(point) && folder.starts_with(other));
        folder.starts_with(point) && !is_mounted
    };
    entries(expected)
        // A process in a chroot may not see the mount of its root.
        .filter(|(point, kind)| point.parent().is_some() && !WITHOUT_RECORDS.contains(kind))
        // Resolving the path of a mounted volume would hang if its server is down.
        .filter(|(point, _)| !mounted.contains(point))
        .map(|(point, _)| without_links(&point))
        .find(|point| FOLDERS.iter().any(|folder| would_hold(point, &dir.join(folder))))
}

/// Returns the mount points and file system types of a table in the format of fstab(5).
fn entries(table: &str) -> impl Iterator<Item = (PathBuf, &str)> {
    table.lines().filter(|line| !line.trim_start().starts_with('#')).filter_map(|line| {
        let mut fields = line.split_whitespace();
        let point = fields.nth(1).filter(|point| point.starts_with('/'))?;
        Some((PathBuf::from(point.replace("\\040", " ")), fields.next().unwrap_or_default()))
    })
}

/// Returns the absolute path, with the symbolic links resolved in the part that exists.
fn without_links(path: &Path) -> PathBuf {
    let path = path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |existing: &Path| {
        let mut resolved = existing.canonicalize().ok()?;
        resolved.extend(path.strip_prefix(existing).ok()?);
        Some(resolved)
    };
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_absolute_path_can_be_the_users_directory() {
        let found = |data_home: &str, home: &str| of_user(Some(data_home.into()), Some(home.into()));
        assert_eq!(found("/x", "/h"), Some("/x/walrus".into()));
        assert_eq!(found("x", "/h"), Some("/h/.local/share/walrus".into()));
        assert_eq!(found("", "h"), None);
    }

    #[test]
    fn a_volume_is_missing_if_it_is_listed_for_the_directory_and_not_mounted() {
        let expected = "/dev/a / ext4\n# /dev/b /no-such/old xfs\n/dev/c /no-such/my\\040disk/ xfs\n/dev/d none swap\n";
        let missing = |dir: &str, mounted| missing_mount(Path::new(dir), expected, mounted);
        for dir in ["/no-such/my disk", "/no-such/my disk/walrus"] {
            assert_eq!(missing(dir, ""), Some("/no-such/my disk".into()), "{dir}");
            assert_eq!(missing(dir, "/dev/c /no-such/my\\040disk xfs rw 0 0\n"), None, "{dir}");
        }
        assert_eq!([missing("/no-such/old", ""), missing("/no-such/my disk2", "")], [None, None]);
    }

    #[test]
    fn only_a_volume_that_would_hold_the_files_is_missed() {
        let missing = |expected: &str, mounted: &str| missing_mount(Path::new("/no-such/walrus"), expected, mounted);
        assert_eq!(missing("/dev/a /no-such/walrus/segments xfs", ""), Some("/no-such/walrus/segments".into()));
        assert_eq!(missing("/dev/a /no-such xfs noauto", "/dev/b / xfs"), Some("/no-such".into()));
        assert_eq!(missing("/dev/a /no-such xfs", "/dev/b /no-such/other xfs"), Some("/no-such".into()));

        assert_eq!(missing("/dev/a /no-such xfs", "/dev/b /no-such/walrus xfs"), None);
        assert_eq!(missing("/dev/cdrom /no-such/walrus/cdrom iso9660 noauto", ""), None);
        assert_eq!(missing("tmpfs /no-such tmpfs defaults", ""), None);
    }
}
