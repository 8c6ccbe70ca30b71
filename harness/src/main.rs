//! The benchmark harness: runs the same workload on several systems, verifies what they stored, and draws charts.
//!
//! ```text
//!  profile + workload ─▶ plan ─▶ session ─▶ run (a row) ─▶ worker (a process): load, verify, read
//!   (tables, TOML)                  │            └─ meter: CPU, memory, device, from /proc
//!                                   ▼
//!                 results/<run>/*.csv + env.json ─▶ chart, report, compare
//! ```

pub mod chart;
mod cli;
pub mod error;
pub mod host;
pub mod plan;
pub mod report;
pub mod results;
pub mod run;

fn main() {
    std::process::exit(cli::main());
}
