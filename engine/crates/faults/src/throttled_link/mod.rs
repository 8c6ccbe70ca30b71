//! A network link for each node, which has a speed of its own and can be cut.
//!
//! ```text
//!  clients (198.18.x.254) ═══ bridge ═╤═══════════════╤═══     the namespace of `isolate_network`
//!                                   link1           link2      a token bucket in each direction
//!                                     │               │
//!                                198.18.x.1      198.18.x.2    a namespace for each node
//! ```
//!
//! No namespace has a name or a route to the machine's own network. All of them vanish with their last process, so a
//! kill leaves nothing behind. The addresses are reserved for benchmarks by RFC 2544.
//!
//! [`Zones`] moves links to further bridges, and delays the packets between those.

mod router;
mod unprivileged;
mod zones;

use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

pub use self::unprivileged::allow_networks;
pub use self::zones::{ZoneLink, ZoneTraffic, Zones};
use crate::{Error, mounts};

/// The last byte of the clients' address.
const CLIENTS: u8 = 254;
/// A number that no node has.
const NOWHERE: u8 = 0;
const CLIENTS_BRIDGE: &str = "clients";
/// A round trip is the median of this many.
const PINGS: usize = 5;
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// Moves the calling thread into a network namespace with only loopback and the bridge, unless it has done so already.
/// As with [`isolate_mounts`](crate::isolate_mounts), only the threads and processes that it starts afterwards follow.
pub fn isolate_network() -> Result<(), Error> {
    own_subnet().map(drop)
}

/// Isolates the calling thread if necessary, and returns the third byte of the addresses on its bridge. Each thread has
/// its own, because the tests of one process tell their nodes apart by address.
fn own_subnet() -> Result<u8, Error> {
    static NEXT: AtomicU8 = AtomicU8::new(0);
    thread_local! { static SUBNET: Cell<Option<u8>> = const { Cell::new(None) }; }
    if let Some(subnet) = SUBNET.get() {
        return Ok(subnet);
    }

    let subnet = NEXT.fetch_add(1, Ordering::Relaxed);
    unshare_network()?;
    run(&[], "tc -V").map_err(|_| Error::Unsupported("`ip` and `tc` are missing; install iproute2"))?;
    run(&[], "ip link set lo up")?;
    run(&[], &format!("ip link add {CLIENTS_BRIDGE} up address {} type bridge", hardware_address(CLIENTS)))?;
    run(&[], &format!("ip address add {}/24 dev {CLIENTS_BRIDGE}", address(subnet, CLIENTS)))?;
    SUBNET.set(Some(subnet));
    Ok(subnet)
}

/// A node's network namespace and its link to the bridge, which are removed on drop.
#[derive(Debug)]
pub struct ThrottledLink {
    subnet: u8,
    node: u8,
    namespace: File,
}

impl ThrottledLink {
    /// Connects a node with a number from 1 to 253. The speed has no limit yet. Fails without iproute2, and without
    /// root or [`allow_networks`].
    pub fn connect(node: u8) -> Result<Self, Error> {
        assert!((1..CLIENTS).contains(&node), "node {node} has no address");
        let subnet = own_subnet()?;
        let thread = fs::read_link("/proc/thread-self").map_err(Error::io("read /proc/thread-self"))?;
        let bridge_tid = thread.file_name().unwrap_or_default().display().to_string();

        // A new thread enters the namespace, so that this one stays with the bridge.
        let create = move || {
            unshare_network()?;
            let mac = hardware_address(node);
            run(&[], &format!("ip link add eth0 address {mac} type veth peer name link{node} netns {bridge_tid}"))?;
            run(&[], &format!("ip address add {}/24 dev eth0", address(subnet, node)))?;
            run(&[], "ip link set eth0 up")?;
            run(&[], "ip link set lo up")?;
            File::open("/proc/thread-self/ns/net").map_err(Error::io("open the network namespace"))
        };
        let namespace = std::thread::spawn(create).join().expect("creating a namespace does not panic")?;

        let link = ThrottledLink { subnet, node, namespace };
        run(&[], &format!("ip link set link{node} master {CLIENTS_BRIDGE} up"))?;
        Ok(link)
    }

