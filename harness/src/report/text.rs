//! Formats the scorecard as Markdown and for a terminal.

use super::line::Line;
use super::scorecard::Scorecard;
use crate::chart::{Figure, wrap};

/// The columns of a terminal that the output may fill, and the fewest of them that a label gets.
pub const WIDTH: usize = 100;
const LABEL_WIDTH_MIN: usize = 16;
/// Block characters for the eighths of a column.
const PARTS: [&str; 8] = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"];

/// A table that both the page and the summary show.
pub struct Table {
    pub title: &'static str,
    pub about: &'static str,
    /// A heading that starts with `#` marks a numeric column.
    pub heads: &'static [&'static str],
    pub rows: Vec<Vec<String>>,
}

impl Table {
    pub fn markdown(&self) -> String {
        let heading = self.heads.iter().map(|head| head.trim_start_matches('#').to_owned()).collect();
        format!(
            "**{}.** {}\n\n{}\n",
            self.title,
            self.about,
            markdown_table(&[vec![heading], self.rows.clone()].concat())
        )
    }
}

/// Formats the scorecard as Markdown.
pub fn markdown(card: &Scorecard) -> String {
    let cell = |line: &Line, column: usize| {
        line.cells[column].as_ref().map(|cell| with_small(&format!("**{}**", cell.text), &cell.detail))
    };
    markdown_table(&rows(card, |line| with_small(&line.label, &line.description()), cell))
}

fn with_small(text: &str, small: &str) -> String {
    if small.is_empty() { text.to_owned() } else { format!("{text}<br><sub>{small}</sub>") }
}

/// Formats the scorecard for a terminal. The labels wrap in the width that the figures leave, and each line has its
/// conditions below it.
pub fn terminal(card: &Scorecard) -> String {
    let rows = rows(card, |line| line.label.clone(), |line, column| Some(line.brief(column)));
    let Some(heading) = rows.first() else { return String::new() };
    let figures: usize = (1..heading.len()).map(|column| column_width(&rows, column) + 2).sum();
    // Two columns are kept for the indentation of a label's further lines.
    let label_width = WIDTH.saturating_sub(figures + 2).max(LABEL_WIDTH_MIN);

    let remarks = [String::new()].into_iter().chain(card.lines.iter().map(Line::remark));
    let mut first_lines = Vec::new();
    let mut further_lines = Vec::new();
    for (mut row, remark) in rows.into_iter().zip(remarks) {
        let mut label = wrap(&row[0], label_width).into_iter();
        row[0] = label.next().unwrap_or_default();
        first_lines.push(row);
        let further = label.chain(wrap(&remark, WIDTH - 2)).map(|words| format!("  {words}\n"));
        further_lines.push(further.collect::<String>());
    }
    aligned(&first_lines)
        .lines()
        .zip(further_lines)
        .flat_map(|(first, further)| [format!("{first}\n"), further])
        .collect()
}

/// Wraps each text to the width of a terminal.
pub fn paragraphs(texts: impl IntoIterator<Item = String>) -> String {
    texts.into_iter().map(|text| wrap(&text, WIDTH - 2).join("\n  ") + "\n").collect()
}

/// Draws a figure's bars for a terminal.
pub fn bars(figure: &Figure) -> String {
    let mut text = format!("{}\n", figure.title);
    for section in &figure.sections {
        text.push_str(&format!("  {}\n", section.title));
        for one in &section.bars {
            let reading = &one.reading;
            let bar = bar(reading.spread.median / figure.scale(section), 30.0);
            text.push_str(&format!("    {:<10} {bar} {}  {}\n", one.name, reading.text, reading.detail));
        }
    }
    text
}

/// Returns the heading and the lines of the scorecard as cells, or nothing if it has no lines.
fn rows(card: &Scorecard, label: fn(&Line) -> String, cell: fn(&Line, usize) -> Option<String>) -> Vec<Vec<String>> {
    if card.lines.is_empty() {
        return Vec::new();
    }
    let names = card.columns.iter().map(|column| column.name.clone());
    let mut rows = vec![[String::new()].into_iter().chain(names).chain(card.ratio_name()).collect()];
    for line in &card.lines {
        let cells = (0..line.cells.len()).map(|column| cell(line, column).unwrap_or_else(|| "not run".to_owned()));
        let ratio = line.ratio.map_or("–".to_owned(), |ratio| ratio.to_string());
        rows.push([label(line)].into_iter().chain(cells).chain(card.ratio_name().map(|_| ratio)).collect());
    }
    rows
}

fn bar(share: f64, columns: f64) -> String {
    let eighths = (share * columns * 8.0).ceil() as usize;
    "█".repeat(eighths / 8) + PARTS[eighths % 8]
}

fn column_width(rows: &[Vec<String>], column: usize) -> usize {
    rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
}

/// Formats a table for a terminal, padding each column to its widest cell.
pub fn aligned(rows: &[Vec<String>]) -> String {
    let pad = |(column, cell): (usize, &String)| format!("{cell:<0$}  ", column_width(rows, column));
    rows.iter().map(|row| row.iter().enumerate().map(pad).collect::<String>().trim_end().to_owned() + "\n").collect()
}

/// Formats a table as Markdown. The first row is the heading.
fn markdown_table(rows: &[Vec<String>]) -> String {
    let [heading, body @ ..] = rows else { return String::new() };
    let line = |row: &Vec<String>| {
        row.iter().map(|cell| format!("| {} ", cell.replace('|', "\\|"))).collect::<String>() + "|\n"
    };
    format!("{}{}|\n{}", line(heading), "|---".repeat(heading.len()), body.iter().map(line).collect::<String>())
}
