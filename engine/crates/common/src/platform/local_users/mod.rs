//! Decides which users of this machine a node without logins serves. Every user can connect to a loopback port, also
//! one who cannot open the data directory.
//!
//! **Invariant:** a restricted node serves a connection only if the kernel has named the owner of its other end, and
//! that owner is root, the node's user or a member of the node's group. Whatever cannot be told is refused.
//!
//! Only Linux can tell. Elsewhere, and in the simulation, every user is served.

#[cfg(all(target_os = "linux", not(feature = "sim")))]
mod guard;
#[cfg(all(target_os = "linux", not(feature = "sim")))]
mod sock_diag;

use std::io;
use std::net::SocketAddr;

use super::net::TcpStream;

/// The users that a node serves. The default is everyone.
#[derive(Debug, Clone, Default)]
pub struct LocalUsers {
    #[cfg(all(target_os = "linux", not(feature = "sim")))]
    guard: Option<std::sync::Arc<guard::Guard>>,
}

/// Why a connection is not served. The text is meant for both the client and the operator.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    #[error(
        "a node without logins serves only root and its own user and group, and not the user {uid}; {}, or start the \
         node with --security-dir for logins, or with --insecure to serve everyone",
        how_to_admit(*.gid)
    )]
    OtherUser { uid: u32, gid: u32 },
    #[error(
        "a node without logins serves only root and its own user and group, and cannot tell the user of a client that \
         has closed its socket or is not on this machine, so its requests are discarded; let the client wait for its \
         first reply, or start the node with --insecure to serve everyone"
    )]
    Closed,
    #[error(
        "a node without logins serves only root and its own user and group, and cannot tell the client's user, because \
         {0}; otherwise start the node with --security-dir for logins, or with --insecure to serve everyone"
    )]
    Unknown(String),
}

fn how_to_admit(gid: u32) -> String {
    // The group of root would give that user far more than this node.
    if gid == 0 {
        return "run the node as that user or in its group".to_owned();
    }
    format!("add that user to the node's group with `usermod -aG {gid} NAME`")
}

impl LocalUsers {
    /// Returns root and the user and group of this process. Fails unless the kernel names this process's user as the
    /// owner of its socket that listens at `listening`.
    pub fn own(listening: SocketAddr) -> io::Result<Self> {
        #[cfg(all(target_os = "linux", not(feature = "sim")))]
        return Ok(LocalUsers { guard: Some(guard::Guard::open(listening)?.into()) });
        #[cfg(not(all(target_os = "linux", not(feature = "sim"))))]
        {
            let _ = listening;
            Ok(LocalUsers::default())
        }
    }

    /// Fails unless the other end of an accepted connection belongs to one of these users. Call it before waiting for
    /// input, because a socket that the client has closed soon has no owner.
    #[allow(clippy::unused_async, reason = "it waits only on Linux")]
    pub async fn check(&self, socket: &TcpStream) -> Result<(), Refusal> {
        #[cfg(all(target_os = "linux", not(feature = "sim")))]
        if let Some(guard) = &self.guard {
            return guard.check(socket).await;
        }
        let _ = (self, socket);
        Ok(())
    }
}
