//! HTML building blocks.
//!
//! Published runs are untrusted input, and `maud` escapes all text. Only the style sheet, the script and the charts are
//! inserted verbatim. Rows end with a newline, which keeps the diffs of committed pages readable.

use maud::{DOCTYPE, Markup, PreEscaped, html};

const STYLE: &str = include_str!("style.css");
/// The script that applies the filters.
const SCRIPT: &str = include_str!("choice.js");

/// A cell of a table.
#[derive(Debug, Clone)]
pub struct Cell {
    text: String,
    class: &'static str,
}

impl Cell {
    /// Creates a left-aligned cell.
    pub fn text(text: impl Into<String>) -> Self {
        Self { text: text.into(), class: "" }
    }

    /// Creates a right-aligned cell.
    pub fn number(text: impl Into<String>) -> Self {
        Self { text: text.into(), class: "n" }
    }

    /// Creates a cell with a CSS class.
    pub fn classed(text: impl Into<String>, class: &'static str) -> Self {
        Self { text: text.into(), class }
    }
}

/// The values by which the reader can filter a table row. An empty value matches every filter.
#[derive(Debug, Clone, Default)]
pub struct FilterTags {
    /// The system's slug.
    pub system: String,
    pub durability: &'static str,
    pub workload: String,
    /// The file stem of the published run, on the page of all machines.
    pub machine: String,
}

/// Returns `None` for an empty value, so that its attribute is omitted.
pub fn non_empty(value: &str) -> Option<&str> {
    (!value.is_empty()).then_some(value)
}

/// Renders a self-contained page. `has_filters` adds the script that drives the filter form.
pub fn document(title: &str, main: &Markup, has_filters: bool) -> String {
    let page = html! {
        (DOCTYPE) "\n"
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width,initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) }
                style { "\n" (PreEscaped(STYLE)) }
            }
            body {
                main { (main) }
                @if has_filters { script { "\n" (PreEscaped(SCRIPT)) } }
            }
        }
        "\n"
    };
    page.into_string()
}

/// Renders links to the sections of a page, given as `(id, name)`.
pub fn navigation<'s>(sections: impl IntoIterator<Item = (&'s str, &'s str)>) -> Markup {
    html! {
        nav aria-label="Sections" {
            ul { @for (id, name) in sections { li { a href={ "#" (id) } { (name) } } } }
        }
    }
}

/// Renders a region that scrolls horizontally if the window is too narrow for it.
pub fn scrollable(label: &str, content: &Markup) -> Markup {
    html! { div.scroll tabindex="0" role="region" aria-label=(label) { (content) } }
}

/// Renders a caption and a table that scrolls horizontally on narrow pages. The first column is the row header. A
/// heading that starts with `#` marks a numeric column.
pub fn table(class: &str, caption: &str, heads: &[&str], rows: &[Vec<Cell>]) -> Markup {
    table_of(class, caption, heads, rows.iter().map(|row| (FilterTags::default(), row.as_slice())))
}

/// Like [`table`], with rows that the reader can filter.
pub fn table_of<'c>(
    class: &str,
    caption: &str,
    heads: &[&str],
    rows: impl Iterator<Item = (FilterTags, &'c [Cell])>,
) -> Markup {
    let table = html! {
        table class=[non_empty(class)] {
            thead { tr {
                @for head in heads {
                    th scope="col" class=[head.starts_with('#').then_some("n")] { (head.trim_start_matches('#')) }
                }
            } }
            tbody { "\n" @for (tags, cells) in rows { (row(&tags, cells)) "\n" } }
        }
    };
    html! { p.small { (caption) } (scrollable(caption, &table)) }
}

fn row(tags: &FilterTags, cells: &[Cell]) -> Markup {
    html! {
        tr data-system=[non_empty(&tags.system)] data-tier=[non_empty(tags.durability)]
            data-workload=[non_empty(&tags.workload)] data-machine=[non_empty(&tags.machine)] {
            @for (column, cell) in cells.iter().enumerate() {
                @if column == 0 {
                    th scope="row" class=[non_empty(cell.class)] { (cell.text) }
                } @else {
                    td class=[non_empty(cell.class)] { (cell.text) }
                }
            }
        }
    }
}

/// Renders a definition list.
pub fn definitions(pairs: &[(String, String)]) -> Markup {
    html! { dl { @for (name, value) in pairs { dt { (name) } dd { (value) } "\n" } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_become_markup() {
        let html = table("", "a<b", &["x"], &[vec![Cell::text("<script>\"")]]).into_string();
        assert!(!html.contains("<script>") && html.contains("&lt;script&gt;&quot;"));
    }
}
