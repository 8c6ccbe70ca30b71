//! Follows "Adding a system" in `docs/benchmarks.md` literally and checks that the new system gets measured.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the page's code blocks in the given language, in order.
fn blocks(page: &str, language: &str) -> Vec<String> {
    let fence = format!("```{language}\n");
    page.split(&fence).skip(1).map(|rest| rest.split("```").next().unwrap().to_owned()).collect()
}

fn checkout() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}: {text}");
    text
}

/// Replaces the lines of `file` that set the same keys as `lines`, and prepends the others.
fn change(file: &Path, lines: &str) {
    let mut text = std::fs::read_to_string(file).unwrap();
    for line in lines.lines() {
        let name = line.split('=').next().unwrap();
        let old = text.lines().find(|old| old.starts_with(name)).map(str::to_owned);
        text = old.map_or_else(|| format!("{line}\n{text}"), |old| text.replace(&old, line));
    }
    std::fs::write(file, text).unwrap();
}

#[test]
fn following_the_guide_adds_a_measured_system() {
    // Use the build directory, because `/tmp` may be a tmpfs, which the preflight check rejects.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let root = dir.path();
    for part in ["drivers/systems", "scripts"] {
        std::fs::create_dir_all(root.join(part).parent().unwrap()).unwrap();
        run(Command::new("cp").arg("-r").arg(checkout().join(part)).arg(root.join(part)));
    }
    let guide = include_str!("../../docs/benchmarks.md");
    let page = guide.split("\n## ").find(|section| section.starts_with("Adding a system")).unwrap();

    let [copy, measure] = &blocks(page, "sh")[..] else { panic!("the page has two commands") };
    run(Command::new("sh").args(["-ec", copy]).current_dir(root));
    let mine = root.join("drivers/systems/mine");
    change(&mine.join("system.toml"), &blocks(page, "toml")[0]);
    std::fs::write(mine.join("install.sh"), &blocks(page, "bash")[0]).unwrap();

    // After building the harness, `make bench-all` runs these two commands.
    let systems = measure.trim().strip_prefix("make bench-all SYSTEMS=").unwrap();
    let text = run(Command::new(root.join("scripts/setup.sh")).env("SYSTEMS", systems));
    if text.contains("needs micromamba") {
        println!("SKIPPED: the page's example is installed with micromamba, and there is none here");
        return;
    }
    assert!(!text.contains("failed to install"), "{text}");
    let results = root.join("results/one");
    run(Command::new(env!("CARGO_BIN_EXE_harness"))
        .args(["run", "--yes", "--profile", "smoke", "--workload", "writes-burst,writes-synced"])
        .args(["--systems", systems, "--settings", "drivers/systems", "--bench-dir", "."])
        .arg("--out")
        .arg(&results)
        .current_dir(root));

    let summary = std::fs::read_to_string(results.join("summary.csv")).unwrap();
    let mut rows = csv::Reader::from_reader(summary.as_bytes());
    let heads = rows.headers().unwrap().clone();
    let column = |name: &str| heads.iter().position(|head| head == name).unwrap();
    let system = column("system");
    let verified = column("verified");
    let measured: Vec<_> = rows.records().flatten().filter(|row| &row[system] == "mine").collect();
    assert_eq!(measured.len(), 3, "a burst, and synced writes one by one and many at once: {summary}");
    assert!(measured.iter().all(|row| &row[verified] == "true"), "{summary}");
    let provenance = std::fs::read_to_string(results.join("env.json")).unwrap();
    assert!(provenance.contains("v=9.1.0"), "env.json records the installed version");
}
