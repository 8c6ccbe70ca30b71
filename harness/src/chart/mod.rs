//! The data model of a chart, and its files. A chart is a list of bars, a plot, or both.
//!
//! ```text
//! report/figures.rs ──▶ Figure ─┬─▶ report/html.rs   the page: bars as HTML, which wraps, and the plot from svg.rs
//!                               └─▶ svg.rs ──▶ PNG   a standalone image in charts/
//! ```
//!
//! `bars` and `plots` draw with `plotters`, which owns the scales, ticks and axes. `overview` is the one chart of
//! another kind: it has the ratios of the whole run.

mod bars;
mod canvas;
pub mod curve;
pub mod overview;
mod palette;
mod plots;
#[cfg(feature = "png")]
mod png;
pub mod svg;
pub mod traffic;

use std::fs;
use std::path::{Path, PathBuf};

use self::overview::Overview;
pub use self::palette::{Tone, style_sheet};
use crate::results::ReportError;
use crate::results::measure::Reading;
use crate::results::verdict::Ratio;

/// The subdirectory of a run that holds its charts.
pub const CHART_DIR: &str = "charts";
/// File name of the first chart, without its extension.
pub const FIRST: &str = "writes-per-second";
/// The same for the chart of the whole result.
pub const OVERVIEW: &str = "overview";
/// File stem of the short form of the overview, which the README shows.
pub const HEADLINES: &str = "headlines";

/// A chart of one measure under one load.
#[derive(Debug, Clone)]
pub struct Figure {
    pub title: String,
    pub subtitle: String,
    /// The chart of a sweep has none.
    pub sections: Vec<Section>,
    /// Formats a value on the axis that all bars share. `None` if each section has a unit and a scale of its own.
    pub tick: Option<fn(f64) -> String>,
    pub plot: Option<Plot>,
}

/// Bars that belong together, such as those of one client.
#[derive(Debug, Clone)]
pub struct Section {
    pub title: String,
    pub bars: Vec<Bar>,
    /// The ratio of two comparable bars, with a label such as `Walrus ÷ Kafka`.
    pub ratio: Option<(String, Ratio)>,
}

/// One system's value.
#[derive(Debug, Clone)]
pub struct Bar {
    pub name: String,
    pub variant: String,
    pub tone: Tone,
    pub reading: Reading,
}

/// A plot below the bars.
#[derive(Debug, Clone)]
pub enum Plot {
    /// Throughput over time, in one strip per system. `limit` is a reference rate with its label.
    Timeline { strips: Vec<Strip>, limit: Option<(String, f64)> },
    /// Latency in µs over the percentile.
    Percentiles(Vec<Series>),
    /// A measure over a swept parameter.
    Curves(curve::Curves),
    /// Results beside the traffic of each node's own disk or link.
    Traffic(Vec<traffic::Panel>),
}

/// A line in a plot.
#[derive(Debug, Clone)]
pub struct Series {
    pub name: String,
    pub tone: Tone,
    pub points: Vec<(f64, f64)>,
}

/// One system's timeline.
#[derive(Debug, Clone)]
pub struct Strip {
    /// The end of each interval in seconds, and the records per second during it.
    pub series: Series,
    /// Records per second after the ramp.
    pub rate: f64,
    /// The time at which measuring began.
    pub ramp_s: f64,
    /// The start and the length of the longest gap in seconds.
    pub gap: Option<(f64, f64)>,
}

impl Figure {
    /// Returns the value that spans the full width in a section. A range beyond it is clipped, so that one outlier does
    /// not shrink every bar.
    pub fn scale(&self, section: &Section) -> f64 {
        let sharing = if self.tick.is_some() { &self.sections } else { std::slice::from_ref(section) };
        let bars = sharing.iter().flat_map(|section| &section.bars);
        let (median, max) = bars.fold((0.0, 0.0), |(median, max), bar| {
            (bar.reading.spread.median.max(median), bar.reading.spread.max.max(max))
        });
        // An axis needs a length even if every value is zero.
        if median > 0.0 { max.min(1.25 * median) } else { 1.0 }
    }

    /// Returns the file name without its extension, which is derived from the title.
    pub fn stem(&self) -> String {
        let title = self.title.to_lowercase().replace(',', "");
        let words = title.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        // A file name has at most 255 bytes.
        words.collect::<Vec<_>>().join("-").chars().take(200).collect()
    }
}

/// Breaks text between words into lines of at most `width` characters. A longer word gets a line of its own.
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < width => *line += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Replaces the contents of `dir/charts` with an SVG of each chart. With the `png` feature, the first chart is also
/// written as PNG. Returns the files written.
pub fn write<'f>(
    figures: impl Iterator<Item = &'f Figure>,
    overviews: impl Iterator<Item = (&'static str, Overview)>,
    dir: &Path,
) -> Result<Vec<PathBuf>, ReportError> {
    let dir = dir.join(CHART_DIR);
    fs::create_dir_all(&dir).map_err(ReportError::io(&dir))?;
    for path in fs::read_dir(&dir).map_err(ReportError::io(&dir))?.flatten().map(|entry| entry.path()) {
        if path.extension().is_some_and(|ending| ending == "svg" || ending == "png") {
            fs::remove_file(&path).map_err(ReportError::io(&path))?;
        }
    }
    let mut files: Vec<PathBuf> = Vec::new();
    let overviews = overviews.map(|(stem, overview)| (stem.to_owned(), svg::overview_image(&overview)));
    for (mut stem, svg) in figures.map(|figure| (figure.stem(), svg::image(figure))).chain(overviews) {
        // Two workloads can have the same title.
        if files.contains(&dir.join(format!("{stem}.svg"))) {
            stem = format!("{stem}-{}", files.len());
        }
        let mut save = |ending: &str, bytes: &[u8]| {
            let path = dir.join(format!("{stem}.{ending}"));
            fs::write(&path, bytes).map_err(ReportError::io(&path))?;
            files.push(path);
            Ok::<(), ReportError>(())
        };
        save("svg", svg.as_bytes())?;
        #[cfg(feature = "png")]
        if stem == FIRST {
            save("png", &png::from_svg(&svg).map_err(|cause| ReportError::Draw { chart: stem.clone(), cause })?)?;
        }
    }
    Ok(files)
}
