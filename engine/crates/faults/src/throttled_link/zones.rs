//! Zones, between which packets have a delay, a speed and a loss. They need no netem, which many kernels lack.
//!
//! Each zone is a bridge with a TAP device, and a thread of this process [routes](super::router) between those. The
//! clients' bridge is that of their zone. Packets within a zone never leave the kernel.

use std::fs::{self, File, OpenOptions};
use std::io::{self, PipeWriter};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use super::router::Router;
use super::{CLIENTS_BRIDGE, ThrottledLink, device_traffic, isolate_network, run};
use crate::Error;

/// The settings of TCP in each namespace.
const TCP_SETTINGS: [(&str, &str); 5] = [
    // A connection carries one buffer per round trip, and Linux's default limit of 4 MiB would be what a long link
    // measures.
    ("tcp_rmem", "4096 131072 33554432"),
    ("tcp_wmem", "4096 131072 33554432"),
    // A follower that pulls is idle between its requests, and would have to grow its window again for each.
    ("tcp_slow_start_after_idle", "0"),
    // The delay changes while connections last, and they must not go by the former one. BBR and CUBIC remember the
    // shortest round trip. Reno does not, and every kernel has it.
    ("tcp_congestion_control", "reno"),
    ("tcp_no_metrics_save", "1"),
];

/// The link between two zones. The default passes everything at once.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ZoneLink {
    /// Each direction adds half of it.
    pub round_trip: Duration,
    /// The speed in each direction, with IP headers. Packets queue for up to 100 ms.
    pub bytes_per_s: Option<u64>,
    /// The share of the packets that is lost in each direction, from 0 to 1.
    pub loss: f64,
}

/// The bytes of the IP packets that have crossed from one zone to another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ZoneTraffic {
    /// From a node to a node.
    pub node_bytes: u64,
    /// From the clients or to them.
    pub client_bytes: u64,
}

/// The zones of the calling thread's network, numbered from 0. On drop, all nodes return to the clients' bridge.
#[derive(Debug)]
pub struct Zones {
    clients_zone: u8,
    router: Arc<Router>,
    /// The router's thread, and the pipe whose end stops it.
    thread: Option<(JoinHandle<()>, PipeWriter)>,
    placed_nodes: Vec<u8>,
    /// The files of the changed settings of TCP, with their former values.
    former_settings: Vec<(File, String)>,
}

impl Zones {
    /// Creates `count` zones without any delay. The clients and all nodes begin in `clients_zone`.
    ///
    /// Fails where [`ThrottledLink::connect`] does, without access to `/dev/net/tun`, and if the thread has zones.
    pub fn create(count: u8, clients_zone: u8) -> Result<Zones, Error> {
        assert!(clients_zone < count, "there is no zone {clients_zone}");
        isolate_network()?;
        let devices = (0..count).map(|zone| open_tap(&format!("uplink{zone}"))).collect::<Result<_, _>>()?;
        let router = Arc::new(Router::new(devices, clients_zone));

        let (stop, stopper) = io::pipe().map_err(Error::io("create a pipe"))?;
        let own_router = Arc::clone(&router);
        let thread = std::thread::Builder::new().name("zone-router".into()).spawn(move || own_router.run(&stop));
        let thread = Some((thread.map_err(Error::io("start the router"))?, stopper));
        let former_settings = tune_tcp()?;
        let zones = Zones { clients_zone, router, thread, placed_nodes: Vec::new(), former_settings };

        for zone in 0..count {
            let bridge = zones.bridge(zone);
            if zone != clients_zone {
                // With ARP, this bridge would answer for the clients' address, and their packets bypass the router.
                run(&[], &format!("ip link add {bridge} up arp off type bridge"))?;
            }
            run(&[], &format!("ip link set uplink{zone} master {bridge} txqueuelen 10000 up"))?;
        }
        zones.update_offload()?;
        Ok(zones)
    }

    /// Moves a node into a zone, and gives it socket buffers for long links.
    pub fn place(&mut self, link: &ThrottledLink, zone: u8) -> Result<(), Error> {
        self.former_settings.extend(link.within(tune_tcp)?);
        self.placed_nodes.push(link.node);
        self.router.state().zone_of[usize::from(link.node)] = zone;
        run(&[], &format!("ip link set link{} master {}", link.node, self.bridge(zone)))
    }

