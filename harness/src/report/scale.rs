//! Charts the costs that `tests/cluster_scale` has measured.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::chart::growth::{self, Panel};
use crate::chart::{Series, Tone};
use crate::results::ReportError;

/// Each experiment that varies a size, with the title of its image.
const IMAGES: [(&str, &str); 2] =
    [("nodes", "Costs by number of nodes"), ("partitions", "Costs by number of idle partitions, on three nodes")];

/// A line of `costs.csv`.
#[derive(Debug, Deserialize)]
struct Cost {
    experiment: String,
    system: String,
    size: f64,
    /// What was measured, with its unit.
    measure: String,
    value: f64,
}

/// Draws one image for each experiment in `dir/costs.csv`. Returns the files written.
pub fn write(dir: &Path) -> Result<Vec<PathBuf>, ReportError> {
    let source = dir.join("costs.csv");
    let costs = csv::Reader::from_path(&source).and_then(|mut reader| reader.deserialize().collect());
    let costs: Vec<Cost> = costs.map_err(std::io::Error::from).map_err(ReportError::io(&source))?;
    let mut files = Vec::new();
    for (experiment, title) in IMAGES {
        let panels = panels(&costs, experiment);
        if !panels.is_empty() {
            let path = dir.join(format!("{experiment}.svg"));
            fs::write(&path, growth::image(title, &panels)).map_err(ReportError::io(&path))?;
            files.push(path);
        }
    }
    Ok(files)
}

/// Groups an experiment's costs by measure and then by system, in the order of their first appearance.
fn panels(costs: &[Cost], experiment: &str) -> Vec<Panel> {
    let has_logarithm = |number: f64| number.ln().is_finite();
    let is_shown =
        |cost: &&Cost| cost.experiment == experiment && has_logarithm(cost.size) && has_logarithm(cost.value);
    let mut panels: Vec<Panel> = Vec::new();
    for Cost { system, size, measure, value, .. } in costs.iter().filter(is_shown) {
        let empty = Panel { title: measure.clone(), series: Vec::new() };
        let panel = find_or_push(&mut panels, |panel| panel.title == *measure, empty);
        let tone = Tone::MAIN.into_iter().find(|tone| tone.class().eq_ignore_ascii_case(system));
        let empty = Series { name: system.clone(), tone: tone.unwrap_or(Tone::LIMIT), points: Vec::new() };
        let points = &mut find_or_push(&mut panel.series, |series| series.name == *system, empty).points;
        points.insert(points.partition_point(|point| point.0 < *size), (*size, *value));
    }
    panels
}

fn find_or_push<T>(items: &mut Vec<T>, is_wanted: impl Fn(&T) -> bool, new: T) -> &mut T {
    let index = items.iter().position(is_wanted).unwrap_or(items.len());
    if index == items.len() {
        items.push(new);
    }
    &mut items[index]
}

#[cfg(test)]
mod tests {
    use super::*;

    const COSTS: &str = "experiment,system,size,measure,value
nodes,Walrus,9,CPU,2
nodes,Walrus,3,CPU,1
nodes,Kafka,3,CPU,5
nodes,Walrus,3,Disk,0
rack,Walrus,21,CPU,7
";

    #[test]
    fn each_system_gets_a_line_in_order_of_size_and_zeros_are_left_out() {
        let costs: Vec<Cost> = csv::Reader::from_reader(COSTS.as_bytes()).deserialize().flatten().collect();
        let panels = panels(&costs, "nodes");
        let lines: Vec<_> = panels.iter().flat_map(|panel| &panel.series).map(|it| (it.tone, &*it.points)).collect();
        assert_eq!(lines, [(Tone::MAIN[0], &[(3.0, 1.0), (9.0, 2.0)][..]), (Tone::MAIN[1], &[(3.0, 5.0)])]);
    }

    #[test]
    fn only_an_experiment_that_ran_gets_an_image() {
        let dir = tempfile::tempdir().expect("temp dir");
        assert!(write(dir.path()).expect_err("there are no costs").to_string().contains("costs.csv"));
        fs::write(dir.path().join("costs.csv"), COSTS).expect("is writable");
        assert_eq!(write(dir.path()).expect("is drawn"), [dir.path().join("nodes.svg")]);
    }
}
