//! The subcommands that present existing results: `report`, `publish` and `compare`.

use std::path::{Path, PathBuf};

use clap::Subcommand;

use crate::report;
use crate::report::published::PublishError;
use crate::report::{compare, published};
use crate::results::{ReportError, Results};

/// Subcommands that only read results.
#[derive(Debug, Subcommand)]
pub enum Show {
    /// Rewrite the charts, summary.md and index.html of a run from its CSV files.
    Report {
        /// Directory of the run, such as results/latest.
        dir: PathBuf,
    },
    /// Save a run as a single file for a pull request, and rebuild the page that compares all machines.
    Publish {
        /// Directory of the run, such as results/latest. If omitted, only validate the published runs and rebuild their
        /// page.
        dir: Option<PathBuf>,
        /// Directory that holds the published runs (in `machines`) and their page.
        #[arg(long, default_value = "results")]
        results: PathBuf,
    },
    /// Compare two runs row by row, reporting whether the second is better or worse than the first.
    Compare {
        /// Directory of the first run.
        before: PathBuf,
        /// Directory of the second run.
        after: PathBuf,
        /// Print JSON instead of a table.
        #[arg(long)]
        json: bool,
    },
}

/// Runs the subcommand and prints its results to standard output.
pub fn run(command: &Show) -> Result<(), PublishError> {
    match command {
        Show::Report { dir } => {
            list(&report::write(dir)?);
            print!("{}", report::terminal(dir)?);
        }
        Show::Publish { dir: Some(dir), results } => list(&published::publish(dir, results)?),
        Show::Publish { dir: None, results } => list(&[published::draw(results)?]),
        Show::Compare { before, after, json } => compare_runs(before, after, *json)?,
    }
    Ok(())
}

fn list(files: &[PathBuf]) {
    for file in files {
        println!("{}", file.display());
    }
}

fn compare_runs(before: &Path, after: &Path, json: bool) -> Result<(), ReportError> {
    let comparison = compare::compare(&Results::load(before)?, &Results::load(after)?);
    if json {
        let text = serde_json::to_string_pretty(&comparison)
            .map_err(|source| ReportError::Json { path: before.to_owned(), source })?;
        println!("{text}");
    } else {
        print!("{}", compare::table(&comparison));
    }
    Ok(())
}
