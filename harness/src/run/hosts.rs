//! The disks, links, zones and memory that a case gives its nodes.
//!
//! Disks and links are throttled only from the first send to the end of the measurement. Starting, warming up and
//! verifying run at the speed of the machine. A memory limit always applies.

use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use walrus_drivers::Host;
use walrus_faults::{MemoryLimit, ThrottledDisk, ThrottledLink};

use super::zones::{CaseZones, Counters};
use crate::error::{RunError, check_stop};
use crate::host::Throttle;
use crate::host::mount::free_bytes;
use crate::results::case::{Case, Kind};
use crate::results::csv::{NodeRow, SummaryRow};

/// The links are idle in a second in which they carry less than this for each node.
const IDLE_BYTES: u64 = 100_000;
const IDLE_TIMEOUT: Duration = Duration::from_mins(2);

/// The hardware of all nodes, which is removed on drop, except for the links. Servers with a disk must have exited
/// by then.
#[derive(Debug)]
pub struct Hosts<'a> {
    case: &'a Case,
    /// Each list is empty, or has one item for each node.
    disks: Vec<ThrottledDisk>,
    links: Vec<Rc<ThrottledLink>>,
    memory: Rc<[MemoryLimit]>,
    zones: Option<CaseZones<'a>>,
    /// The free space of a disk before the servers started.
    empty_bytes: u64,
}

impl<'a> Hosts<'a> {
    /// Fails if this machine cannot give a node the case's hardware. Otherwise moves the calling thread into the
    /// namespaces that the hardware needs.
    ///
    /// The main thread must call this before it starts any server. All servers are forked by one thread, which keeps
    /// the namespaces that the main thread had when it started the first.
    pub fn prepare(case: &Case, dir: &Path) -> Result<(), walrus_faults::Error> {
        let attempt = || {
            if let Some(bytes_per_s) = case.disk_bytes_per_s {
                ThrottledDisk::mount(dir, 16 << 20, 1 << 20)?.set_speed(bytes_per_s)?;
            }
            if case.has_links() {
                let link = Rc::new(ThrottledLink::connect(1)?);
                case.link_bytes_per_s.map_or(Ok(()), |bytes_per_s| link.set_speed(bytes_per_s))?;
                CaseZones::create(case, &[link])?;
            }
            Ok::<_, walrus_faults::Error>(())
        };
        // A failure halfway could leave the thread without loopback, so another thread tries first.
        std::thread::scope(|scope| scope.spawn(attempt).join()).expect("the attempt does not panic")?;

        if case.disk_bytes_per_s.is_some() {
            walrus_faults::isolate_mounts()?;
        }
        if case.has_links() {
            walrus_faults::isolate_network()?;
        }
        Ok(())
    }

    /// Models no hardware, for nodes that run on other machines.
    pub(super) fn none(case: &'a Case) -> Hosts<'a> {
        Hosts { case, disks: Vec::new(), links: Vec::new(), memory: Rc::default(), zones: None, empty_bytes: 0 }
    }

    /// Creates the case's hardware, if it has any. The disks are mounted in `dir`. The links come from `links`,
    /// to which it adds those that are missing.
    pub(super) fn create(
        case: &'a Case,
        dir: &Path,
        links: &mut Vec<Rc<ThrottledLink>>,
    ) -> Result<Hosts<'a>, RunError> {
        let nodes = 1..=case.all_nodes();
        let memory = nodes.clone().filter_map(|_| case.memory_bytes.map(MemoryLimit::new)).collect::<Result<_, _>>()?;
        let mut hosts = Hosts { memory, ..Hosts::none(case) };

        if let Some((bytes, dirty_bytes)) = case.disk_sizes() {
            // Beyond the machine's own limit, one node's dirty pages would slow the others.
            let share_bytes = Throttle::read().point_bytes / u64::from(case.all_nodes());
            let dirty_bytes = dirty_bytes.min(share_bytes);
            for node in nodes {
                let at = dir.join(format!("disk{node}"));
                std::fs::create_dir(&at)?;
                hosts.disks.push(ThrottledDisk::mount(&at, bytes, dirty_bytes)?);
                hosts.empty_bytes = free_bytes(&at).unwrap_or(0);
            }
        }

        if case.has_links() {
            let count = case.all_nodes() as usize;
            for node in links.len() + 1..=count {
                links.push(Rc::new(ThrottledLink::connect(node as u8)?));
            }
            hosts.links = links[..count].to_vec();
            hosts.zones = CaseZones::create(case, &hosts.links)?;
        }
        Ok(hosts)
    }

