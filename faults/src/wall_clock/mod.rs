//! The wall clock of a machine: it can be set while processes run, and is theirs alone.
//!
//! A small library is loaded into them, which changes what the system says. So a server needs nothing for this,
//! and is the same program that users run. What measures how long something takes goes on evenly, as on a real
//! machine whose clock is set.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Error, mounts};

const LIBRARY: &str = include_str!("library.rs");

/// Files of the clock, in a directory of the machine.
#[derive(Debug)]
pub(crate) struct WallClock {
    library: PathBuf,
    /// How many seconds it is ahead.
    ahead: PathBuf,
}

impl WallClock {
    /// A clock that is right.
    pub(crate) fn start(directory: &Path) -> Result<Self, Error> {
        let (source, library) = (directory.join("wall_clock.rs"), directory.join("wall_clock.so"));
        fs::write(&source, LIBRARY).map_err(Error::io("the source of a clock"))?;
        let mut compile = Command::new("rustc");
        compile.args(["--edition=2024", "--crate-type=cdylib", "-O", "-o"]).arg(&library).arg(source);
        mounts::run(&mut compile)?;
        let clock = WallClock { library, ahead: directory.join("seconds_ahead") };
        File::create(&clock.ahead).map_err(Error::io("a clock"))?;
        clock.set(0)?;
        Ok(clock)
    }

    pub(crate) fn set(&self, seconds_ahead: i64) -> Result<(), Error> {
        let file = File::options().write(true).open(&self.ahead).map_err(Error::io("the clock"))?;
        // All at once, for who reads it at this moment.
        file.write_all_at(&(seconds_ahead as libc::c_long).to_ne_bytes(), 0).map_err(Error::io("setting the clock"))
    }

    /// Has a process go by it.
    pub(crate) fn show_to(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library).env("MACHINE_CLOCK", &self.ahead);
    }
}
