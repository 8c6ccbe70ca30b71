//! Puts a run into words: the sentences that open the report, and the caveats above the scorecard.
//!
//! A caveat changes no verdict. It names a bias, which an interval cannot show.

use std::cmp::Ordering;

use super::line::Line;
use super::scorecard::Scorecard;
use super::view::View;
use crate::results::csv::Twin;
use crate::results::flags::Flag;
use crate::results::labels::{self, count};
use crate::results::stats::Spread;
use crate::results::verdict::Verdict;
use crate::results::{Results, RowGroup, RowKey};

/// The number of wins that the first sentence names.
const WINS_NAMED: usize = 3;
/// A caveat that applies to more cases than this names only their workloads.
const CASES_NAMED: usize = 3;
/// Below this factor, two medians can contradict the verdict if the machine's speed has drifted between the rounds.
const SMALL_FACTOR: f64 = 1.5;
/// Less stolen CPU time than this percentage is not worth a mention.
const STEAL_MENTIONED_PCT: f64 = 2.0;

/// Says where the first column wins most, where it loses, and what is odd about the machine. For a system against
/// itself, the number of verdicts replaces the wins and losses.
pub fn sentences(view: &View<'_>, card: &Scorecard) -> Vec<String> {
    let mut sentences = match view.twin {
        Some(Twin::Control) => vec![false_verdicts(view, card)],
        _ if card.compared().next().is_some() => vec![wins(card), losses(card)],
        _ => Vec::new(),
    };
    sentences.push(machine(view.results));
    sentences
}

fn false_verdicts(view: &View<'_>, card: &Scorecard) -> String {
    let embedded = Scorecard::of_embedded(view);
    let verdicts: Vec<Verdict> = card.lines.iter().chain(&embedded.lines).filter_map(Line::verdict).collect();
    if verdicts.is_empty() {
        return "Both sides are the same system, but no line has the six rounds that a verdict needs.".to_owned();
    }
    let called = verdicts.iter().filter(|verdict| **verdict != Verdict::NoDifferenceFound).count();
    format!(
        "{called} of {} lines were called better or worse. Both sides are the same system, so expect about 1 in 20.",
        verdicts.len()
    )
}

/// Returns the lines in which the first column has this lead: those with a verdict, and those without.
fn with_lead(card: &Scorecard, lead: Ordering) -> (Vec<&Line>, Vec<&Line>) {
    let lines = card.lines.iter().filter(|line| line.ratio.is_some_and(|ratio| ratio.lead() == lead));
    lines.partition(|line| line.verdict().is_some())
}

fn wins(card: &Scorecard) -> String {
    let name = &card.columns[0].name;
    let total = count(card.compared().count(), "line");
    let (better, ahead) = with_lead(card, Ordering::Greater);
    let named = |lines: &[&Line]| {
        // The main lines are what most users do, so a larger win in a special case does not displace them.
        let main: Vec<&Line> = lines.iter().copied().filter(|line| line.is_main).collect();
        let mut lines = largest_by_category(if main.is_empty() { lines } else { &main });
        lines.sort_by(|a, b| b.factor().total_cmp(&a.factor()));
        lines.truncate(WINS_NAMED);
        examples(&lines)
    };
    match (better.len(), ahead.len()) {
        (0, 0) => format!("{name} was not found better in any of {total}."),
        (0, few) => {
            format!("{name} is ahead in {few} of {total}, in too few runs for a verdict, notably {}.", named(&ahead))
        }
        (wins, _) => format!("{name} is better in {wins} of {total}, notably {}.", named(&better)),
    }
}

fn losses(card: &Scorecard) -> String {
    let (worse, behind) = with_lead(card, Ordering::Less);
    let named = |lines: &[&Line]| format!("{}, notably {}", lines.len(), examples(&largest_by_category(lines)));
    match (worse.len(), behind.len()) {
        (0, 0) => "It was not found worse in any.".to_owned(),
        (_, 0) => format!("It is worse in {}.", named(&worse)),
        (0, _) => format!("Without a verdict, it is behind in {}.", named(&behind)),
        _ => format!("It is worse in {}, and without a verdict behind in {}.", named(&worse), named(&behind)),
    }
}

fn largest_by_category<'l>(lines: &[&'l Line]) -> Vec<&'l Line> {
    let mut lines = lines.to_vec();
    lines.sort_by(|a, b| a.category().cmp(&b.category()).then(b.factor().total_cmp(&a.factor())));
    lines.dedup_by_key(|line| line.category());
    lines
}

