//! The line editor of the interactive shell, and its prompt.

use std::borrow::Cow;

use nu_ansi_term::Style;
use reedline::{
    Color, ColumnarMenu, DefaultHinter, Emacs, KeyCode, KeyModifiers, MenuBuilder, Prompt, PromptEditMode,
    PromptHistorySearch, Reedline, ReedlineEvent, ReedlineMenu, default_emacs_keybindings,
};

use super::complete::{CommandHighlighter, ShellCompleter};
use super::history::ShellHistory;
use crate::session::Session;

pub(super) fn editor(session: &Session) -> Reedline {
    let mut keys = default_emacs_keybindings();
    keys.add_binding(
        KeyModifiers::NONE,
        KeyCode::Tab,
        ReedlineEvent::UntilFound(vec![ReedlineEvent::Menu("completion".into()), ReedlineEvent::MenuNext]),
    );
    let color = session.output.color_stdout();
    let menu = ColumnarMenu::default().with_name("completion").with_marker("> ").with_columns(4);
    let mut editor = Reedline::create()
        .with_completer(Box::new(ShellCompleter::new(&session.config)))
        .with_menu(ReedlineMenu::EngineCompleter(Box::new(menu)))
        .with_quick_completions(true)
        .with_partial_completions(true)
        .with_edit_mode(Box::new(Emacs::new(keys)))
        .with_ansi_colors(color);
    if color {
        let hint = Style::new().fg(Color::DarkGray);
        editor = editor
            .with_highlighter(Box::new(CommandHighlighter::new()))
            .with_hinter(Box::new(DefaultHinter::default().with_style(hint)));
    }
    match ShellHistory::open() {
        Ok(history) => editor.with_history(Box::new(history)),
        Err(reason) => {
            session.output.note(&format!("failed to open the history: {reason}"));
            editor
        }
    }
}

/// The prompt, such as `walrus 127.0.0.1:9091> `.
pub(super) struct ShellPrompt {
    pub(super) addr: String,
}

impl Prompt for ShellPrompt {
    fn render_prompt_left(&self) -> Cow<'_, str> {
        format!("walrus {}", self.addr).into()
    }

    fn render_prompt_right(&self) -> Cow<'_, str> {
        "".into()
    }

    fn render_prompt_indicator(&self, _mode: PromptEditMode) -> Cow<'_, str> {
        "> ".into()
    }

    fn render_prompt_multiline_indicator(&self) -> Cow<'_, str> {
        "| ".into()
    }

    fn render_prompt_history_search_indicator(&self, search: PromptHistorySearch) -> Cow<'_, str> {
        format!("(history: {}) ", search.term).into()
    }

    fn get_prompt_color(&self) -> Color {
        Color::Green
    }
}
