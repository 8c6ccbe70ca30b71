//! Compares what `cluster status`, the console and the metrics say about a cluster.

use std::process::{Command, Output, Stdio};

use serde_json::Value;
use walrus_testkit::cluster::Node;
use walrus_testkit::poll_until_timeout;

/// Runs `walrus-cli --json --yes` with the words of `line`, as an anonymous client of `node`.
pub fn cli(node: &Node, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
    command.args(["--addr", &node.client_address(), "--json", "--yes"]).args(line.split_whitespace());
    command.stdin(Stdio::null()).output().expect("walrus-cli runs")
}

/// Returns what [`cli`] prints, or `Null` if that is not one JSON value.
pub fn cli_json(node: &Node, line: &str) -> Value {
    serde_json::from_slice(&cli(node, line).stdout).unwrap_or_default()
}

/// Returns the JSON at a path of the admin port, or `Null`.
pub fn admin_json(node: &Node, path: &str) -> Value {
    node.admin_get(path).and_then(|(_, body)| serde_json::from_str(&body).ok()).unwrap_or_default()
}

/// Returns the sum of the series whose lines begin with `start`.
pub fn metric(node: &Node, start: &str) -> f64 {
    let (_, scrape) = node.admin_get("/metrics").unwrap_or_default();
    sum_of_series(&scrape, start)
}

/// Like [`metric`], in the text of one scrape.
pub fn sum_of_series(scrape: &str, start: &str) -> f64 {
    let series = scrape.lines().filter(|line| line.starts_with(start));
    series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

/// Removes the text of a slow disk, which names a wait that grows from one request to the next.
fn without_wait(problem: &Value) -> Value {
    let mut problem = problem.clone();
    if problem["kind"] == "disk_slow" {
        problem["text"].take();
    }
    problem
}

/// Waits until the CLI and the console of `node` list the same problems, whose kinds are `kinds`, and the CLI exits
/// with `code`. Returns the problems.
#[track_caller]
pub fn wait_for_verdict(node: &Node, code: i32, kinds: &[&str]) -> Vec<Value> {
    let mut last = String::new();
    let agreed = poll_until_timeout(|| {
        let (output, console) = (cli(node, "cluster status"), admin_json(node, "/status.json"));
        let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        last = format!("{}: {status:#}\nthe console: {:#}", output.status, console["problems"]);
        let details = status["details"].as_array()?.iter();
        let problems: Vec<Value> = details.filter(|problem| problem["severity"] != "note").cloned().collect();
        let mut found: Vec<&str> = problems.iter().filter_map(|problem| problem["kind"].as_str()).collect();
        found.dedup();
        let is_same = console["problems"].as_array()?.iter().map(without_wait).eq(problems.iter().map(without_wait))
            && console["health"] == status["health"];
        (is_same && found == kinds && output.status.code() == Some(code)).then_some(problems)
    });
    agreed.unwrap_or_else(|| panic!("expected {kinds:?} and the exit code {code}, but found {last}"))
}
