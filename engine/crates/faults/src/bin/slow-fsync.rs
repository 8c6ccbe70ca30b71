//! `slow-fsync CONTROL_FILE PROGRAM [ARGUMENTS...]` runs a program under [`walrus_faults::slow_fsync`].
//!
//! Each fsync takes as many milliseconds longer as `CONTROL_FILE` says at the time, and none if the file is missing.
//! Each delayed call appends a byte to `CONTROL_FILE.delayed`.
//!
//! The program is a child of this process, which serves the filter. To stop both, signal their process group.

use std::fs::{self, File};
use std::io::{self, Write};
use std::process::{Command, ExitCode};
use std::time::Duration;

fn main() -> io::Result<ExitCode> {
    let mut arguments = std::env::args().skip(1);
    let (Some(control), Some(program)) = (arguments.next(), arguments.next()) else {
        eprintln!("usage: slow-fsync CONTROL_FILE PROGRAM [ARGUMENTS...]");
        return Ok(ExitCode::from(2));
    };

    let mut counter = File::options().create(true).append(true).open(format!("{control}.delayed"))?;
    walrus_faults::slow_fsync::apply_to_this_thread(move || {
        let delay_ms: u64 = fs::read_to_string(&control).unwrap_or_default().trim().parse().unwrap_or(0);
        if delay_ms > 0 {
            counter.write_all(b".").expect("the counter is writable");
        }
        Duration::from_millis(delay_ms)
    })?;

    let status = Command::new(program).args(arguments).status()?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
