//! Generates `results/index.html`, which shows the scorecard and the first chart of every published run.

use maud::{Html, html};

use super::html::{document, result};
use super::scorecard::Scorecard;
use super::view::View;
use super::{figures, provenance};
use crate::results::Results;

const TITLE: &str = "Published benchmark runs";

/// Renders the page. `runs` must be sorted newest first.
pub fn page(runs: &[Results]) -> String {
    let main = html! {
        h1 { (TITLE) }
        p.muted { "Compare systems within a run. Differences between runs mostly reflect the hardware." }
        ul { @for run in runs { li { a href={ "#" (id(run)) } { (provenance::summary(&run.env)) } } } }
        p {
            "To add your machine, run " code { "make bench-all" } " and " code { "make publish" }
            ", then open a pull request with the two files that the second command prints."
        }
        @for run in runs { "\n" (section(run)) }
    };
    document(TITLE, &main)
}

fn id(run: &Results) -> String {
    run.dir.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

fn section(run: &Results) -> Html {
    let view = View::of(run);
    let card = Scorecard::of(&view);
    html! { section id=(id(run)) {
        h2 { (card.title()) }
        p.muted { (super::machine_line(&view)) }
        p { @for (id, words) in super::notices(run) { span.badge.(id) { (words) } " " } }
        (result(&view, &card, &Vec::from_iter(&figures::first(&view)), &[]))
        details { summary { "Versions and licences" } (provenance::systems(&run.env)) }
    } }
}