    pub(super) fn zones(&self) -> Option<&CaseZones<'a>> {
        self.zones.as_ref()
    }

    /// Records the round trips between the zones, if there are any. The links must be idle.
    pub(super) fn check_round_trips(&self, row: &mut SummaryRow) -> Result<(), RunError> {
        self.zones().map_or(Ok(()), |zones| zones.check_round_trips(&self.links, row))
    }

    fn each(&self) -> impl Iterator<Item = (Option<&ThrottledDisk>, Option<&ThrottledLink>)> {
        (0..self.disks.len().max(self.links.len()))
            .map(|index| (self.disks.get(index), self.links.get(index).map(Rc::as_ref)))
    }

    /// Describes the hosts to a driver.
    pub(super) fn describe(&self) -> Vec<Host> {
        let host = |(node, (disk, link)): (u32, (Option<&ThrottledDisk>, Option<&ThrottledLink>))| {
            let prefixes = [disk.map(ThrottledDisk::command_prefix), link.map(ThrottledLink::command_prefix)];
            Host {
                address: link.map_or(Host::default().address, ThrottledLink::address),
                command_prefix: prefixes.into_iter().flatten().flatten().collect(),
                disk: disk.map(|disk| disk.path().to_owned()),
                rack: self.case.zone_of(node).map(Into::into),
                // Most of what a quiet Kafka writes is its metadata.
                is_metadata_on_disk: self.case.kind == Kind::Wear,
                ssh: None,
            }
        };
        // A case with a memory limit has no disks or links.
        let limited = |limit: &MemoryLimit| Host { command_prefix: limit.command_prefix(), ..Host::default() };
        (1..).zip(self.each()).map(host).chain(self.memory.iter().map(limited)).collect()
    }

    pub(super) fn memory(&self) -> Rc<[MemoryLimit]> {
        Rc::clone(&self.memory)
    }

    /// Returns true if a run has ended with `error` because of its memory limit. Either the kernel has killed a server,
    /// or the server has exited and blames the memory in its last messages, which the error quotes.
    pub(super) fn ran_out_of_memory(&self, error: &RunError) -> bool {
        let text = error.to_string().to_lowercase();
        let has_given_up = text.split_once("server exited").is_some_and(|(_, log)| log.contains("memory"));
        self.memory.iter().any(|limit| limit.has_killed() || has_given_up)
    }

    /// Gives all disks, links and zones the limits of the case. Returns what [`Hosts::account`] needs after the load.
    pub(super) fn throttle(&self) -> Result<Option<Counters>, RunError> {
        if let Some(bytes_per_s) = self.case.disk_bytes_per_s {
            self.disks.iter().try_for_each(|disk| disk.set_speed(bytes_per_s))?;
        }
        if let Some(bytes_per_s) = self.case.link_bytes_per_s {
            self.links.iter().try_for_each(|link| link.set_speed(bytes_per_s))?;
        }
        let Some(zones) = self.zones() else { return Ok(None) };
        zones.throttle()?;
        zones.counters().map(Some)
    }

    /// Records the traffic between the zones, if there are any, for a load of `payload_bytes`.
    pub(super) fn account(
        &self,
        before: Option<Counters>,
        payload_bytes: u64,
        row: &mut SummaryRow,
    ) -> Result<(), RunError> {
        self.zones().zip(before).map_or(Ok(()), |(zones, before)| zones.account(before, payload_bytes, row))
    }

    pub(super) fn slow_disk(&self, node: u32, bytes_per_s: u64) -> Result<(), RunError> {
        Ok(self.disks[node as usize - 1].set_speed(bytes_per_s)?)
    }

    pub(super) fn lift_limits(&self) -> Result<(), RunError> {
        self.disks.iter().try_for_each(ThrottledDisk::lift_limits)?;
        if self.case.link_bytes_per_s.is_some() {
            self.links.iter().try_for_each(|link| link.lift_limit())?;
        }
        Ok(self.zones().map_or(Ok(()), CaseZones::lift_limits)?)
    }

    /// Reads the kernel's counters of each node.
    pub(super) fn counters(&self, run_id: &str, t_ms: u64) -> Result<Vec<NodeRow>, RunError> {
        let mut rows = Vec::new();
        for (node, (disk, link)) in (1..).zip(self.each()) {
            let (link_sent_bytes, link_received_bytes) = link.map(ThrottledLink::traffic).transpose()?.unzip();
            rows.push(NodeRow {
                run_id: run_id.to_owned(),
                t_ms,
                node,
                disk_written_bytes: disk.map(ThrottledDisk::written_bytes).transpose()?,
                disk_used_bytes: disk.and_then(|disk| Some(self.empty_bytes.saturating_sub(free_bytes(disk.path())?))),
                link_sent_bytes,
                link_received_bytes,
            });
        }
        Ok(rows)
    }

    /// Returns the bytes that all disks together have written.
    pub(super) fn written_bytes(&self) -> Result<u64, RunError> {
        self.disks.iter().map(|disk| Ok(disk.written_bytes()?)).sum()
    }

    /// Returns the bytes that all nodes together have sent.
    pub(super) fn sent_bytes(&self) -> Result<u64, RunError> {
        self.links.iter().map(|link| Ok(link.traffic()?.0)).sum()
    }

    /// Waits until followers have caught up and moves have ended, whose bytes would otherwise count as those of a read.
    pub(super) fn await_idle_links(&self) -> Result<(), RunError> {
        let deadline = Instant::now() + IDLE_TIMEOUT;
        while Instant::now() < deadline {
            check_stop()?;
            let before = self.sent_bytes()?;
            std::thread::sleep(Duration::from_secs(1));
            if self.sent_bytes()? - before < IDLE_BYTES * self.links.len() as u64 {
                return Ok(());
            }
        }
        Err(RunError::System(format!("the links were still busy {IDLE_TIMEOUT:?} after the last write")))
    }
}
