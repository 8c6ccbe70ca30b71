//! Typed access to a run's settings. An unknown name or a wrong type is an error, never a silent default.

use crate::{DriverError, Setup};

/// The settings of one profile table, read by name.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings<'a>(&'a toml::Table);

impl<'a> Settings<'a> {
    /// Fails on names that the driver does not know, which are most likely misspelt.
    pub(crate) fn new(setup: &'a Setup, known: &[&str]) -> Result<Settings<'a>, DriverError> {
        match setup.settings.keys().find(|key| !known.contains(&key.as_str())) {
            Some(key) => Err(invalid(key, &format!("unknown; there are {}", known.join(", ")))),
            None => Ok(Settings(&setup.settings)),
        }
    }

    /// Accepts any name, for drivers that pass unknown settings on to a system that validates them.
    pub(crate) fn any(setup: &'a Setup) -> Settings<'a> {
        Settings(&setup.settings)
    }

    /// Reads a non-negative integer.
    pub(crate) fn number(self, name: &str, default: u64) -> Result<u64, DriverError> {
        match self.0.get(name) {
            None => Ok(default),
            Some(value) => value
                .as_integer()
                .and_then(|number| u64::try_from(number).ok())
                .ok_or_else(|| invalid(name, "expected a non-negative integer")),
        }
    }

    /// Like [`number`](Self::number), but returns a `usize`.
    pub(crate) fn size(self, name: &str, default: usize) -> Result<usize, DriverError> {
        self.number(name, default as u64).map(|number| number as usize)
    }

    /// Reads a boolean.
    pub(crate) fn flag(self, name: &str, default: bool) -> Result<bool, DriverError> {
        match self.0.get(name) {
            None => Ok(default),
            Some(value) => value.as_bool().ok_or_else(|| invalid(name, "expected true or false")),
        }
    }

    /// Reads a string that must be one of `among`.
    pub(crate) fn word(self, name: &str, default: &'a str, among: &[&str]) -> Result<&'a str, DriverError> {
        let word = match self.0.get(name) {
            None => default,
            Some(value) => value.as_str().unwrap_or_default(),
        };
        if among.contains(&word) {
            return Ok(word);
        }
        Err(invalid(name, &format!("expected one of {}", among.join(", "))))
    }
}

fn invalid(name: &str, why: &str) -> DriverError {
    DriverError::Unavailable {
        cause: format!("setting `{name}`: {why}"),
        remedy: "correct it in the workload, or in drivers/systems".into(),
    }
}
