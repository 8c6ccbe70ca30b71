//! Chooses the rows of the systems that the command line asks for.

use walrus_drivers::folder::Folder;
use walrus_drivers::protocol::Protocol;
use walrus_drivers::{Tools, registry};

use super::profile::{RowName, natural_deployment};
use super::workload::{Defined, Workload};
use super::{MODEL, RunOptions};

/// The systems that the command line asks for.
pub(super) struct Selection<'a> {
    options: &'a RunOptions,
    /// Empty means all.
    systems: Vec<String>,
    /// Those that no case lists, such as a newly added one. They join every case.
    unlisted: Vec<String>,
}

impl<'a> Selection<'a> {
    /// Fails if a case lists a system that does not exist.
    pub(super) fn of(options: &'a RunOptions, workloads: &[Workload]) -> Result<Selection<'a>, String> {
        let cases = || workloads.iter().flat_map(|workload| &workload.cases);
        let known = registry::systems(&Tools { systems_dir: options.systems_dir.clone(), ..Tools::default() });
        for Defined { rows, places, .. } in cases() {
            let exists =
                |row: &RowName| known.iter().any(|it| it.name() == row.system && it.deployment() == row.deployment);
            if let Some(row) = rows.iter().find(|row| !exists(row)) {
                return Err(places.locate(&format!("`rows` has {row}, which is no system; see drivers/systems")));
            }
        }

        // Walrus can be compared with Kafka only under Kafka's clients, and a baseline is compared under all of them.
        let mut systems = options.systems.clone();
        let has = |name: &str| options.systems.iter().any(|system| system == name);
        let has_both_protocols = has("walrus") && (has(MODEL) || has("walrus-kafka") || options.has_baseline);
        if has_both_protocols && !has("walrus-kafka") {
            systems.push("walrus-kafka".to_owned());
        }

        let is_listed = |system: &str| cases().flat_map(|defined| &defined.rows).any(|row| row.system == system);
        let is_covered = |system: &str| match system {
            "walrus" | "walrus-kafka" if has_both_protocols => is_listed("walrus") || is_listed("walrus-kafka"),
            _ => is_listed(system) || system == RowName::raw().system,
        };
        let unlisted = systems.iter().filter(|system| !is_covered(system)).cloned().collect();
        Ok(Selection { options, systems, unlisted })
    }

    /// Returns the selected rows of a case that lists these.
    pub(super) fn rows(&self, listed: &[RowName]) -> Vec<RowName> {
        let is_asked = |row: &&RowName| self.systems.is_empty() || self.systems.contains(&row.system) || row.is_raw();
        let mut rows: Vec<RowName> = listed.iter().filter(is_asked).cloned().collect();

        for system in &self.unlisted {
            let folder = Folder::read(self.options.systems_dir.as_deref(), system);
            let has_kafka_client = [MODEL, "walrus-kafka"].contains(&system.as_str())
                || folder.is_ok_and(|folder| folder.protocol == Some(Protocol::Kafka));
            let of_model = listed.iter().filter(|row| row.system == MODEL && row.variant.ends_with("tuned"));
            let mut variants: Vec<&str> =
                of_model.map(|row| row.variant.as_str()).filter(|_| has_kafka_client).collect();
            if variants.is_empty() {
                variants.push(match system.as_str() {
                    "walrus" => "put-tuned",
                    "rocksdb" => "batch-tuned",
                    _ => "tuned",
                });
            }

            let deployment = natural_deployment(system);
            let row = |variant: &str| RowName {
                system: system.clone(),
                deployment,
                variant: variant.into(),
                is_control: false,
            };
            rows.extend(variants.into_iter().map(row));
        }
        rows
    }
}
