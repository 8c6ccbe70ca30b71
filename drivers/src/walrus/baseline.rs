//! Another build of the broker, usually an older one, to compare with.
//!
//! Both builds use the same client and settings, so any difference comes from the broker.

use std::path::PathBuf;
use std::process::Command;

use super::Walrus;
use crate::{Client, Deployment, DriverError, Guarantees, Server, Session, Setup, System, Tools, registry};

/// The baseline's system name.
pub const BASELINE: &str = "walrus-baseline";

/// The broker at [`Tools::baseline_bin`].
#[derive(Debug, Default)]
pub struct Baseline;

impl Baseline {
    /// Returns the name of the system that the baseline stands in for in a row with these variant words. Only rows of
    /// the text protocol name a request.
    pub fn counterpart(variant: &[String]) -> &'static str {
        if variant.iter().any(|word| word == "put" || word == "append") { "walrus" } else { "walrus-kafka" }
    }
}

fn driver(variant: &[String]) -> Box<dyn System> {
    registry::driver(Baseline::counterpart(variant)).expect("both drivers of Walrus are always registered")
}

impl System for Baseline {
    fn name(&self) -> &'static str {
        BASELINE
    }

    fn deployment(&self) -> Deployment {
        Deployment::Networked
    }

    fn client(&self, variant: &[String]) -> Client {
        driver(variant).client(variant)
    }

    fn guarantees(&self, setup: &Setup) -> Result<Guarantees, DriverError> {
        driver(&setup.variant).guarantees(setup)
    }

    fn version(&self, tools: &Tools) -> String {
        Walrus.version(&with_baseline_binary(tools))
    }

    fn server_files(&self, tools: &Tools) -> Option<PathBuf> {
        tools.baseline_bin.clone()
    }

    fn check(&self, tools: &Tools) -> Result<(), DriverError> {
        let binary = tools.baseline_bin.as_deref().ok_or_else(|| DriverError::Unavailable {
            cause: "there is no other build of the broker to compare with".into(),
            remedy: "name one with `harness run --baseline PATH`".into(),
        })?;
        let invalid = |why: &str| DriverError::Unavailable {
            cause: format!("{} is not a Walrus broker: {why}", binary.display()),
            remedy: "name the `walrus` that `cargo build --release --bin walrus` made".into(),
        };
        let output = Command::new(binary).arg("--version").output().map_err(|error| invalid(&error.to_string()))?;
        let said = String::from_utf8_lossy(&output.stdout);
        if said.starts_with("walrus ") { Ok(()) } else { Err(invalid("`--version` does not say `walrus`")) }
    }

    fn has_retention(&self) -> bool {
        true
    }

    fn start(&self, setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
        let setup = Setup { tools: with_baseline_binary(&setup.tools), ..setup.clone() };
        driver(&setup.variant).start(&setup).map_err(|error| match error {
            DriverError::Unavailable { cause, .. } => DriverError::Unavailable {
                cause,
                remedy: "if it does not know a flag, give both builds settings without it: take it out of `server` in \
                         a copy of drivers/systems, and name the copy with --settings"
                    .into(),
            },
            other => other,
        })
    }

    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        driver(&setup.variant).open(setup)
    }
}

fn with_baseline_binary(tools: &Tools) -> Tools {
    Tools { walrus_bin: tools.baseline_bin.clone(), ..tools.clone() }
}
