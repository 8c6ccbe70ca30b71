//! Enforces the order of the modules in `walrus-partitions` and in the harness: a module may import only from its own
//! layer and the layers below it. Cargo enforces the order of the crates.
//!
//! If a module needs an item from a layer above it, one of the two is in the wrong layer.

use std::fs;
use std::path::{Path, PathBuf};

/// The layers of `walrus-partitions` from top to bottom. Each is a list of modules that may import from one another. A
/// module belongs to the longest entry that contains it.
const PARTITIONS: &[&str] = &[
    "cursors",
    "compaction",
    "failures/recheck",
    "transactions",
    "append",
    "producer_search",
    "claim disk_full producer_replay rollover watchdog",
    "read",
    "ends",
    "in_sync",
    "deferred_fsync fsync rpc",
    "read/for_peers",
    "read/replicas",
    "read/local read/losses",
    "read/request",
    "rpc/messages",
    "rpc/transactions",
    "Log balance failures fetched_bytes follower_standing schedule scrub_counts throttle transaction_hooks",
    "read/budget read/relayed",
    "bucket_cache",
    "incomplete_segments",
    "replication",
    "partition",
];

/// The harness's layers from top to bottom.
const HARNESS: &[&str] = &["cli", "run", "report", "chart", "plan", "host", "results", "error"];

#[test]
fn every_import_of_the_partitions_points_downward() {
    check("crates/partitions/src", PARTITIONS);
}

#[test]
fn every_import_of_the_harness_points_downward() {
    check("../harness/src", HARNESS);
}

fn check(src: &str, layers: &[&str]) {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join(src);
    let mut upward = Vec::new();
    for file in files(&src).iter().filter(|file| !is_test(file)) {
        let path = file.strip_prefix(&src).expect("the file is below src").with_extension("");
        let mut module: Vec<&str> = path.iter().map(|part| part.to_str().expect("file names are UTF-8")).collect();
        if matches!(module[0], "lib" | "main" | "bin") {
            continue;
        }
        module.pop_if(|name| *name == "mod");
        let here = layer(layers, &module).unwrap_or_else(|| panic!("{} has no layer", module[0]));
        let text = code(&fs::read_to_string(file).expect("the source tree is readable"));
        for (line, named) in paths(&text) {
            let there = absolute(&module, &named);
            // In an inline module, `super` may name the file itself, which has no layer of its own.
            if layer(layers, &there).is_some_and(|layer| layer < here) {
                upward.push(format!("{}:{line}: {} is above {}", file.display(), there.join("::"), layers[here]));
            }
        }
    }
    assert!(upward.is_empty(), "these imports point upward:\n{}", upward.join("\n"));
}

/// Returns the index of a module's layer in `layers`.
fn layer(layers: &[&str], module: &[&str]) -> Option<usize> {
    (1..=module.len()).rev().find_map(|length| {
        let path = module[..length].join("/");
        layers.iter().position(|layer| layer.split(' ').any(|entry| entry == path))
    })
}

/// Resolves a path that is written in `module` to a path from the crate root.
fn absolute<'a>(module: &[&'a str], named: &[&'a str]) -> Vec<&'a str> {
    let supers = named.iter().take_while(|name| **name == "super").count();
    let base = if named[0] == "crate" { &[][..] } else { &module[..module.len().saturating_sub(supers)] };
    base.iter().chain(&named[supers.max(1)..]).copied().collect()
}

/// Returns every path into this crate with its line number. `a::{b, c::d}` counts as two paths.
fn paths(text: &str) -> Vec<(usize, Vec<&str>)> {
    let mut all = Vec::new();
    for root in ["crate::", "super::", "self::"] {
        for (start, _) in text.match_indices(root) {
            let is_inner = text[..start].ends_with(|before: char| before.is_alphanumeric() || "_:$".contains(before));
            let is_visibility = text[..start].ends_with("pub(in ");
            if !is_inner && !is_visibility {
                let mut found = Vec::new();
                parse_tree(&text[start..], &mut Vec::new(), &mut found);
                let line = text[..start].matches('\n').count() + 1;
                all.extend(found.into_iter().map(|path| (line, path)));
            }
        }
    }
    all
}

/// Parses one path or a tree of paths into `found`, and returns the remaining text.
fn parse_tree<'a>(text: &'a str, prefix: &mut Vec<&'a str>, found: &mut Vec<Vec<&'a str>>) -> &'a str {
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        while !rest.trim_start().starts_with('}') {
            rest = parse_tree(rest, &mut prefix.clone(), found).trim_start();
            rest = rest.strip_prefix(',').unwrap_or(rest);
        }
        return &rest.trim_start()[1..];
    }
    let end = text.find(|letter: char| !letter.is_alphanumeric() && !"_*".contains(letter)).unwrap_or(text.len());
    if end == 0 {
        // A macro's `$name`.
        return text;
    }
    prefix.push(&text[..end]);
    match text[end..].strip_prefix("::") {
        Some(rest) if !rest.starts_with('<') => parse_tree(rest, prefix, found),
        _ => {
            found.push(prefix.clone());
            &text[end..]
        }
    }
}

/// Strips comments and the trailing test module, which may import from any layer.
fn code(text: &str) -> String {
    let tests = ["\n#[cfg(test)]\n", "\n#[cfg(all(test"].iter().filter_map(|start| text.rfind(start)).min();
    let end = tests.filter(|start| text[*start..].contains("mod tests")).unwrap_or(text.len());
    let is_comment = |line: &str| line.trim_start().starts_with("//");
    text[..end].lines().map(|line| if is_comment(line) { "\n".into() } else { format!("{line}\n") }).collect()
}

/// Returns true for files that are compiled only for tests.
fn is_test(file: &Path) -> bool {
    let name = file.file_stem().unwrap_or_default().to_string_lossy();
    let is_in_tests = file.parent().is_some_and(|folder| folder.ends_with("tests"));
    is_in_tests || name.ends_with("tests") || name == "fixture" || file.iter().any(|part| part == "golden")
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir)
        .expect("the source tree is readable")
        .map(|entry| entry.expect("the source tree is readable").path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}
