//! The state that commands share: the connections, the output settings and the confirmation prompt.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use walrus_client::{Client, ClientConfig, ClientError};

use crate::failure::Failure;
use crate::output::Output;

/// The broker connection and output settings. Connects on the first command.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) config: ClientConfig,
    pub(crate) output: Output,
    /// Set when Ctrl-C is pressed during a shell command.
    pub(crate) interrupted: Arc<AtomicBool>,
    /// Whether destructive commands need confirmation. Scripts, whose stdin is not a terminal, are never asked.
    pub(crate) needs_confirmation: bool,
    client: Option<Client>,
}

impl Session {
    pub(crate) fn new(config: ClientConfig, output: Output) -> Self {
        Session { config, output, interrupted: Arc::default(), needs_confirmation: false, client: None }
    }

    /// Returns the client, connecting first if necessary.
    pub(crate) fn client(&mut self) -> Result<&mut Client, ClientError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => Client::with_config(self.config.clone())?,
        };
        Ok(self.client.insert(client))
    }

    /// Asks on the terminal before a change that cannot be undone. Anything but `y` or `yes` cancels the command.
    pub(crate) fn confirm(&self, question: &str) -> Result<(), Failure> {
        if !self.needs_confirmation {
            return Ok(());
        }
        write!(io::stderr(), "{question} [y/N] ")?;
        let mut answer = String::new();
        io::stdin().read_line(&mut answer).map_err(|error| Failure::File { path: "stdin".into(), error })?;
        let is_yes = matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes");
        // The shell catches Ctrl-C, so the read above continues after it.
        if is_yes && !self.interrupted.load(Ordering::Relaxed) { Ok(()) } else { Err(Failure::Cancelled) }
    }
}