    pub fn address(&self) -> Ipv4Addr {
        address(self.subnet, self.node)
    }

    /// Returns the address at which the node reaches the thread that connected it.
    pub fn clients_address(&self) -> Ipv4Addr {
        address(self.subnet, CLIENTS)
    }

    /// Returns the words that run a command behind this link. Its pid stays the same.
    pub fn command_prefix(&self) -> Vec<String> {
        vec!["nsenter".into(), format!("--net=/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd())]
    }

    /// Runs `work` behind this link, in another thread. The sockets that it opens stay there.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> Result<T, Error> + Send) -> Result<T, Error> {
        let enter_and_work = || {
            // SAFETY: a plain system call; it changes what this thread sees, and nothing in memory.
            if unsafe { libc::setns(self.namespace.as_raw_fd(), libc::CLONE_NEWNET) } != 0 {
                return Err(Error::io("enter a network namespace")(io::Error::last_os_error()));
            }
            work()
        };
        let result = std::thread::scope(|scope| scope.spawn(enter_and_work).join());
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Measures the round trip to another node. Fails if a packet is lost.
    pub fn round_trip_to(&self, other: &Self) -> Result<Duration, Error> {
        let failed = || Error::io("measure a round trip");
        let bind = |link: &Self| link.within(|| UdpSocket::bind((link.address(), 0)).map_err(failed()));
        let here = bind(self)?;
        let there = bind(other)?;

        let ping = |_| -> io::Result<Duration> {
            let started = Instant::now();
            for (sender, receiver) in [(&here, &there), (&there, &here)] {
                sender.send_to(&[0], receiver.local_addr()?)?;
                receiver.set_read_timeout(Some(PING_TIMEOUT))?;
                receiver.recv(&mut [0])?;
            }
            Ok(started.elapsed())
        };
        let mut times: Vec<Duration> = (0..PINGS).map(ping).collect::<Result<_, _>>().map_err(failed())?;
        times.sort_unstable();
        Ok(times[PINGS / 2])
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

    /// Silently drops what this node sends to `other`, by giving it a wrong MAC address for that node.
    pub fn drop_packets_to(&self, other: &Self) -> Result<(), Error> {
        let entry = format!("{} lladdr {}", other.address(), hardware_address(NOWHERE));
        run(&self.command_prefix(), &format!("ip neighbour replace {entry} nud permanent dev eth0"))
    }

    /// Undoes every [`drop_packets_to`](Self::drop_packets_to) of this node.
    pub fn heal(&self) -> Result<(), Error> {
        run(&self.command_prefix(), "ip neighbour flush nud permanent dev eth0")
    }

    /// Returns the bytes that the node has sent and those that it has received, by the kernel's counters.
    pub fn traffic(&self) -> Result<(u64, u64), Error> {
        // These are the counters of the bridge's end, which receives what the node sends.
        device_traffic(&format!("link{}", self.node))
    }
}

impl Drop for ThrottledLink {
    fn drop(&mut self) {
        // The kernel destroys a namespace in the background, and the next link may need this name before that.
        let _ = run(&[], &format!("ip link delete link{}", self.node));
    }
}

/// Returns the bytes that a device in the calling thread's namespace has received, and those that it has sent.
fn device_traffic(device: &str) -> Result<(u64, u64), Error> {
    let failed = || Error::io("read the counters of a link");
    let table = fs::read_to_string("/proc/thread-self/net/dev").map_err(failed())?;
    let name = format!("{device}:");
    let counters = table.lines().find_map(|line| line.trim_start().strip_prefix(&name)).unwrap_or_default();

    let counter = |index| counters.split_whitespace().nth(index)?.parse().ok();
    counter(0).zip(counter(8)).ok_or_else(|| failed()(io::ErrorKind::NotFound.into()))
}

fn address(subnet: u8, node: u8) -> Ipv4Addr {
    Ipv4Addr::new(198, 18, subnet, node)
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
    // On Debian, only root has `tc` in its path.
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    mounts::run(Command::new(words[0]).args(&words[1..]).env("PATH", path))
}
