//! Compares the owner of a client's socket with the user and the group of this process.
//!
//! The kernel names only the socket's user, and not the groups of the process that holds it. So a user is a member if
//! the user database says so, as for `id NAME`, or while one of that user's processes has the group.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io, ptr};

use parking_lot::Mutex;

use super::Refusal;
use super::sock_diag::SockDiag;
use crate::platform::exec;
use crate::platform::net::TcpStream;

/// The default of `kernel.overflowuid` and `kernel.overflowgid`.
const OVERFLOW_ID: u32 = 65_534;
/// Room for the strings of one entry of the user database.
const ENTRY_BYTES: usize = 16 << 10;
/// Linux's limit on the groups of a user.
const GROUPS_MAX: usize = 65_536;

const UNMAPPED: &str = "that user is outside the node's user namespace; run the client in that namespace";

#[derive(Debug)]
pub(super) struct Guard {
    sockets: Mutex<SockDiag>,
    uid: u32,
    gid: u32,
    /// See [`unmapped_id`].
    unmapped_uid: Option<u32>,
    unmapped_gid: Option<u32>,
    /// Held while a membership is looked up, so that other users' connections occupy one blocking thread at most.
    database: Arc<tokio::sync::Mutex<()>>,
}

impl Guard {
    pub(super) fn open(listening: SocketAddr) -> io::Result<Self> {
        let uid = rustix::process::geteuid().as_raw();
        let unmapped_uid = unmapped_id("uid");
        if unmapped_uid == Some(uid) {
            let text = format!("in this user namespace, all users outside it have the node's id {uid}; use another id");
            return Err(io::Error::other(text));
        }

        let refused = |error| {
            io::Error::other(format!(
                "netlink's sock_diag has failed: {error}; under systemd, add AF_NETLINK to RestrictAddressFamilies="
            ))
        };
        let mut sockets = SockDiag::open().map_err(refused)?;
        if sockets.owner_of_listener(listening).map_err(refused)? != Some(uid) {
            return Err(io::Error::other("the kernel does not find the node's own socket; load its module tcp_diag"));
        }
        // Without the answer, only the closed sockets of root are refused in addition.
        let _ = sockets.probe_closed_sockets(listening.ip(), uid);

        Ok(Guard {
            sockets: Mutex::new(sockets),
            uid,
            gid: rustix::process::getegid().as_raw(),
            unmapped_uid,
            unmapped_gid: unmapped_id("gid"),
            database: Arc::default(),
        })
    }

    pub(super) async fn check(&self, socket: &TcpStream) -> Result<(), Refusal> {
        let uid = self.owner_of_other_end(socket)?;
        if uid == 0 || uid == self.uid {
            return Ok(());
        }

        let gid = self.gid;
        if self.unmapped_gid == Some(gid) {
            return Err(Refusal::OtherUser { uid, gid });
        }
        let turn = Arc::clone(&self.database).lock_owned().await;
        let lookup = exec::spawn_blocking(move || {
            let _turn = turn;
            let listed = is_member(uid, gid);
            // A process keeps the group 0 if it is merely given another user, as by `docker run --user`.
            if !matches!(listed, Ok(true)) && gid != 0 && has_process_in_group(uid, gid) { Ok(true) } else { listed }
        });
        match lookup.await.unwrap_or_else(|_| Err(io::ErrorKind::Interrupted.into())) {
            Ok(true) => Ok(()),
            Ok(false) => Err(Refusal::OtherUser { uid, gid }),
            Err(error) => Err(Refusal::Unknown(format!("the user database has failed for {uid}: {error}; repair it"))),
        }
    }

    fn owner_of_other_end(&self, socket: &TcpStream) -> Result<u32, Refusal> {
        let client = socket.peer_addr().map_err(|_| Refusal::Closed)?;
        let server = socket.local_addr().map_err(|_| Refusal::Closed)?;
        let found = self.sockets.lock().owner_of_client(client, server);
        let found = found.map_err(|error| Refusal::Unknown(format!("sock_diag has failed: {error}; connect again")))?;
        let uid = found.ok_or(Refusal::Closed)?;

        // After a reset, another user's connection can have the same addresses, while the requests of this one can
        // still be read. If this end is still connected, the lookup has found its own peer.
        socket.peer_addr().map_err(|_| Refusal::Closed)?;
        if self.unmapped_uid == Some(uid) {
            return Err(Refusal::Unknown(UNMAPPED.to_owned()));
        }
        Ok(uid)
    }
}

/// Returns the id under which this user namespace shows all users or groups that it does not map, if there are any.
/// `kind` is `uid` or `gid`.
fn unmapped_id(kind: &str) -> Option<u32> {
    let maps_all = match fs::read_to_string(format!("/proc/self/{kind}_map")) {
        Ok(map) => {
            let counts = map.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u64>().ok());
            counts.sum::<u64>() >= u64::from(u32::MAX)
        }
        // A kernel without user namespaces has no such file.
        Err(error) => error.kind() == io::ErrorKind::NotFound && Path::new("/proc/self").exists(),
    };
    if maps_all {
        return None;
    }
    let configured = fs::read_to_string(format!("/proc/sys/kernel/overflow{kind}"));
    Some(configured.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(OVERFLOW_ID))
}

/// Returns true if `gid` is the user's primary group or one of its supplementary groups. May block.
fn is_member(uid: u32, gid: u32) -> io::Result<bool> {
    // SAFETY: the struct has only integers and pointers.
    let mut entry: libc::passwd = unsafe { std::mem::zeroed() };
    let mut strings = vec![0; ENTRY_BYTES];
    let mut found = ptr::null_mut();
    // SAFETY: all pointers are valid during the call, and `strings` has the given length.
    let code = unsafe { libc::getpwuid_r(uid, &raw mut entry, strings.as_mut_ptr(), strings.len(), &raw mut found) };
    if found.is_null() {
        return if matches!(code, 0 | libc::ENOENT) { Ok(false) } else { Err(io::Error::from_raw_os_error(code)) };
    }

    let mut groups = vec![0; GROUPS_MAX];
    let mut count = GROUPS_MAX as libc::c_int;
    // SAFETY: the name is a C string in `strings`, and `groups` has room for `count` ids.
    let listed = unsafe { libc::getgrouplist(entry.pw_name, entry.pw_gid, groups.as_mut_ptr(), &raw mut count) };
    // Keep only the ids that were written. The zeros after them would stand for the group of root.
    groups.truncate(usize::try_from(count).ok().filter(|_| listed >= 0).unwrap_or(0));
    Ok(groups.contains(&gid))
}

/// Returns true if this process can see a running process of `uid` that has the group `gid`. May block.
fn has_process_in_group(uid: u32, gid: u32) -> bool {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.metadata().is_ok_and(|it| it.uid() == uid))
        .filter_map(|entry| fs::read(entry.path().join("status")).ok())
        .any(|status| was_given_group(&String::from_utf8_lossy(&status), uid, gid))
}

/// Reads a process's `/proc/PID/status`. What a set-user-ID or set-group-ID program has does not count, because every
/// user can start one.
fn was_given_group(status: &str, uid: u32, gid: u32) -> bool {
    let values = |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().split_whitespace();
    let (uid, gid) = (uid.to_string(), gid.to_string());
    values("State:").next() != Some("Z")
        && values("Uid:").eq([uid.as_str(); 4])
        && values("Gid:").take(1).chain(values("Groups:")).any(|id| id == gid)
}
