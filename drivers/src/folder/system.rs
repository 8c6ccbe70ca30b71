//! A system that is defined entirely by its `system.toml`: a start command and a protocol.

use std::path::Path;
use std::process::Command;

use super::launch::{Placeholders, launch, program};
use super::{Folder, invalid, table};
use crate::protocol::Protocol;
use crate::server_process::ServerProcess;
use crate::{Client, Deployment, DriverError, Durability, Guarantees, Server, Session, Setup, System, Tools};

/// Setting that goes to the server instead of the client.
const SERVER: &str = "server";

/// A server that speaks a supported protocol, and is started by its folder's command.
#[derive(Debug)]
pub struct FolderSystem {
    name: String,
    /// The parsed file, or the reason why it is invalid.
    folder: Result<Folder, String>,
    has_synced: bool,
}

impl FolderSystem {
    /// Reads the folder. Errors in it are reported later, by [`System::check`].
    pub fn new(dir: Option<&Path>, name: &str) -> FolderSystem {
        let folder = Folder::read(dir, name).and_then(|folder| match (&folder.protocol, &folder.start) {
            (Some(_), Some(_)) => Ok(folder),
            _ => Err(invalid(&super::path(dir, name), &"`protocol` and `start` are required")),
        });
        let has_synced = table(dir, name).is_ok_and(|table| table.contains_key("synced"));
        FolderSystem { name: name.to_owned(), folder: folder.map_err(|error| error.to_string()), has_synced }
    }

    fn folder(&self) -> Result<&Folder, DriverError> {
        self.folder.as_ref().map_err(|error| DriverError::System(error.clone()))
    }

    fn protocol(&self) -> Result<Protocol, DriverError> {
        self.folder()?.protocol.ok_or_else(|| DriverError::System(format!("{} has no protocol", self.name)))
    }

    /// Fails if the system does not support the setup's durability or node count.
    fn check_supported(&self, setup: &Setup) -> Result<(), DriverError> {
        let unsupported = if !self.offers(setup.durability) {
            Some(("has no settings that fsync before acknowledging", "add a [synced] table if it supports that"))
        } else if setup.nodes > 1 {
            Some(("is started as a single server", "leave it out of runs with several nodes"))
        } else {
            None
        };
        unsupported.map_or(Ok(()), |(cause, remedy)| {
            Err(DriverError::Unavailable { cause: format!("{} {cause}", self.name), remedy: remedy.into() })
        })
    }
}

impl System for FolderSystem {
    fn name(&self) -> &str {
        &self.name
    }

    fn deployment(&self) -> Deployment {
        Deployment::Networked
    }

    fn client(&self, variant: &[String]) -> Client {
        match self.protocol() {
            Ok(Protocol::Kafka) => Client::of_kafka(variant),
            _ => Client::Own,
        }
    }

    fn guarantees(&self, setup: &Setup) -> Result<Guarantees, DriverError> {
        self.protocol()?.guarantees(&of_client(setup))
    }

    /// Returns the output of `version_command`, falling back to the folder's `version`.
    fn version(&self, _tools: &Tools) -> String {
        let Ok(folder) = &self.folder else { return "unknown".into() };
        let reported = folder.version_command.as_deref().and_then(|command| {
            let mut words = command.split_whitespace();
            let program = program(&self.name, folder, words.next()?).ok()?;
            let output = Command::new(program).args(words).output().ok()?;
            let text = if output.stdout.is_empty() { output.stderr } else { output.stdout };
            Some(String::from_utf8_lossy(&text).lines().next()?.trim().to_owned())
        });
        reported.or_else(|| folder.version.clone()).unwrap_or_else(|| "unknown".into())
    }

    fn check(&self, _tools: &Tools) -> Result<(), DriverError> {
        let folder = self.folder()?;
        if let Some(protocol) = folder.protocol {
            protocol.check()?;
        }
        let program_name = folder.start.as_deref().and_then(|start| start.split_whitespace().next());
        program_name.map_or(Ok(()), |word| program(&self.name, folder, word).map(drop))
    }

    fn offers(&self, durability: Durability) -> bool {
        durability == Durability::PageCache || durability == Durability::Synced && self.has_synced
    }

    fn start(&self, setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
        self.check_supported(setup)?;
        let folder = self.folder()?;
        let Some(protocol) = folder.protocol else { return Ok(None) };
        let server = match setup.settings.get(SERVER) {
            None => "",
            Some(words) => words.as_str().ok_or_else(|| DriverError::Unavailable {
                cause: format!("setting `{SERVER}` of {} is not a string", self.name),
                remedy: "put the server's arguments in quotes".into(),
            })?,
        };
        let start = |port| launch(&self.name, folder, &Placeholders { port, data: &setup.data_dir, server });
        Ok(Some(Box::new(ServerProcess::start(start, move |endpoint| protocol.is_responding(endpoint))?)))
    }

    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        self.protocol()?.open(&of_client(setup))
    }
}

/// Returns the setup without the server's settings.
fn of_client(setup: &Setup) -> Setup {
    let mut client = setup.clone();
    client.settings.remove(SERVER);
    client
}
