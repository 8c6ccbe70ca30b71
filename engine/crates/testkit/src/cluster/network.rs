//! A network that can be partitioned: each node has its own network namespace, and all are attached to one bridge.
//!
//! ```text
//!            tests (198.18.x.254)
//!                        │
//!        ════════════════╧════════════════ bridge
//!          │            │             │
//!     [node 1]      [node 2]      [node 3]      namespaces, 198.18.x.1 …
//! ```
//!
//! The bridge has its own namespace too, so that the host's forwarding rules do not apply. Docker, for example, drops
//! traffic on other bridges.
//!
//! To cut one direction of a link, the sender's neighbor table gets a wrong MAC address for the receiver. Packets are
//! then dropped silently and connections stay open, as with a broken cable. Clients still reach every node. Requires
//! root.

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// Where `ip` keeps the names of network namespaces.
const NAMES: &str = "/run/netns";
/// A MAC address that no interface has.
const NOWHERE: &str = "02:00:00:00:00:99";

/// The namespaces and their links, which are removed on drop.
pub struct Network {
    key: u32,
    nodes: u64,
}

impl Network {
    /// Builds a network for `nodes` nodes. If that fails, reports the test as skipped and returns `None`.
    pub fn build(nodes: u64) -> Option<Self> {
        static BUILT: AtomicU32 = AtomicU32::new(0);
        let key = (std::process::id().wrapping_mul(7) + BUILT.fetch_add(1, Ordering::Relaxed)) % 512;
        let network = Network { key, nodes };
        match hide_namespaces().and_then(|()| network.set_up()) {
            Ok(()) => Some(network),
            Err(reason) => {
                crate::skipped(&format!("no network namespaces here ({})", reason.trim()));
                None
            }
        }
    }

    pub fn host(&self, node: u64) -> String {
        format!("198.{}.{}.{node}", 18 + self.key / 256, self.key % 256)
    }

    /// Returns the address at which the nodes reach the test process.
    pub fn own_host(&self) -> String {
        self.host(254)
    }

    pub fn namespace(&self, node: u64) -> String {
        format!("walrus{}n{node}", self.key)
    }

    /// Drops all packets from `from` to `to`.
    pub fn cut(&self, from: u64, to: u64) {
        self.neighbour(from, &["replace", &self.host(to), "lladdr", NOWHERE, "nud", "permanent"]).expect("can be cut");
    }

    /// Drops all packets between `node` and its peers, in both directions.
    pub fn isolate(&self, node: u64) {
        for other in (1..=self.nodes).filter(|other| *other != node) {
            self.cut(node, other);
            self.cut(other, node);
        }
    }

    /// Drops all packets from `node` to its peers, but not those to `node`.
    pub fn mute(&self, node: u64) {
        (1..=self.nodes).filter(|other| *other != node).for_each(|other| self.cut(node, other));
    }

    /// Restores all links.
    pub fn heal(&self) {
        for from in 1..=self.nodes {
            for to in (1..=self.nodes).filter(|to| *to != from) {
                // Fails harmlessly if the link was not cut.
                let _ = self.neighbour(from, &["del", &self.host(to)]);
            }
        }
    }

    fn neighbour(&self, node: u64, change: &[&str]) -> Result<(), String> {
        let namespace = self.namespace(node);
        let mut words = vec!["-n", &namespace, "neigh"];
        words.extend_from_slice(change);
        words.extend_from_slice(&["dev", "eth0"]);
        ip(&words)
    }

    /// Returns the name of the bridge's namespace.
    fn middle(&self) -> String {
        format!("walrus{}b", self.key)
    }

    /// Returns the name of the interface that connects the test process to the bridge.
    fn own_link(&self) -> String {
        format!("walrus{}", self.key)
    }

    fn set_up(&self) -> Result<(), String> {
        let (middle, own_link) = (self.middle(), self.own_link());
        ip(&["netns", "add", &middle])?;
        ip(&["-n", &middle, "link", "add", "bridge", "type", "bridge"])?;
        ip(&["-n", &middle, "link", "set", "bridge", "up"])?;
        ip(&["link", "add", &own_link, "type", "veth", "peer", "name", "tests", "netns", &middle])?;
        ip(&["-n", &middle, "link", "set", "tests", "master", "bridge", "up"])?;
        ip(&["addr", "add", &format!("{}/24", self.own_host()), "dev", &own_link])?;
        ip(&["link", "set", &own_link, "up"])?;
        for node in 1..=self.nodes {
            let (namespace, port) = (self.namespace(node), format!("node{node}"));
            ip(&["netns", "add", &namespace])?;
            ip(&["-n", &middle, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &namespace])?;
            ip(&["-n", &middle, "link", "set", &port, "master", "bridge", "up"])?;
            ip(&["-n", &namespace, "addr", "add", &format!("{}/24", self.host(node)), "dev", "eth0"])?;
            ip(&["-n", &namespace, "link", "set", "eth0", "up"])?;
            ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
        }
        Ok(())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Errors are expected if the setup did not complete.
        for node in 1..=self.nodes {
            let _ = ip(&["netns", "del", &self.namespace(node)]);
        }
        let _ = ip(&["link", "del", &self.own_link()]);
        let _ = ip(&["netns", "del", &self.middle()]);
    }
}

/// Mounts a private tmpfs over [`NAMES`], so that the names disappear even if this process is killed. The kernel then
/// removes the namespaces and their links once no process uses them.
fn hide_namespaces() -> Result<(), String> {
    walrus_faults::isolate_mounts().map_err(|error| error.to_string())?;
    std::fs::create_dir_all(NAMES).map_err(|error| format!("{NAMES}: {error}"))?;
    run("mount", &["-t", "tmpfs", "walrus-namespaces", NAMES])
}

fn ip(words: &[&str]) -> Result<(), String> {
    run("ip", words)
}

fn run(program: &str, words: &[&str]) -> Result<(), String> {
    let output = Command::new(program).args(words).output().map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}