/// Names lines with both of their values, or with their factor if it is small.
fn examples(lines: &[&Line]) -> String {
    let example = |line: &&Line| {
        if line.verdict().is_some() && line.factor() < SMALL_FACTOR {
            return format!("“{}” (by a factor of {:.2})", line.label, line.factor());
        }
        // Sizes can differ a hundredfold because of a setting, which would mislead without the note.
        let note = if line.is_size() && !line.note.is_empty() { format!("; {}", line.note) } else { String::new() };
        format!("“{}” ({} against {}{note})", line.label, line.brief(0), line.brief(1))
    };
    list(&lines.iter().map(example).collect::<Vec<_>>())
}

fn machine(results: &Results) -> String {
    let machine = &results.env["machine"];
    let has_local_broker = results.rows.iter().any(|row| row.cpu_s_per_million_server.is_some());
    let shared_cores = machine["cores"].as_u64().filter(|_| has_local_broker && machine["pinned"].is_null());
    let steal_pct = Spread::of(&results.rows.iter().filter_map(|row| row.steal_pct).collect::<Vec<_>>());
    let oddities = [
        shared_cores.map(|cores| format!("clients and brokers share {}", count(cores, "core"))),
        (machine["freed_memory"]["is_slow"] == true).then(|| "freed memory is slow".to_owned()),
        steal_pct.filter(|pct| pct.max > STEAL_MENTIONED_PCT).map(|pct| {
            format!("the hypervisor stole up to {:.0}% of a run's CPU time (median {:.0}%)", pct.max, pct.median)
        }),
    ];
    let oddities: Vec<String> = oddities.into_iter().flatten().collect();
    if oddities.is_empty() {
        return "Nothing unusual was noticed about this machine.".to_owned();
    }
    format!("On this machine, {}.", list(&oddities))
}

/// Returns one sentence for each kind of bias in the scorecard, which names the systems and the cases that have it.
pub fn caveats(view: &View<'_>, card: &Scorecard) -> Vec<String> {
    let embedded = Scorecard::of_embedded(view);
    let lines = || card.lines.iter().chain(&embedded.lines);
    let gaining: Vec<&RowKey> = lines().filter_map(gaining_row).collect();
    let caveat = |words: &str, applies: &dyn Fn(&RowGroup<'_>) -> bool| {
        let shown = view.groups.iter().filter(|group| lines().any(|line| line.rows().contains(&group.key)));
        let keys: Vec<&RowKey> = shown.filter(|group| applies(group)).map(|group| &group.key).collect();
        (!keys.is_empty()).then(|| format!("{words}: {}.", places(&keys)))
    };
    let all = [
        caveat("Possibly still warming up, so it may do better", &|group| {
            gaining.contains(&&group.key) || group.mostly(|row| row.flags.has(Flag::NotWarm))
        }),
        caveat("A fixed rate left no headroom, which inflates latency and distorts CPU use", &|group| {
            view.is_saturated(group)
        }),
        caveat("The client was the bottleneck, so the broker may be faster", &|group| {
            group.mostly(|row| row.flags.has(Flag::ClientBound))
        }),
        caveat("The run did not reach a steady state on the disk", &|group| {
            group.mostly(|row| {
                row.flags.has(Flag::FitsInCache) || row.flags.has(Flag::TimeLimit) && row.ramp_s.is_some()
            })
        }),
        caveat("Some writes were answered with an error", &|group| {
            group.rows.iter().any(|row| row.rejected_records > 0)
        }),
    ];
    all.into_iter().flatten().collect()
}

/// Returns the row that gained on the other from round to round, which suggests that it was still warming up. Memory
/// is left out, because it grows in a warm broker too.
fn gaining_row(line: &Line) -> Option<&RowKey> {
    match line.ratio.filter(|_| !line.is_size())?.trend {
        Ordering::Greater => line.rows().first(),
        Ordering::Less => line.rows().get(1),
        Ordering::Equal => None,
    }
}

/// Names the cases of each system: `Walrus in “Burst writes”; Kafka in read and typical`.
fn places(keys: &[&RowKey]) -> String {
    let of_system = |name: &str| {
        let own = || keys.iter().filter(|key| labels::column_name(key) == name);
        let mut cases = distinct(own().map(|key| format!("“{}”", labels::case_name(key))));
        if cases.len() > CASES_NAMED {
            cases = distinct(own().map(|key| key.workload.clone()));
        }
        format!("{name} in {}", list(&cases))
    };
    distinct(keys.iter().map(|key| of_system(labels::column_name(key)))).join("; ")
}

fn distinct(items: impl Iterator<Item = String>) -> Vec<String> {
    let mut seen = std::collections::HashSet::new();
    items.filter(|item| seen.insert(item.clone())).collect()
}

/// Joins items as in `a, b and c`.
fn list(items: &[String]) -> String {
    match items {
        [rest @ .., last] if !rest.is_empty() => format!("{} and {last}", rest.join(", ")),
        _ => items.concat(),
    }
}
