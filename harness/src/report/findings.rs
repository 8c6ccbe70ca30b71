//! Puts a run into words: the sentences that open the report, and the caveats above the scorecard.
//!
//! A caveat changes no verdict. It names a bias, which an interval cannot show.

use std::cmp::Ordering;

use walrus_drivers::Deployment;

use super::line::{self, Line};
use super::scorecard::Scorecard;
use super::sweep::Sweep;
use super::view::View;
use super::{design, hosts, provenance, zones};
use crate::results::csv::Twin;
use crate::results::flags::Flag;
use crate::results::labels::{self, count};
use crate::results::stats::Spread;
use crate::results::verdict::Verdict;
use crate::results::{BUSY_WARNING, Results, RowGroup, RowKey};

/// The number of wins that the summary names.
const WINS_NAMED: usize = 3;
/// A caveat that applies to more cases than this names only their workloads.
const CASES_NAMED: usize = 3;
/// Without a verdict, a smaller factor is left to the scorecard.
const NOTABLE_FACTOR: f64 = 1.05;
/// Less stolen CPU time than this percentage is not worth a mention.
const STEAL_MENTIONED_PCT: f64 = 2.0;

/// Returns the paragraphs of the summary: where the first column wins most, where it loses, what was not compared, the
/// same for the embedded systems, whether nothing was replicated, the rates that the systems hold, the memory limits
/// that they survive, and what is odd about the machine. For a system against itself, the number of verdicts replaces
/// the wins and losses, and so do the answers in a run that only has questions.
pub fn sentences(view: &View<'_>, card: &Scorecard) -> Vec<String> {
    let mut sentences: Vec<String> = design::answers(view).into_iter().map(|answer| answer.sentence).collect();
    sentences.extend(match view.twin {
        None if !sentences.is_empty() && view.cases.iter().all(|key| key.case.question.is_some()) => Vec::new(),
        Some(Twin::Control) => vec![false_verdicts(view, card)],
        _ => [comparison(card, WINS_NAMED), comparison(&Scorecard::of_embedded(view), 1)].concat(),
    });

    let brokers = || view.groups.iter().filter(|group| group.key.deployment == Deployment::Networked);
    let measured = || brokers().filter(|group| group.rows[0].is_valid());
    if measured().next().is_some() && measured().all(|group| group.key.case.replicas <= 1) {
        sentences.push("This run has no replicated case: every speed is that of a single copy.".to_owned());
    }

    let sweeps = Sweep::all(view);
    for sweep in sweeps.iter().filter(|sweep| sweep.is_featured) {
        let prefix = if sweeps.len() > 1 { format!("{}: ", sweep.name()) } else { String::new() };
        sentences.extend(sweep.rates_held(view).into_iter().map(|sentence| format!("{prefix}{sentence}")));
    }
    for sweep in &sweeps {
        sentences.extend(sweep.limits_survived(view).iter().map(|sentence| format!("{}: {sentence}", sweep.name())));
    }
    sentences.extend(zones::costs(view));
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

/// Returns a sentence for each of the largest wins, and for the largest loss of each category. The last
/// paragraph says what was not compared, so that finding no loss is not taken for more than it is.
fn comparison(card: &Scorecard, wins_named: usize) -> Vec<String> {
    let Some(main) = card.compared().next() else { return Vec::new() };
    let [first, second] = [0, 1].map(|column| &card.columns[column].name);

    let mut wins = with_lead(card, Ordering::Greater);
    // The main lines are what most users do, so a larger win in a special case does not displace them.
    if wins.iter().any(|line| line.is_main) {
        wins.retain(|line| line.is_main);
    }
    let mut wins = largest_by_category(&wins);
    wins.sort_by_key(|line| line.verdict().is_none());
    wins.truncate(wins_named);
    let losses = largest_by_category(&with_lead(card, Ordering::Less));

    let mut sentences: Vec<String> = wins.iter().chain(&losses).map(|line| sentence(first, second, line)).collect();
    let comparisons = count(card.lines.iter().filter(|line| line.ratio.is_some()).count(), "comparison");
    if wins.is_empty() && !losses.is_empty() {
        sentences.insert(0, format!("{first} was not found better than {second} in {comparisons}."));
    }

    let mut last = Vec::new();
    if losses.is_empty() {
        last.push(if wins.is_empty() && main.ratio.is_some() {
            format!("No difference between {first} and {second} was found in {}.", with_values(main))
        } else {
            format!("{first} was not found worse than {second} in {comparisons}.")
        });
        let failed = card.compared().filter(|line| !line.has_values()).count();
        if failed > 0 {
            last.push(format!("In {}, a system failed.", count(failed, "more line")));
        }
    }

    let not_compared = card.not_compared();
    if !not_compared.is_empty() {
        last.push(format!("Not compared with {second}: {}.", not_compared.join("; ")));
    }
    if !last.is_empty() {
        sentences.push(last.join(" "));
    }
    sentences
}

/// Returns the lines in which the first column has this lead.
fn with_lead(card: &Scorecard, lead: Ordering) -> Vec<&Line> {
    let is_notable = |line: &&Line| line.verdict().is_some() || line.factor() >= NOTABLE_FACTOR;
    card.lines.iter().filter(|line| line.ratio.is_some_and(|ratio| ratio.lead() == lead)).filter(is_notable).collect()
}

fn sentence(first: &str, second: &str, line: &Line) -> String {
    let relation = match (line.verdict(), line.is_loss()) {
        (Some(verdict), _) => format!("{verdict} than"),
        (None, false) => "ahead of".to_owned(),
        (None, true) => "behind".to_owned(),
    };
    let caution = if line.verdict().is_none() { ", without a verdict" } else { "" };
    // Sizes can differ a hundredfold because of a setting, which would mislead without the note.
    let note = if line.is_size() && !line.note.is_empty() { format!(" {}.", line.note) } else { String::new() };
    format!("{first} is {relation} {second} in {}{caution}.{note}", with_values(line))
}

/// Quotes a line: `“Burst writes”: 1.4 M/s against 887 k/s (1 node, 1 replica, for 0.5 to 0.8 s)`.
fn with_values(line: &Line) -> String {
    format!("“{}”: {} against {} ({})", line.label, line.brief(0), line.brief(1), line.extent)
}

/// Returns the largest line of each category, preferably one with a verdict.
fn largest_by_category<'l>(lines: &[&'l Line]) -> Vec<&'l Line> {
    let mut lines = lines.to_vec();
    lines.sort_by(|a, b| {
        (a.category(), a.verdict().is_none())
            .cmp(&(b.category(), b.verdict().is_none()))
            .then(b.factor().total_cmp(&a.factor()))
    });
    lines.dedup_by_key(|line| line.category());
    lines
}

