//! HTML building blocks. All text passed to them is escaped.

use std::fmt::Write as _;

pub(crate) use crate::chart::escape;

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

/// The values by which the reader can filter an element. An empty value matches every filter.
#[derive(Debug, Clone, Default)]
pub struct FilterTags {
    /// The system's slug.
    pub system: String,
    pub durability: &'static str,
    pub workload: String,
    /// The file stem of the published run, on the page of all machines.
    pub machine: String,
}

impl FilterTags {
    /// Renders the values as `data-*` attributes, each with a leading space.
    pub fn attributes(&self) -> String {
        let tags = [
            ("system", self.system.as_str()),
            ("tier", self.durability),
            ("workload", &self.workload),
            ("machine", &self.machine),
        ];
        let known = tags.iter().filter(|(_, value)| !value.is_empty());
        known.map(|(name, value)| format!(" data-{name}=\"{}\"", escape(value))).collect()
    }
}

/// Renders a caption and a table that scrolls horizontally on narrow pages. The first column is the row header. A
/// heading that starts with `#` marks a numeric column.
pub fn table(class: &str, caption: &str, heads: &[&str], rows: &[Vec<Cell>]) -> String {
    table_of(class, caption, heads, rows.iter().map(|row| (FilterTags::default(), row.as_slice())))
}

/// Like [`table`], with rows that the reader can filter.
pub fn table_of<'c>(
    class: &str,
    caption: &str,
    heads: &[&str],
    rows: impl Iterator<Item = (FilterTags, &'c [Cell])>,
) -> String {
    let mut html = format!(
        "<p class=\"small\">{0}</p>\n<div class=\"scroll\" tabindex=\"0\" role=\"region\" \
         aria-label=\"{0}\"><table class=\"{class}\"><thead><tr>",
        escape(caption)
    );
    for head in heads {
        let (class, text) = head.strip_prefix('#').map_or(("", *head), |text| ("n", text));
        push(&mut html, format_args!("<th scope=\"col\" class=\"{class}\">{}</th>", escape(text)));
    }
    html.push_str("</tr></thead><tbody>\n");
    for (tags, row) in rows {
        push(&mut html, format_args!("<tr{}>", tags.attributes()));
        for (i, cell) in row.iter().enumerate() {
            let (class, text) = (cell.class, escape(&cell.text));
            if i == 0 {
                push(&mut html, format_args!("<th scope=\"row\" class=\"{class}\">{text}</th>"));
            } else {
                push(&mut html, format_args!("<td class=\"{class}\">{text}</td>"));
            }
        }
        html.push_str("</tr>\n");
    }
    html.push_str("</tbody></table></div>\n");
    html
}

/// Renders a definition list.
pub fn definitions(pairs: &[(String, String)]) -> String {
    let mut html = String::from("<dl>");
    for (name, value) in pairs {
        push(&mut html, format_args!("<dt>{}</dt><dd>{}</dd>", escape(name), escape(value)));
    }
    html.push_str("</dl>\n");
    html
}

/// Appends formatted text.
pub fn push(html: &mut String, text: std::fmt::Arguments<'_>) {
    // Writing to a String cannot fail.
    let _ = html.write_fmt(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_become_markup() {
        let html = table("", "a<b", &["x"], &[vec![Cell::text("<script>\"")]]);
        assert!(!html.contains("<script>") && html.contains("&lt;script&gt;&quot;"));
    }
}
