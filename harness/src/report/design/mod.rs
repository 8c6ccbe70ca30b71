//! Answers the questions about the design, each with one sentence and its charts, from the cases that name it.
//!
//! **Invariant:** a sentence has only figures of this run. It says so if a row failed or the CPU was its limit, and if
//! the rows that ran cannot answer the question.

mod distance;
mod faults;
mod io_uring;
mod rotation;

pub use self::distance::trials;
use super::hosts;
use super::text::Table;
use super::view::View;
use crate::chart::{Figure, Plot, Section};
use crate::results::case::Question;
use crate::results::flags::Flag;
use crate::results::labels::count;
use crate::results::measure::Reading;
use crate::results::units::human_us;
use crate::results::{Results, RowGroup, RowKey};

/// The answer to one question.
pub struct Answer {
    /// Begins with the question.
    pub sentence: String,
    pub figures: Vec<Figure>,
}

/// What the cases of a question show.
#[derive(Default)]
struct Evidence {
    /// The parts of the sentence.
    clauses: Vec<String>,
    about: String,
    sections: Vec<Section>,
    plot: Option<Plot>,
    /// Charts of their own, which precede that of the other fields.
    curves: Vec<Figure>,
}

type Examine = fn(&View<'_>, &[&RowKey]) -> Evidence;

const QUESTIONS: [(Question, &str, Examine); 6] = [
    (Question::Balance, "Does rotation balance the load?", rotation::balance),
    (Question::Cost, "What does rotation cost?", rotation::cost),
    (Question::Raft, "Is Raft off the data path?", faults::raft),
    (Question::Leases, "Do leases fence?", faults::leases),
    (Question::IoUring, "What does io_uring gain?", io_uring::gain),
    (Question::Distance, "What does distance cost?", distance::cost),
];

/// Returns the answers to the questions that the run has cases for.
pub fn answers(view: &View<'_>) -> Vec<Answer> {
    let answer = |(question, title, examine): (Question, &str, Examine)| {
        let cases: Vec<&RowKey> = view.cases.iter().filter(|key| key.case.question == Some(question)).collect();
        if cases.is_empty() {
            return None;
        }

        let Evidence { mut clauses, about, mut sections, plot, curves: mut figures } = examine(view, &cases);
        if clauses.is_empty() {
            clauses.push("the rows of this run cannot tell".to_owned());
        }
        clauses.extend(reservations(view.results, question));
        let mut text = clauses.join("; ");
        if let Some(initial) = text.get_mut(..1) {
            initial.make_ascii_uppercase();
        }

        sections.retain(|section| !section.bars.is_empty());
        if figures.is_empty() || !sections.is_empty() {
            figures.push(Figure { title: title.to_owned(), subtitle: about, sections, tick: None, plot });
        }
        Some(Answer { sentence: format!("{title} {text}."), figures })
    };
    // Twins answer another question: whether two builds differ.
    QUESTIONS.into_iter().filter(|_| view.twin.is_none()).filter_map(answer).collect()
}

fn reservations(results: &Results, question: Question) -> impl Iterator<Item = String> {
    let rows = || results.rows.iter().filter(|row| row.case.question == Some(question));
    let failed = rows().filter(|row| !row.is_valid()).count();
    let cpu_bound = rows().filter(|row| row.flags.has(Flag::CpuBound)).count();
    let all = [(failed, "failed"), (cpu_bound, "may have been limited by the CPU")];
    all.into_iter().filter(|(runs, _)| *runs > 0).map(|(runs, words)| format!("{} {words}", count(runs, "run")))
}

/// Returns a bar for each row of a case that `read` has a value for.
fn section(view: &View<'_>, case: &RowKey, title: String, read: impl Fn(&RowGroup<'_>) -> Option<Reading>) -> Section {
    let bar = |group: &RowGroup<'_>| {
        let reading = if group.rows[0].is_valid() { read(group)? } else { Reading::failed() };
        Some(hosts::bar(view, &group.key, reading))
    };
    Section { title, bars: view.systems(case).into_iter().filter_map(bar).collect(), ratio: None }
}

/// Returns the first valid row of a case whose variant has `word`, and the row that differs from it only in that.
fn with_and_without<'v>(view: &'v View<'_>, case: &RowKey, word: &str) -> Option<[&'v RowGroup<'v>; 2]> {
    let groups = view.systems(case);
    let valid = || groups.iter().copied().filter(|group| group.rows[0].is_valid());
    let with = valid().find(|group| group.key.has(word))?;
    let variant = with.key.variant.split('-').filter(|own| *own != word).collect::<Vec<_>>().join("-");
    Some([with, valid().find(|group| group.key.system == with.key.system && group.key.variant == variant)?])
}

/// Returns the table of `make bench-micro`.
pub fn micro(results: &Results) -> Table {
    let time = |ns: f64| human_us(ns / 1e3);
    let rows = results.micro.iter().map(|row| {
        vec![row.step.clone(), time(row.median_ns), format!("{} to {}", time(row.low_ns), time(row.high_ns))]
    });
    Table {
        title: "The steps that the charts rest on",
        about: "Each step alone, timed by criterion in “make bench-micro”.",
        heads: &["Step", "#Median", "#95% interval"],
        rows: rows.collect(),
    }
}