fn machine(results: &Results) -> String {
    let machine = &results.env["machine"];
    let has_local_broker =
        !results.is_on_hosts() && results.rows.iter().any(|row| row.cpu_s_per_million_server.is_some());
    let shared_cores = machine["cores"].as_u64().filter(|_| has_local_broker && machine["pinned"].is_null());
    let steal_pct = Spread::of(&results.rows.iter().filter_map(|row| row.steal_pct).collect::<Vec<_>>());
    let warnings = provenance::warnings(&results.env);
    let oddities = [
        warnings
            .iter()
            .any(|words| words.starts_with(BUSY_WARNING))
            .then(|| "other programs kept the CPU busy".to_owned()),
        shared_cores.map(|cores| format!("clients and brokers share {}", count(cores, "core"))),
        (machine["freed_memory"]["is_slow"] == true).then(|| "freed memory is slow".to_owned()),
        steal_pct.filter(|pct| pct.max > STEAL_MENTIONED_PCT).map(|pct| {
            format!("the hypervisor stole up to {:.0}% of a run's CPU time (median {:.0}%)", pct.max, pct.median)
        }),
    ];
    let oddities: Vec<String> = oddities.into_iter().flatten().collect();
    match (&oddities[..], warnings.len()) {
        ([], 0) => "Nothing unusual was noticed about this machine.".to_owned(),
        ([], warnings) => format!("The run has {}, which the report lists.", count(warnings, "warning")),
        _ => format!("On this machine, {}.", list(&oddities)),
    }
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
        view.cases
            .iter()
            .any(|key| key.case.has_hosts() && !key.case.kind.is_of_size())
            .then(|| hosts::MODEL.to_owned()),
        caveat("Possibly still warming up, so it may do better", &|group| {
            gaining.contains(&&group.key) || group.mostly(|row| row.flags.has(Flag::NotWarm))
        }),
        caveat("A fixed rate left no headroom, which inflates latency and distorts CPU use", &|group| {
            view.is_saturated(group)
        }),
        caveat("The client was the bottleneck, so the broker may be faster", &|group| {
            group.mostly(|row| row.flags.has(Flag::ClientBound))
        }),
        caveat("The load could not be divided among all client hosts, and came from fewer", &|group| {
            group.mostly(|row| row.flags.has(Flag::FewerClients))
        }),
        caveat("The CPU may have been the limit, and not the disks or links", &|group| {
            group.mostly(|row| row.flags.has(Flag::CpuBound))
        }),
        caveat("A round trip between zones was over 15% longer than the case asks for, or shorter", &|group| {
            group.mostly(|row| row.flags.has(Flag::WrongRoundTrip))
        }),
        caveat("The run ended before the reassignment did", &|group| {
            group.mostly(|row| row.flags.has(Flag::Reassigning))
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

/// Names the cases of each system and client: `Walrus (librdkafka) in “Burst writes”; Kafka (light client) in 4 cases
/// of read and typical`. A case has a line for each client, and a caveat may apply to only one of them.
fn places(keys: &[&RowKey]) -> String {
    let name_of = |key: &RowKey| format!("{} ({})", labels::column_name(key), line::client_name(key));
    let of_row = |name: String| {
        let own = || keys.iter().filter(|key| name_of(key) == name);
        let cases = distinct(own().map(|key| format!("“{}”", labels::case_name(key))));
        if cases.len() <= CASES_NAMED {
            return format!("{name} in {}", list(&cases));
        }
        let workloads = distinct(own().map(|key| key.workload.clone()));
        format!("{name} in {} cases of {}", cases.len(), list(&workloads))
    };
    distinct(keys.iter().map(|key| of_row(name_of(key)))).join("; ")
}

fn distinct(items: impl Iterator<Item = String>) -> Vec<String> {
    let mut seen = std::collections::HashSet::new();
    items.filter(|item| seen.insert(item.clone())).collect()
}

/// Joins items as in `a, b and c`.
pub(super) fn list(items: &[String]) -> String {
    match items {
        [rest @ .., last] if !rest.is_empty() => format!("{} and {last}", rest.join(", ")),
        _ => items.concat(),
    }
}
