//! A system whose folder says everything: how it is started, and what it speaks.

use std::path::Path;
use std::process::Command;

use super::launch::{Places, launch, program};
use super::{Folder, table, wrong};
use crate::server_process::ServerProcess;
use crate::{Deployment, DriverError, Durability, Server, Session, Setup, System, Tools};

/// Setting that goes to the server instead of the client.
const SERVER: &str = "server";

/// A server that is started by its folder's command, or runs elsewhere, and speaks a protocol that we know.
#[derive(Debug)]
pub struct FolderSystem {
    name: String,
    /// Or what is wrong with it.
    folder: Result<Folder, String>,
    has_synced: bool,
}

impl FolderSystem {
    /// Reads the folder; what is wrong with it is told by [`System::check`].
    pub fn new(dir: Option<&Path>, name: &str) -> FolderSystem {
        let folder = Folder::read(dir, name).and_then(|folder| match complete(&folder) {
            Ok(()) => Ok(folder),
            Err(why) => Err(wrong(&super::path(dir, name), &why)),
        });
        let has_synced = table(dir, name).is_ok_and(|table| table.contains_key("synced"));
        FolderSystem { name: name.to_owned(), folder: folder.map_err(|error| error.to_string()), has_synced }
    }

    fn folder(&self) -> Result<&Folder, DriverError> {
        self.folder.as_ref().map_err(|error| DriverError::System(error.clone()))
    }

    /// What the system has no setting for.
    fn refuse(&self, setup: &Setup) -> Result<(), DriverError> {
        let refusal = if !self.offers(setup.durability) {
            Some(("has no settings with which it flushes before it acknowledges", "if it can, add a table [synced]"))
        } else if setup.nodes > 1 {
            Some(("is started as a single server", "leave it out of runs with several nodes"))
        } else {
            None
        };
        refusal.map_or(Ok(()), |(cause, remedy)| {
            Err(DriverError::Unavailable { cause: format!("{} {cause}", self.name), remedy: remedy.into() })
        })
    }
}

/// Is there enough to drive it?
fn complete(folder: &Folder) -> Result<(), &'static str> {
    if folder.protocol.is_none() {
        return Err("`protocol` is missing");
    }
    let is_told = folder.start.is_some() != folder.external.is_some();
    if is_told { Ok(()) } else { Err("either `start` or `external` is wanted") }
}

impl System for FolderSystem {
    fn name(&self) -> &str {
        &self.name
    }

    fn deployment(&self) -> Deployment {
        Deployment::Networked
    }

    /// What the program itself says, or else the version that the folder names.
    fn version(&self, _tools: &Tools) -> String {
        let Ok(folder) = &self.folder else { return "unknown".into() };
        let told = folder.version_command.as_deref().and_then(|command| {
            let mut words = command.split_whitespace();
            let program = program(&self.name, folder, words.next()?).ok()?;
            let output = Command::new(program).args(words).output().ok()?;
            let text = if output.stdout.is_empty() { output.stderr } else { output.stdout };
            Some(String::from_utf8_lossy(&text).lines().next()?.trim().to_owned())
        });
        told.or_else(|| folder.version.clone()).unwrap_or_else(|| "unknown".into())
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
        durability != Durability::Synced || self.has_synced
    }

    fn start(&self, setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
        self.refuse(setup)?;
        let folder = self.folder()?;
        let (None, Some(protocol)) = (&setup.endpoint, folder.protocol) else { return Ok(None) };
        let server = match setup.settings.get(SERVER) {
            None => "",
            Some(words) => words.as_str().ok_or_else(|| DriverError::Unavailable {
                cause: format!("setting `{SERVER}` of {} is no text", self.name),
                remedy: "write the server's own words between quotes".into(),
            })?,
        };
        let start = |port| launch(&self.name, folder, &Places { port, data: &setup.data_dir, server });
        Ok(Some(Box::new(ServerProcess::start(start, protocol)?)))
    }

    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        let mut setup = setup.clone();
        setup.settings.remove(SERVER);
        match self.folder()?.protocol {
            Some(protocol) => protocol.open(&setup),
            None => Err(DriverError::System(format!("{} has no protocol", self.name))),
        }
    }
}
