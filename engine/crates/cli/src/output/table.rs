//! Aligned tables for people.

use std::io::{self, BufWriter, Write};

use super::{Output, escape, paint};

/// A table that is printed once all its rows are known.
#[derive(Debug)]
pub(crate) struct Table {
    /// The header, then the rows.
    lines: Vec<Vec<String>>,
    is_right_aligned: Vec<bool>,
}

impl Table {
    /// Creates a table. A header that starts with `>` marks a right-aligned column.
    pub(crate) fn new(headers: &[&str]) -> Self {
        Table {
            lines: vec![headers.iter().map(|header| cell(header.trim_start_matches('>'))).collect()],
            is_right_aligned: headers.iter().map(|header| header.starts_with('>')).collect(),
        }
    }

    /// Adds a row, with one cell per column.
    pub(crate) fn row(&mut self, cells: &[String]) {
        assert_eq!(cells.len(), self.is_right_aligned.len(), "a row has one cell per column");
        self.lines.push(cells.iter().map(|text| cell(text)).collect());
    }

    /// Returns true if the table has no rows.
    pub(crate) fn is_empty(&self) -> bool {
        self.lines.len() == 1
    }

    /// Prints the table to stdout.
    pub(crate) fn print(&self, output: &Output) -> io::Result<()> {
        let width = |column: usize| self.lines.iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..self.is_right_aligned.len()).map(width).collect();
        let mut out = BufWriter::new(io::stdout().lock());
        for (index, line) in self.lines.iter().enumerate() {
            let padded = line.iter().zip(&widths).zip(&self.is_right_aligned).map(|((cell, &width), &is_right)| {
                if is_right { format!("{cell:>width$}") } else { format!("{cell:<width$}") }
            });
            let text = padded.collect::<Vec<_>>().join("  ");
            writeln!(out, "{}", paint(index == 0 && output.color_stdout(), "1", text.trim_end()))?;
        }
        out.flush()
    }
}

/// Escapes a text for one line of a table. Clients choose the names of groups and members.
pub(crate) fn cell(text: &str) -> String {
    escape(text.as_bytes()).replace('\n', "\\n").replace('\t', "\\t")
}

/// Formats a value that may be unknown.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

/// Formats a list with commas, and an empty one as a dash.
pub(crate) fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() { "-".into() } else { items.join(",") }
}

/// Prints the names and values that head a description.
pub(crate) fn print_fields(output: &Output, fields: &[(&str, String)]) -> io::Result<()> {
    let width = fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    fields.iter().try_for_each(|(name, value)| {
        writeln!(io::stdout(), "{}  {}", paint(output.color_stdout(), "1", &format!("{name:<width$}")), cell(value))
    })
}
