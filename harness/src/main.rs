//! `harness`: runs one workload on several systems, proves what was stored, and draws it.
//!
//! ```text
//!  profile + workload ─▶ plan ─▶ session ─▶ run (a row) ─▶ worker (a process): load, verify, read
//!   (tables, TOML)                  │            └─ meter: CPU, memory, device, from /proc
//!                                   ▼
//!                 results/<run>/*.csv + env.json ─▶ chart, report, compare
//! ```

pub mod chart;
mod cli;
pub mod host;
pub mod plan;
pub mod report;
pub mod results;
pub mod run;
pub mod worker;

fn main() {
    std::process::exit(cli::main());
}
