//! The data model of a figure, independent of layout. The renderer turns it into SVG.

use super::canvas::Marker;
use super::scale::Kind;
use super::theme::Tone;

/// A figure: a title, one or more panels with a shared y-axis, and a caption.
#[derive(Debug, Clone)]
pub(crate) struct Figure {
    /// File name without its extension. It includes the durability and the deployments.
    pub(crate) stem: String,
    /// The workload whose rows it shows.
    pub(crate) workload: String,
    pub(crate) title: String,
    /// Describes the durability, the load and the repeats.
    pub(crate) subtitle: String,
    /// Horizontal axis of line panels.
    pub(crate) x: Axis,
    /// Vertical axis, shared by all panels.
    pub(crate) y: Axis,
    /// Never empty.
    pub(crate) panels: Vec<Panel>,
    /// A note drawn inside the image, below the panels, for caveats that must stay with it.
    pub(crate) note: String,
    /// The caption shown next to the image on the page.
    pub(crate) caption: String,
}

/// One axis.
#[derive(Debug, Clone)]
pub(crate) struct Axis {
    /// Quantity with its unit.
    pub(crate) label: String,
    pub(crate) kind: Kind,
    /// Formats the tick labels.
    pub(crate) format: fn(f64) -> String,
    /// Explicit tick values. If empty, ticks are computed.
    pub(crate) fixed: Vec<f64>,
}

impl Axis {
    /// Creates a linear axis that starts at zero.
    pub(crate) fn linear(label: &str, format: fn(f64) -> String) -> Self {
        Self { label: label.to_owned(), kind: Kind::Linear, format, fixed: Vec::new() }
    }

    /// Creates a logarithmic axis, with ticks at `fixed` unless that is empty.
    pub(crate) fn log(label: &str, format: fn(f64) -> String, fixed: &[f64]) -> Self {
        Self { label: label.to_owned(), kind: Kind::Log, format, fixed: fixed.to_vec() }
    }
}

/// One plot of a figure.
#[derive(Debug, Clone)]
pub(crate) struct Panel {
    pub(crate) title: String,
    pub(crate) plot: Plot,
    /// The hardware's limit.
    pub(crate) ceiling: Option<Ceiling>,
}

/// The contents of a panel.
#[derive(Debug, Clone)]
pub(crate) enum Plot {
    /// One bar per category.
    Bars(Vec<Bar>),
    /// Series over the x-axis.
    Lines(Vec<Series>),
}

/// A reference line across the panel.
#[derive(Debug, Clone)]
pub(crate) struct Ceiling {
    pub(crate) value: f64,
    pub(crate) label: String,
}

/// One category of a bar panel.
#[derive(Debug, Clone)]
pub(crate) struct Bar {
    /// The lines of the label. The first is the system's name.
    pub(crate) label: Vec<String>,
    /// The system's colour.
    pub(crate) tone: Tone,
    /// The height of the bar.
    pub(crate) median: f64,
    /// The value of each repeat, drawn as a dot.
    pub(crate) repeats: Vec<f64>,
    /// For stacked costs, the client's share at the base of the bar. Drawn in a lighter shade.
    pub(crate) lower_part: Option<f64>,
}

/// One line of a line chart.
#[derive(Debug, Clone)]
pub(crate) struct Series {
    /// The legend entry.
    pub(crate) label: String,
    /// The system's colour.
    pub(crate) tone: Tone,
    /// The marker shape, which also selects the dash pattern. It distinguishes variants, which share their system's
    /// colour.
    pub(crate) marker: Marker,
    /// `(x, median)` pairs in ascending order of x.
    pub(crate) points: Vec<(f64, f64)>,
    /// `(x, value)` of every repeat.
    pub(crate) dots: Vec<(f64, f64)>,
    /// The other repeats of a time series, drawn as faint lines.
    pub(crate) shadows: Vec<Vec<(f64, f64)>>,
    /// Whether to draw markers. Time series have too many points for that.
    pub(crate) has_markers: bool,
}

impl Figure {
    /// Returns a text description for screen readers.
    pub(crate) fn description(&self) -> String {
        let format = self.y.format;
        let panels: Vec<String> = self
            .panels
            .iter()
            .map(|panel| {
                let items: Vec<String> = match &panel.plot {
                    Plot::Bars(bars) => {
                        bars.iter().map(|bar| format!("{} {}", bar.label.join(" "), format(bar.median))).collect()
                    }
                    Plot::Lines(series) => series.iter().map(|s| s.label.clone()).collect(),
                };
                format!("{}: {}.", panel.title, items.join(", "))
            })
            .collect();
        let subtitle = self.subtitle.replace('\n', " · ");
        format!("{subtitle} {} ({}). {}", self.y.label, self.x.label, panels.join(" ")).replace(" ().", ".")
    }

    /// Returns all y values that the axis must cover.
    pub(crate) fn y_values(&self) -> impl Iterator<Item = f64> + '_ {
        self.panels.iter().flat_map(|panel| {
            let ceiling = panel.ceiling.iter().map(|c| c.value);
            let values: Vec<f64> = match &panel.plot {
                Plot::Bars(bars) => {
                    bars.iter().flat_map(|bar| bar.repeats.iter().copied().chain([bar.median])).collect()
                }
                Plot::Lines(series) => series.iter().flat_map(Series::values).map(|p| p.1).collect(),
            };
            ceiling.chain(values)
        })
    }

    /// Returns all x values that the axis must cover.
    pub(crate) fn x_values(&self) -> impl Iterator<Item = f64> + '_ {
        self.panels.iter().flat_map(|panel| match &panel.plot {
            Plot::Bars(_) => Vec::new(),
            Plot::Lines(series) => series.iter().flat_map(Series::values).map(|p| p.0).collect(),
        })
    }
}

impl Series {
    fn values(&self) -> impl Iterator<Item = (f64, f64)> + '_ {
        let shadows = self.shadows.iter().flatten();
        self.points.iter().chain(&self.dots).chain(shadows).copied()
    }
}
