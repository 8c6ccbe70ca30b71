//! Gives Kafka's sockets the congestion control that Walrus selects on loopback.
//!
//! Java has no such socket option, so the harness borrows the broker's descriptors with `pidfd_getfd` and sets it on
//! them. Connections inherit it from the listening socket.

use std::io;

use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use walrus_common::platform::net::unpace_loopback;

/// Disables pacing on the loopback listeners of the child process `pid`. Some containers forbid this.
pub(super) fn unpace_listeners(pid: u32) -> io::Result<()> {
    let process = pidfd_open(Pid::from_raw(pid.cast_signed()).ok_or(io::ErrorKind::NotFound)?, PidfdFlags::empty())?;
    for entry in std::fs::read_dir(format!("/proc/{pid}/fd"))?.flatten() {
        let Ok(number) = entry.file_name().to_string_lossy().parse() else { continue };
        if !std::fs::read_link(entry.path()).is_ok_and(|target| target.to_string_lossy().starts_with("socket:")) {
            continue;
        }
        match pidfd_getfd(&process, number, PidfdGetfdFlags::empty()).map(socket2::Socket::from) {
            Ok(socket) if socket.is_listener().unwrap_or(false) => {
                if let Some(address) = socket.local_addr()?.as_socket() {
                    unpace_loopback(&socket, address.ip());
                }
            }
            // The broker may have closed a connection since the directory was read.
            Ok(_) | Err(rustix::io::Errno::BADF) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
