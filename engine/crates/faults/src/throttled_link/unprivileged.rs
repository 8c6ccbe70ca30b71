//! Lets a user without root create links and zones, in a user namespace.

use std::process::Command;
use std::{fs, io};

use rustix::process::{getegid, geteuid};

use crate::{Error, mounts};

/// `CAP_NET_ADMIN` for `ip` and `tc`, and `CAP_SYS_ADMIN` to create and enter network namespaces.
const CAPABILITIES: [libc::c_ulong; 2] = [12, 21];
/// `_LINUX_CAPABILITY_VERSION_3`.
const CAPABILITY_VERSION: u32 = 0x2008_0522;

/// Gives this process and its children the right to create networks of their own. Does nothing for root.
///
/// The user and the group stay what they are, so files keep their owner, and disks still need root. Fails if the
/// machine forbids user namespaces, or if the process has a second thread.
pub fn allow_networks() -> Result<(), Error> {
    let user = geteuid();
    let group = getegid();
    if user.is_root() {
        return Ok(());
    }

    // A process cannot leave its user namespace, and AppArmor may grant one without any rights. So a child tries first.
    let attempt = mounts::run(Command::new("unshare").args(["--map-root-user", "--net", "true"]));
    attempt.map_err(|_| Error::NotAllowed)?;

    // SAFETY: a plain system call; it changes the credentials of this process, and nothing in memory.
    check(unsafe { libc::unshare(libc::CLONE_NEWUSER) }.into()).map_err(Error::io("create a user namespace"))?;
    let same = |id: u32| format!("{id} {id} 1");
    let maps = [("setgroups", "deny".to_owned()), ("uid_map", same(user.as_raw())), ("gid_map", same(group.as_raw()))];
    for (name, text) in maps {
        fs::write(format!("/proc/self/{name}"), text).map_err(Error::io(format!("write /proc/self/{name}")))?;
    }
    pass_capabilities_on().map_err(Error::io("pass capabilities on to child processes"))
}

/// Keeps only [`CAPABILITIES`], and makes them ambient. Otherwise a child that is not root would lose them at `exec`.
fn pass_capabilities_on() -> io::Result<()> {
    let mask = CAPABILITIES.iter().fold(0_u32, |mask, capability| mask | (1 << capability));
    let mut header = [CAPABILITY_VERSION, 0];
    // The effective, permitted and inheritable sets: first their low halves, then their high ones.
    let sets = [mask, mask, mask, 0, 0, 0];
    // SAFETY: both arrays have the layout that this version of the call expects, and outlive it.
    check(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) })?;

    let raise = libc::PR_CAP_AMBIENT_RAISE as libc::c_ulong;
    let unused: libc::c_ulong = 0;
    for capability in CAPABILITIES {
        // SAFETY: passes no memory.
        check(unsafe { libc::prctl(libc::PR_CAP_AMBIENT, raise, capability, unused, unused) }.into())?;
    }
    Ok(())
}

fn check(result: libc::c_long) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
