//! Builds a server's command line from its `system.toml`.

use std::path::{Path, PathBuf};

use super::Folder;
use crate::DriverError;
use crate::process::{Launch, io_error};

/// Values of the placeholders in `start` and `config`.
pub(super) struct Placeholders<'a> {
    /// `{port}`: where the server has to listen, on 127.0.0.1.
    pub(super) port: u16,
    /// `{data}`: an empty directory.
    pub(super) data: &'a Path,
    /// `{server}`: the `server` setting of the run.
    pub(super) server: &'a str,
}

impl Placeholders<'_> {
    fn fill(&self, text: &str) -> String {
        text.replace("{server}", self.server)
            .replace("{port}", &self.port.to_string())
            .replace("{data}", &self.data.display().to_string())
            .replace("{config}", &self.config().display().to_string())
    }

    fn config(&self) -> PathBuf {
        self.data.join("server.conf")
    }
}

/// Builds the command that `start` describes, and writes the configuration file if there is one.
pub(super) fn launch(name: &str, folder: &Folder, placeholders: &Placeholders<'_>) -> Result<Launch, DriverError> {
    if let Some(text) = &folder.config {
        let path = placeholders.config();
        std::fs::write(&path, placeholders.fill(text))
            .map_err(|source| io_error(&format!("writing {}", path.display()), source))?;
    }
    let mut words = folder.start.as_deref().unwrap_or_default().split_whitespace();
    let program = program(name, folder, words.next().unwrap_or_default())?;
    // Split before substituting, so that a path with spaces stays one argument. Only `{server}` expands to several.
    let words = words.flat_map(|word| match word {
        "{server}" => placeholders.server.split_whitespace().map(|word| placeholders.fill(word)).collect(),
        word => vec![placeholders.fill(word)],
    });
    Ok(words.fold(Launch::new(program, placeholders.data.join("server.log")), Launch::arg))
}

/// Returns the directory that `make setup` installs into. Must match `scripts/setup.sh`.
fn home(name: &str, folder: &Folder) -> PathBuf {
    let home = std::env::var_os("HOME").map_or_else(std::env::temp_dir, PathBuf::from);
    home.join(".cache/walrus/systems").join(format!("{name}-{}", folder.version.as_deref().unwrap_or("any")))
}

/// Finds a program in the `make setup` directory, next to this executable, or on the `PATH`, in that order.
pub(super) fn program(name: &str, folder: &Folder, program: &str) -> Result<PathBuf, DriverError> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let built_here = std::env::current_exe().ok().and_then(|program| Some(program.parent()?.to_owned()));
    let dirs = std::iter::once(home(name, folder)).chain(built_here).chain(std::env::split_paths(&path));
    dirs.map(|dir| dir.join(program)).find(|path| path.is_file()).ok_or_else(|| DriverError::Unavailable {
        cause: format!("`{program}` is not installed"),
        remedy: format!("run `make setup SYSTEMS={name}`"),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_become_words_and_a_configuration_file() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("a b");
        std::fs::create_dir(&data).unwrap();
        let folder: Folder = toml::from_str(
            "about = ''\nlicence = ''\nstart = 'sh -c {config} --dir {data} {server}'\nconfig = 'port {port}'",
        )
        .unwrap();
        let placeholders = Placeholders { port: 7, data: &data, server: "--sync always:{port}" };
        let launch = launch("x", &folder, &placeholders).unwrap();
        let expected = ["-c", &format!("{}/server.conf", data.display()), "--dir", data.to_str().unwrap()];
        assert_eq!(launch.args[..4], expected);
        assert_eq!(launch.args[4..], ["--sync", "always:7"]);
        assert_eq!(std::fs::read_to_string(data.join("server.conf")).unwrap(), "port 7");
    }

    #[test]
    fn a_missing_program_names_the_remedy() {
        let folder: Folder = toml::from_str("about = ''\nlicence = ''").unwrap();
        let error = program("mine", &folder, "no-such-server").unwrap_err().to_string();
        assert!(error.contains("make setup SYSTEMS=mine"), "{error}");
    }
}
