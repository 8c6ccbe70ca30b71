//! The same broker with and without `io_uring`.

use super::{Evidence, section, with_and_without};
use crate::report::findings::list;
use crate::report::view::{self, View};
use crate::results::labels::count;
use crate::results::measure::{Measure, Reading};
use crate::results::units::thousands;
use crate::results::verdict::{Ratio, Verdict};
use crate::results::{RowGroup, RowKey};

pub(super) fn gain(view: &View<'_>, cases: &[&RowKey]) -> Evidence {
    let about =
        "One binary with and without --disable-io-uring, in alternating rounds. The kernel counted the operations.";
    let mut evidence = Evidence { about: about.to_owned(), ..Evidence::default() };

    let mut ratios = Vec::new();
    for case in cases {
        // Where the kernel denies a broker its ring, both rows measure the same code.
        let used = |group: &RowGroup<'_>, has_ring| group.rows.iter().all(|row| row.io_uring == Some(has_ring));
        let pair =
            with_and_without(view, case, "pwrite").filter(|[plain, ring]| used(plain, false) && used(ring, true));

        let main = Measure::of_case(case);
        let costs = [Some(Measure::cpu(case)), case.case.chart_memory.then_some(Measure::MemoryMb)];
        for measure in [main].into_iter().chain(costs.into_iter().flatten()) {
            let title = view::title(case, measure);
            let found = pair.and_then(|[plain, ring]| view::ratio([ring, plain], measure));
            ratios.extend(found.map(|found| (title.clone(), found)));

            let detail = |group: &RowGroup<'_>| if measure == main { operations(group) } else { String::new() };
            let read = |group: &RowGroup<'_>| Some(Reading { detail: detail(group), ..view::read(group, measure)? });
            let mut section = section(view, case, format!("{title}, {}", view::length(&view.systems(case))), read);
            section.ratio = found.map(|found| ("with ÷ without".to_owned(), found));
            evidence.sections.push(section);
        }
    }

    evidence.clauses = clauses(&ratios);
    evidence
}

fn operations(group: &RowGroup<'_>) -> String {
    let operations = group.spread(|row| Some(row.io_uring_operations? as f64));
    operations.map_or("had no ring".to_owned(), |spread| format!("{} ring operations", thousands(spread.median)))
}

fn clauses(ratios: &[(String, Ratio)]) -> Vec<String> {
    let clause = |verdict: Option<Verdict>| {
        let matching = ratios.iter().filter(|(_, ratio)| ratio.verdict == verdict);
        let names: Vec<String> =
            matching.map(|(title, ratio)| format!("“{title}” ({}×)", ratio.value_text())).collect();
        let share = format!("{} of {}", names.len(), count(ratios.len(), "comparison"));
        (!names.is_empty()).then(|| match verdict {
            Some(Verdict::NoDifferenceFound) => format!("no difference was found in {share}"),
            Some(verdict) => format!("it is {verdict} in {}", list(&names)),
            None => format!("{share} had too few rounds for a verdict"),
        })
    };
    let verdicts = [Some(Verdict::Better), Some(Verdict::Worse), Some(Verdict::NoDifferenceFound), None];
    verdicts.into_iter().filter_map(clause).collect()
}
