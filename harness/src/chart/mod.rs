//! Draws charts from the CSV files.
//!
//! ```text
//! Results ──▶ measurements ──▶ Figure (content) ──────▶ render (layout) ──▶ SVG ──▶ PNG
//!             results/mod.rs   bars, curves, latency
//! ```
//!
//! Only verified rows are drawn. A workload without rows has no figure.

mod bars;
mod canvas;
mod columns;
mod curves;
mod everyday;
mod figure;
mod latency;
#[cfg(feature = "png")]
mod png;
mod render;
mod scale;
mod survival;
pub mod theme;

use std::fs;
use std::path::{Path, PathBuf};

use walrus_drivers::walrus::BASELINE;

use self::figure::Figure;
use crate::results::{ReportError, Results};

/// The subdirectory of a run that holds its charts.
pub const CHART_DIR: &str = "charts";

/// A finished chart.
#[derive(Debug, Clone)]
pub struct Chart {
    /// File name without its extension. It includes the durability and the deployments.
    pub stem: String,
    /// The workload whose rows it shows.
    pub workload: String,
    pub title: String,
    /// The caption shown next to the image on the page.
    pub caption: String,
    pub svg: String,
}

/// Draws every chart for which there are rows. The baseline build is left out, because it has its own table.
pub fn draw(results: &Results) -> Result<Vec<Chart>, ReportError> {
    let mut groups = results.groups();
    groups.retain(|group| group.key.system != BASELINE);
    let mut figures = bars::headline(&groups);
    let beside_the_first = figures.len().min(1);
    figures.splice(beside_the_first..beside_the_first, survival::figures(results));
    figures.extend(everyday::cores(&groups));
    figures.extend(curves::over_time(results, &groups));
    figures.extend(bars::synced(&groups));
    figures.extend(latency::against_rate(&groups));
    figures.extend(latency::percentiles(results, &groups));
    figures.extend(bars::read(&groups));
    figures.extend(curves::over_producers(&groups));
    figures.extend(curves::over_topics(&groups));
    figures.extend(curves::over_sizes(&groups));
    figures.extend(bars::cpu(&groups));
    figures.extend(bars::cluster(&groups));
    figures.extend(curves::failover(results, &groups));
    figures.extend(bars::failover(&groups));
    figures.iter().map(chart).collect()
}

fn chart(figure: &Figure) -> Result<Chart, ReportError> {
    let svg = render::svg(figure).map_err(|cause| ReportError::Draw { chart: figure.stem.clone(), cause })?;
    Ok(Chart {
        stem: figure.stem.clone(),
        workload: figure.workload.clone(),
        title: figure.title.clone(),
        caption: figure.caption.clone(),
        svg,
    })
}

/// Replaces the contents of `dir/charts` with an SVG of each chart, plus a PNG if the `png` feature is enabled. Returns
/// the files written.
pub fn write(charts: &[Chart], dir: &Path) -> Result<Vec<PathBuf>, ReportError> {
    let dir = dir.join(CHART_DIR);
    fs::create_dir_all(&dir).map_err(ReportError::io(&dir))?;
    remove_old(&dir)?;
    let mut files = Vec::new();
    let mut save = |stem: &str, ending: &str, bytes: &[u8]| {
        let path = dir.join(format!("{stem}.{ending}"));
        fs::write(&path, bytes).map_err(ReportError::io(&path))?;
        files.push(path);
        Ok::<(), ReportError>(())
    };
    for chart in charts {
        save(&chart.stem, "svg", chart.svg.as_bytes())?;
        #[cfg(feature = "png")]
        {
            let png = png::from_svg(&chart.svg);
            let png = png.map_err(|cause| ReportError::Draw { chart: chart.stem.clone(), cause })?;
            save(&chart.stem, "png", &png)?;
        }
    }
    Ok(files)
}

/// Removes existing charts, which may show workloads that are no longer in the CSV files.
fn remove_old(dir: &Path) -> Result<(), ReportError> {
    for entry in fs::read_dir(dir).map_err(ReportError::io(dir))?.flatten() {
        let path = entry.path();
        if path.extension().is_some_and(|ending| ending == "svg" || ending == "png") {
            fs::remove_file(&path).map_err(ReportError::io(&path))?;
        }
    }
    Ok(())
}
