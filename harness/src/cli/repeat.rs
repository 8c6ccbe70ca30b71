//! Saves what it takes to repeat a run: the resolved workloads, and the command that runs them.

use std::fs;
use std::path::Path;

use super::RunArgs;
use crate::plan::Plan;
use crate::results::survival::NAME as SURVIVAL;

/// The subdirectory of a run that holds its workloads.
const DIR: &str = "workloads";

/// Writes each workload of the plan to `out`, and returns the command.
pub(super) fn save(args: &RunArgs, plan: &Plan, out: &Path) -> std::io::Result<String> {
    let dir = out.join(DIR);
    let path = |name: &str| dir.join(format!("{}.toml", name.trim_end_matches(".toml")));
    let mut files: Vec<String> = Vec::new();
    for file in plan.blocks.iter().map(|block| path(&block.workload).display().to_string()) {
        if !files.contains(&file) {
            files.push(file);
        }
    }
    let command = command(args, files);

    fs::create_dir_all(&dir)?;
    for (name, text) in &plan.resolved {
        fs::write(
            path(name),
            format!("# {name}, with its defaults and overrides. To repeat the run:\n# {command}\n{text}"),
        )?;
    }
    Ok(command)
}

/// Returns the command for `make`. The resolved `files` stand for the workloads and the overrides, unless the
/// profile chose the workloads, because it then also chose crash tests.
fn command(args: &RunArgs, mut files: Vec<String>) -> String {
    let has_workloads = !args.workload.is_empty();
    files.extend(args.workload.iter().filter(|name| *name == SURVIVAL).cloned());
    let variables = [
        ("PROFILE", args.profile.clone()),
        ("WORKLOAD", if has_workloads { files.join(",") } else { String::new() }),
        ("SET", if has_workloads { String::new() } else { args.set.join(" ") }),
        ("ROUNDS", args.rounds.map_or_default(|rounds| rounds.to_string())),
        ("SYSTEMS", args.systems.join(",")),
        ("CONTROL", args.control.clone().unwrap_or_default()),
        ("HOSTS", args.hosts.as_ref().map_or_default(|path| path.display().to_string())),
        ("BOOTSTRAP", args.bootstrap.join(" ")),
        ("REPLICAS", args.replicas.clone().unwrap_or_default()),
    ];

    let target = if args.baseline.is_some() { "make bench-baseline REV=<revision>" } else { "make bench-all" };
    let given = variables.into_iter().filter(|(_, value)| !value.is_empty());
    given.fold(target.to_owned(), |command, (name, value)| format!("{command} {name}={}", quoted(&value)))
}

/// Quotes a word for the shell, if it needs that.
fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./,:=".contains(letter));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}
