//! Turns a panic into a violation. Tokio confines it to its task, and the next restart of the node would hide it.

use std::sync::OnceLock;

static FIRST: OnceLock<String> = OnceLock::new();

/// Records the first panic of the process from now on.
pub(super) fn watch() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        FIRST.get_or_init(|| format!("a task {panic}").replace('\n', " "));
        print(panic);
    }));
}

/// Describes the first panic, if there was one.
pub(super) fn first() -> Option<String> {
    FIRST.get().cloned()
}
