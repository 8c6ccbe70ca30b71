//! The shell's history, which never holds an `AUTH` line.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use reedline::{FileBackedHistory, History, HistoryItem, HistoryItemId, HistorySessionId, SearchQuery};

/// Maximum number of lines in the history.
const HISTORY_LINES: usize = 10_000;

/// Returns true if the input holds an `AUTH` or `AUTH-TOKEN` request. Pasted input can have several lines.
pub(super) fn has_auth(input: &str) -> bool {
    let mut commands = input.lines().filter_map(|line| line.split_whitespace().next());
    commands
        .any(|command| matches!(command.replace(['"', '\'', '\\'], "").to_lowercase().as_str(), "auth" | "auth-token"))
}

/// A history file. The editor's own filter knows only one prefix, and is case-sensitive.
pub(super) struct ShellHistory(FileBackedHistory);

impl ShellHistory {
    /// Opens `$XDG_STATE_HOME/walrus/cli-history`, by default under `~/.local/state`.
    pub(super) fn open() -> Result<Self, String> {
        let state = std::env::var_os("XDG_STATE_HOME").filter(|dir| !dir.is_empty()).map(PathBuf::from);
        let home = || std::env::home_dir().map(|home| home.join(".local/state"));
        let dir = state.or_else(home).ok_or("there is no home directory")?.join("walrus");
        let failed = |error| format!("{}: {error}", dir.display());
        std::fs::create_dir_all(&dir).map_err(failed)?;
        // The history may contain sensitive records.
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700)).map_err(failed)?;
        let file = FileBackedHistory::with_file(HISTORY_LINES, dir.join("cli-history"));
        file.map(ShellHistory).map_err(|error| error.to_string())
    }
}

impl History for ShellHistory {
    fn save(&mut self, item: HistoryItem) -> reedline::Result<HistoryItem> {
        if has_auth(&item.command_line) { Ok(HistoryItem::from_command_line("")) } else { self.0.save(item) }
    }

    fn load(&self, id: HistoryItemId) -> reedline::Result<HistoryItem> {
        self.0.load(id)
    }

    fn count(&self, query: SearchQuery) -> reedline::Result<i64> {
        self.0.count(query)
    }

    fn search(&self, query: SearchQuery) -> reedline::Result<Vec<HistoryItem>> {
        self.0.search(query)
    }

    fn update(&mut self, id: HistoryItemId, updater: &dyn Fn(HistoryItem) -> HistoryItem) -> reedline::Result<()> {
        self.0.update(id, updater)
    }

    fn clear(&mut self) -> reedline::Result<()> {
        self.0.clear()
    }

    fn delete(&mut self, id: HistoryItemId) -> reedline::Result<()> {
        self.0.delete(id)
    }

    fn sync(&mut self) -> std::io::Result<()> {
        self.0.sync()
    }

    fn session(&self) -> Option<HistorySessionId> {
        self.0.session()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_auth_line_is_never_saved() {
        let mut history = ShellHistory(FileBackedHistory::default());
        for line in [
            "AUTH a secret",
            "AUTH-TOKEN secret",
            "  auth\ta secret",
            "'Auth' a \"secret",
            "ping\nAUTH a secret",
            "put auth 1",
        ] {
            history.save(HistoryItem::from_command_line(line)).expect("it is in memory");
        }
        assert_eq!(history.count_all().expect("it is in memory"), 1);
    }
}
