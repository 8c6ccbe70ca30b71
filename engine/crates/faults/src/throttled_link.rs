//! A network link with a speed of its own for each node.
//!
//! ```text
//!  clients (198.18.0.254) ═══ bridge ═╤═══════════════╤═══     the namespace of `isolate_network`
//!                                   link1           link2      a token bucket in each direction
//!                                     │               │
//!                                198.18.0.1      198.18.0.2    a namespace for each node
//! ```
//!
//! No namespace has a name or a route to the machine's own network. All of them vanish with their last process, so a
//! kill leaves nothing behind. The addresses are reserved for benchmarks by RFC 2544.

use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::process::Command;

use crate::{Error, mounts};

/// The last byte of the clients' address.
const CLIENTS: u8 = 254;

/// Moves the calling thread into a network namespace with only loopback and the bridge, unless it has done so already.
/// As with [`isolate_mounts`](crate::isolate_mounts), only the threads and processes that it starts afterwards follow.
pub fn isolate_network() -> Result<(), Error> {
    thread_local! { static DONE: Cell<bool> = const { Cell::new(false) }; }
    if DONE.get() {
        return Ok(());
    }
    unshare_network()?;
    run(&[], "tc -V").map_err(|_| Error::Unsupported("`ip` and `tc` are missing; install iproute2"))?;
    run(&[], "ip link set lo up")?;
    run(&[], &format!("ip link add clients up address {} type bridge", hardware_address(CLIENTS)))?;
    run(&[], &format!("ip address add {}/24 dev clients", address(CLIENTS)))?;
    DONE.set(true);
    Ok(())
}

/// A node's network namespace and its link to the bridge, which are removed on drop.
#[derive(Debug)]
pub struct ThrottledLink {
    node: u8,
    namespace: File,
}

impl ThrottledLink {
    /// Connects a node with a number from 1 to 253. The speed has no limit yet. Fails without root or iproute2.
    pub fn connect(node: u8) -> Result<Self, Error> {
        assert!((1..CLIENTS).contains(&node), "node {node} has no address");
        isolate_network()?;
        let thread = fs::read_link("/proc/thread-self").map_err(Error::io("read /proc/thread-self"))?;
        let bridge_tid = thread.file_name().unwrap_or_default().display().to_string();

        // A new thread enters the namespace, so that this one stays with the bridge.
        let create = move || {
            unshare_network()?;
            let mac = hardware_address(node);
            run(&[], &format!("ip link add eth0 address {mac} type veth peer name link{node} netns {bridge_tid}"))?;
            run(&[], &format!("ip address add {}/24 dev eth0", address(node)))?;
            run(&[], "ip link set eth0 up")?;
            run(&[], "ip link set lo up")?;
            File::open("/proc/thread-self/ns/net").map_err(Error::io("open the network namespace"))
        };
        let namespace = std::thread::spawn(create).join().expect("creating a namespace does not panic")?;

        let link = ThrottledLink { node, namespace };
        run(&[], &format!("ip link set link{node} master clients up"))?;
        Ok(link)
    }

    pub fn address(&self) -> Ipv4Addr {
        address(self.node)
    }

    /// Returns the words that run a command behind this link. Its pid stays the same.
    pub fn command_prefix(&self) -> Vec<String> {
        vec!["nsenter".into(), format!("--net=/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd())]
    }

    /// Limits the speed in each direction. Packet headers count towards it.
    pub fn set_speed(&self, bytes_per_s: u64) -> Result<(), Error> {
        // The bucket must hold what arrives while a busy machine is late with its timer.
        let burst_bytes = (bytes_per_s / 100).max(256 << 10);
        self.set_queues(&format!("tbf rate {}bit burst {burst_bytes} latency 20ms", 8 * bytes_per_s))
    }

    pub fn lift_limit(&self) -> Result<(), Error> {
        self.set_queues("pfifo")
    }

    fn set_queues(&self, discipline: &str) -> Result<(), Error> {
        run(&[], &format!("tc qdisc replace dev link{} root {discipline}", self.node))?;
        run(&self.command_prefix(), &format!("tc qdisc replace dev eth0 root {discipline}"))
    }

    /// Returns the bytes that the node has sent and those that it has received, by the kernel's counters.
    pub fn traffic(&self) -> Result<(u64, u64), Error> {
        let failed = || Error::io("read the counters of a link");
        let table = fs::read_to_string("/proc/thread-self/net/dev").map_err(failed())?;
        let name = format!("link{}:", self.node);
        let counters = table.lines().find_map(|line| line.trim_start().strip_prefix(&name)).unwrap_or_default();

        // These are the counters of the bridge's end, which receives what the node sends.
        let counter = |index| counters.split_whitespace().nth(index)?.parse().ok();
        counter(0).zip(counter(8)).ok_or_else(|| failed()(io::ErrorKind::NotFound.into()))
    }
}

impl Drop for ThrottledLink {
    fn drop(&mut self) {
        // The kernel destroys a namespace in the background, and the next link may need this name before that.
        let _ = run(&[], &format!("ip link delete link{}", self.node));
    }
}

fn address(node: u8) -> Ipv4Addr {
    Ipv4Addr::new(198, 18, 0, node)
}

/// Returns a fixed MAC address. With a random one, clients would go on sending to the previous node of this number.
fn hardware_address(node: u8) -> String {
    format!("02:00:00:00:00:{node:02x}")
}

fn unshare_network() -> Result<(), Error> {
    // SAFETY: a plain system call; it changes what this thread sees, and nothing in memory.
    if unsafe { libc::unshare(libc::CLONE_NEWNET) } == 0 {
        return Ok(());
    }
    match io::Error::last_os_error() {
        error if error.raw_os_error() == Some(libc::EPERM) => Err(Error::NotAllowed),
        error => Err(Error::io("create a network namespace")(error)),
    }
}

fn run(prefix: &[String], line: &str) -> Result<(), Error> {
    let words: Vec<&str> = prefix.iter().map(String::as_str).chain(line.split(' ')).collect();
    mounts::run(Command::new(words[0]).args(&words[1..]))
}
