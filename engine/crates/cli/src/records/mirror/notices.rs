//! Collects what stops a promotion, or deserves a warning. A cause that many topics share takes one line.

use std::collections::{BTreeMap, BTreeSet};

use crate::output::count;
use crate::output::table::cell;

/// Maximum number of lines in a summary, and of names in each.
const SUMMARY_MAX: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Notices {
    /// The names that are concerned, by cause and remedy.
    shared: BTreeMap<(String, String), BTreeSet<String>>,
    single: BTreeSet<String>,
}

impl Notices {
    /// Adds a whole sentence.
    pub(super) fn add(&mut self, text: String) {
        self.single.insert(text);
    }

    /// Adds `name` to the line "`cause`: names; `remedy`". The remedy may be empty.
    pub(super) fn add_name(&mut self, cause: &str, name: &str, remedy: &str) {
        self.shared.entry((cause.to_owned(), remedy.to_owned())).or_default().insert(cell(name));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shared.is_empty() && self.single.is_empty()
    }

    pub(super) fn lines(&self) -> Vec<String> {
        self.lines_with(usize::MAX)
    }

    /// Like [`Notices::lines`], but each line has only its first few names.
    pub(super) fn short_lines(&self) -> Vec<String> {
        self.lines_with(SUMMARY_MAX)
    }

    /// Returns the first few short lines.
    pub(super) fn summary(&self) -> Vec<String> {
        shorten(self.short_lines(), SUMMARY_MAX)
    }

    fn lines_with(&self, names_max: usize) -> Vec<String> {
        let line = |((cause, remedy), names): (&(String, String), &BTreeSet<String>)| {
            let names = shorten(names.iter().cloned().collect(), names_max).join(", ");
            if remedy.is_empty() { format!("{cause}: {names}") } else { format!("{cause}: {names}; {remedy}") }
        };
        self.shared.iter().map(line).chain(self.single.iter().cloned()).collect()
    }
}

fn shorten(mut items: Vec<String>, max: usize) -> Vec<String> {
    if items.len() > max {
        let rest = items.split_off(max);
        items.push(format!("and {}", count(rest.len() as u64, "other")));
    }
    items
}
