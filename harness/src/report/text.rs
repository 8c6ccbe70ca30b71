//! Formats the scorecard as Markdown and for a terminal.

use super::scorecard::{Line, Scorecard};
use crate::chart::Figure;
use crate::results::measure::{Footnotes, Reading};

/// Block characters for the eighths of a column.
const PARTS: [&str; 8] = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"];

/// Formats the scorecard and its footnotes as Markdown.
pub fn markdown(card: &Scorecard) -> String {
    let mut notes = Footnotes::default();
    let label = |line: &Line| format!("{}<br><sub>{}</sub>", line.label, line.about);
    let rows = rows(card, label, |_, cell| {
        let badges =
            cell.caveats.iter().map(|caveat| format!("`{}`<sup>{}</sup>", caveat.badge, notes.number(*caveat)));
        let small: Vec<String> =
            [cell.detail.clone()].into_iter().filter(|text| !text.is_empty()).chain(badges).collect();
        format!("**{}**<br><sub>{}</sub>", cell.text, small.join(" ")).replace("<br><sub></sub>", "")
    });
    with_footnotes(&rows, &notes)
}

/// Like [`markdown`], but with one figure in each cell. The number of runs has a column of its own.
pub fn brief_markdown(card: &Scorecard) -> String {
    let mut notes = Footnotes::default();
    let cell = |_: &Line, cell: &Reading| {
        let marks: Vec<String> = cell.caveats.iter().map(|caveat| notes.number(*caveat).to_string()).collect();
        format!("{}<sup>{}</sup>", cell.text, marks.join(",")).replace("<sup></sup>", "")
    };
    let mut rows = rows(card, |line| line.label.clone(), cell);
    let runs = card.lines.iter().map(|line| line.cells.iter().flatten().map(|cell| cell.spread.count).min());
    let column = std::iter::once("Runs".to_owned()).chain(runs.map(|count| count.unwrap_or(0).to_string()));
    rows.iter_mut().zip(column).for_each(|(row, cell)| row.push(cell));
    with_footnotes(&rows, &notes)
}

/// Formats the rows of a scorecard as a Markdown table. Returns an empty string if there is only the heading.
fn with_footnotes(rows: &[Vec<String>], notes: &Footnotes) -> String {
    let notes: Vec<String> =
        notes.iter().map(|(number, caveat)| format!("<sup>{number}</sup> {}", caveat.note)).collect();
    if rows.len() == 1 { String::new() } else { format!("{}\n{}\n", markdown_table(rows), notes.join(" ")) }
}

/// Formats the scorecard and its footnotes for a terminal.
pub fn terminal(card: &Scorecard) -> String {
    let mut notes = Footnotes::default();
    let cell = |line: &Line, cell: &Reading| {
        format!("{:<6} {}{}", bar(line.share(cell), 6.0), cell.text, marks(cell, &mut notes))
    };
    let rows = rows(card, |line| line.label.clone(), cell);
    if card.lines.is_empty() { String::new() } else { aligned(&rows) + &footnotes(&notes) }
}

/// Draws a figure's bars for a terminal.
pub fn bars(figure: &Figure) -> String {
    let (mut text, mut notes) = (format!("{}\n", figure.title), Footnotes::default());
    for section in &figure.sections {
        text.push_str(&format!("  {}\n", section.title));
        for one in &section.bars {
            let (reading, bar) = (&one.reading, bar(one.reading.spread.median / figure.scale(), 30.0));
            let marks = marks(reading, &mut notes);
            text.push_str(&format!("    {:<10} {bar} {}  {}{marks}\n", one.name, reading.text, reading.detail));
        }
    }
    text + &footnotes(&notes)
}

/// Returns the heading and the lines of the scorecard as cells.
fn rows(
    card: &Scorecard,
    label: impl Fn(&Line) -> String,
    mut cell: impl FnMut(&Line, &Reading) -> String,
) -> Vec<Vec<String>> {
    let names = card.columns.iter().map(|column| column.name.clone());
    let mut rows = vec![[String::new()].into_iter().chain(names).chain(card.ratio_name()).collect()];
    for line in &card.lines {
        let cells = line.cells.iter().map(|one| one.as_ref().map_or("not run".to_owned(), |one| cell(line, one)));
        let ratio = line.ratio().map_or("–".to_owned(), |ratio| format!("{}, {}", ratio.text, ratio.standing));
        rows.push([label(line)].into_iter().chain(cells).chain(card.ratio_name().map(|_| ratio)).collect());
    }
    rows
}

fn bar(share: f64, columns: f64) -> String {
    let eighths = (share * columns * 8.0).ceil() as usize;
    "█".repeat(eighths / 8) + PARTS[eighths % 8]
}

fn marks(reading: &Reading, notes: &mut Footnotes) -> String {
    reading.caveats.iter().map(|caveat| format!(" [{}]", notes.number(*caveat))).collect()
}

fn footnotes(notes: &Footnotes) -> String {
    notes.iter().map(|(number, caveat)| format!("[{number}] {}: {}\n", caveat.badge, caveat.note)).collect()
}

/// Formats a table for a terminal, padding each column to its widest cell.
pub fn aligned(rows: &[Vec<String>]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let pad = |(column, cell): (usize, &String)| format!("{cell:<0$}  ", width(column));
    rows.iter().map(|row| row.iter().enumerate().map(pad).collect::<String>().trim_end().to_owned() + "\n").collect()
}

/// Formats a table as Markdown. The first row is the heading.
pub fn markdown_table(rows: &[Vec<String>]) -> String {
    let line = |row: &Vec<String>| {
        row.iter().map(|cell| format!("| {} ", cell.replace('|', "\\|"))).collect::<String>() + "|\n"
    };
    format!("{}{}|\n{}", line(&rows[0]), "|---".repeat(rows[0].len()), rows[1..].iter().map(line).collect::<String>())
}
