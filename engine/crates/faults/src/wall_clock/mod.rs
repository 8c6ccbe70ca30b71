//! A per-machine wall clock that can be changed while its processes run.
//!
//! A preloaded library intercepts `clock_gettime`, so the server binary is the one that users run. Monotonic clocks are
//! unaffected, as on a real machine whose clock is set.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Error, mounts};

const LIBRARY: &str = include_str!("library.rs");

/// The files that implement one machine's clock.
#[derive(Debug)]
pub(crate) struct WallClock {
    library: PathBuf,
    /// The file that holds the offset in seconds.
    ahead: PathBuf,
}

impl WallClock {
    /// Compiles the library into `directory` and starts with an offset of zero.
    pub(crate) fn start(directory: &Path) -> Result<Self, Error> {
        let source = directory.join("wall_clock.rs");
        let library = directory.join("wall_clock.so");
        fs::write(&source, LIBRARY).map_err(Error::io("write the clock library's source"))?;
        let mut compile = Command::new("rustc");
        compile.args(["--edition=2024", "--crate-type=cdylib", "-O", "-o"]).arg(&library).arg(source);
        mounts::run(&mut compile)?;

        let clock = WallClock { library, ahead: directory.join("seconds_ahead") };
        File::create(&clock.ahead).map_err(Error::io("create the clock file"))?;
        clock.set(0)?;
        Ok(clock)
    }

    pub(crate) fn set(&self, seconds_ahead: i64) -> Result<(), Error> {
        let file = File::options().write(true).open(&self.ahead).map_err(Error::io("open the clock file"))?;
        // Use a single write, because processes read the file concurrently.
        file.write_all_at(&(seconds_ahead as libc::c_long).to_ne_bytes(), 0).map_err(Error::io("set the clock"))
    }

    /// Configures `command` to use this clock.
    pub(crate) fn apply_to(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library).env("MACHINE_CLOCK", &self.ahead);
    }
}