    /// Changes both directions between two zones, for the packets that are sent from now on.
    pub fn set_link(&self, first: u8, second: u8, link: ZoneLink) -> Result<(), Error> {
        for (from, to) in [(first, second), (second, first)] {
            self.router.state().directions[usize::from(from)][usize::from(to)].link = link;
        }
        self.update_offload()
    }

    /// Silently drops all packets between a zone and the others.
    pub fn cut(&self, zone: u8) {
        self.router.state().is_cut[usize::from(zone)] = true;
    }

    /// Undoes [`cut`](Self::cut).
    pub fn restore(&self, zone: u8) {
        self.router.state().is_cut[usize::from(zone)] = false;
    }

    /// Returns the traffic since the zones were created. A packet that was dropped does not count.
    pub fn traffic(&self) -> ZoneTraffic {
        self.router.state().traffic
    }

    /// Returns how many packets have been dropped because the queue of a link with a speed was full.
    pub fn overflows(&self) -> u64 {
        self.router.state().overflows
    }

    /// Returns the bytes that the clients have ever sent to any node, by the kernel's counter.
    pub fn sent_by_clients(&self) -> Result<u64, Error> {
        Ok(device_traffic(CLIENTS_BRIDGE)?.1)
    }

    fn bridge(&self, zone: u8) -> String {
        if zone == self.clients_zone { CLIENTS_BRIDGE.to_owned() } else { format!("zone{zone}") }
    }

    /// Takes unsegmented frames, which costs far less CPU time, from each zone whose links lose nothing. Such a frame
    /// would be lost as a whole.
    fn update_offload(&self) -> Result<(), Error> {
        for (zone, device) in self.router.devices.iter().enumerate() {
            let has_loss = self.router.state().directions[zone].iter().any(|direction| direction.link.loss > 0.0);
            let offloads = if has_loss { 0 } else { libc::TUN_F_CSUM | libc::TUN_F_TSO4 };
            // SAFETY: the argument is a number, and the descriptor is open.
            if unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETOFFLOAD, libc::c_ulong::from(offloads)) } != 0 {
                return Err(Error::io("set the offloads of a TAP device")(io::Error::last_os_error()));
            }
        }
        Ok(())
    }
}

impl Drop for Zones {
    fn drop(&mut self) {
        if let Some((thread, stopper)) = self.thread.take() {
            drop(stopper);
            let _ = thread.join();
        }

        // Closing a TAP device is not enough, because a child that another thread has just forked holds it until its `exec`.
        // The clients' bridge would meanwhile send it the packets for the nodes that were behind it.
        for zone in 0..self.router.devices.len() {
            let _ = run(&[], &format!("ip link delete uplink{zone}"));
        }

        // A link may be gone already, and nothing can be reported here.
        for node in &self.placed_nodes {
            let _ = run(&[], &format!("ip link set link{node} master {CLIENTS_BRIDGE}"));
        }
        for zone in (0..self.router.devices.len() as u8).filter(|zone| *zone != self.clients_zone) {
            let _ = run(&[], &format!("ip link delete {}", self.bridge(zone)));
        }
        for (file, value) in self.former_settings.iter().rev() {
            let _ = file.write_all_at(value.as_bytes(), 0);
        }
    }
}

/// Creates a TAP device, which vanishes when the file is closed.
fn open_tap(name: &str) -> Result<File, Error> {
    let device = OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun");
    let device = device.map_err(|_| {
        Error::Unsupported("/dev/net/tun cannot be opened; give it mode 666, or give the container that device")
    })?;

    // SAFETY: all zeros are a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (place, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *place = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    // SAFETY: the call accesses only the request, whose name ends with a zero.
    if unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } != 0 {
        return Err(Error::io(format!("create the TAP device {name}"))(io::Error::last_os_error()));
    }
    Ok(device)
}

/// Applies [`TCP_SETTINGS`] in the calling thread's namespace. Returns their files with the former values.
fn tune_tcp() -> Result<Vec<(File, String)>, Error> {
    let replace = |(name, value): &(&str, &str)| -> io::Result<(File, String)> {
        let path = format!("/proc/sys/net/ipv4/{name}");
        let former = fs::read_to_string(&path)?;
        let file = OpenOptions::new().write(true).open(&path)?;
        file.write_all_at(value.as_bytes(), 0)?;
        Ok((file, former))
    };
    TCP_SETTINGS.iter().map(replace).collect::<Result<_, _>>().map_err(Error::io("set TCP up for long links"))
}
