//! The steps of `harness run` that only `--hosts` has. Nothing is copied before [`CheckedHosts::connect`].

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};
use walrus_drivers::{Client, Tools, registry};
use walrus_ssh::check::{Facts, Survey};
use walrus_ssh::{Bundle, Entry, HostsFile};

use super::select::{self, Skipped};
use crate::host::bench_dir::BenchDir;
use crate::host::cores;
use crate::host::testbed::Testbed;
use crate::plan::division::Division;
use crate::plan::profile::{RowName, needs_warm_up};
use crate::plan::{Block, Plan};

/// A hosts file whose hosts have passed the check.
pub(super) struct CheckedHosts {
    file: HostsFile,
    survey: Survey,
}

impl CheckedHosts {
    pub(super) fn of(path: &Path) -> Result<CheckedHosts, String> {
        let file = HostsFile::read(path).map_err(|error| error.to_string())?;
        let survey = Survey::of(&file).map_err(|error| error.to_string())?;
        cores::leave_to_clients();
        Ok(CheckedHosts { file, survey })
    }

    pub(super) fn survey(&self) -> &Survey {
        &self.survey
    }

    /// Returns the version of Java on the first broker's host.
    pub(super) fn java_version(&self) -> Option<String> {
        self.survey.brokers().next()?.1.java_version().map(Into::into)
    }

    /// Narrows the plan to what can run on the hosts. Fails if that includes Kafka, and a host has no Java for it.
    pub(super) fn select(&self, plan: &mut Plan) -> Result<BTreeSet<Skipped>, String> {
        let skipped = select::on_hosts(plan, self.file.brokers());
        if plan.blocks.iter().flat_map(|block| &block.rows).any(|row| needs_warm_up(&row.system)) {
            self.survey.check_java().map_err(|error| error.to_string())?;
        }

        let client_hosts = self.file.clients().len() as u32;
        for Block { case, rows, places, .. } in &plan.blocks {
            plan.notes.extend(Division::shortfall(case, client_hosts).map(|note| places.locate(&note)));
            let is_java = |row: &RowName| {
                registry::driver(&row.system).is_some_and(|driver| driver.client(&row.words()) == Client::Java)
            };
            if rows.iter().any(is_java) {
                let further_clients = Division::of(case, client_hosts).hosts() as usize - 1;
                self.survey.check_jdk(further_clients).map_err(|error| error.to_string())?;
            }
        }
        plan.notes.dedup();
        Ok(skipped)
    }

    /// Describes the other machines for `env.json`. It leaves out their names and addresses, because it is published.
    pub(super) fn describe(&self) -> Vec<Value> {
        let describe = |(entry, facts): &(Entry, Facts)| {
            json!({
                "name": entry.name(),
                "zone": entry.zone(),
                "cpu": facts.text("model name"),
                "cores": facts.number("cores"),
                "memory_bytes": 1024 * facts.number("MemTotal"),
                "kernel": facts.text("kernel"),
                "java": facts.java_version(),
                "free_bytes": facts.free_bytes(),
            })
        };
        self.survey.hosts.iter().map(describe).collect()
    }

    /// Returns what must not change when a run is resumed.
    pub(super) fn checksum(&self) -> u64 {
        let hosts = self.file.entries().map(|entry| (entry.ssh(), entry.address(), entry.dir(), entry.zone()));
        let text = json!(hosts.collect::<Vec<_>>()).to_string();
        crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, text.as_bytes())
    }

    /// Copies what the plan needs to every host.
    pub(super) fn connect(self, plan: &Plan, tools: &Tools, bench: &BenchDir) -> Result<Arc<Testbed>, String> {
        bench.remove_at_exit().map_err(|error| format!("failed to start sh: {error}"))?;
        let harness = tools.harness_bin.as_deref().ok_or("failed to find the harness's own binary")?;
        let rows = plan.blocks.iter().flat_map(|block| &block.rows);
        let mut others: Vec<_> = rows.filter_map(|row| registry::driver(&row.system)?.server_files(tools)).collect();
        others.sort_unstable();
        others.dedup();

        println!("copying the programs to {}", crate::results::labels::count(self.survey.hosts.len(), "host"));
        let testbed = Bundle::pack(harness, &others, &bench.0.join("bundle"))
            .and_then(|bundle| Testbed::connect(self.file, &self.survey, &bundle, &bench.0));
        testbed.map(Arc::new).map_err(|error| error.to_string())
    }
}
