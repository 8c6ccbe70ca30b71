//! Gives clients and servers separate cores, so that an expensive client cannot slow its server down.
//!
//! Embedded systems, the clients of external servers, and crash tests use all cores.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use serde::Serialize;
use walrus_drivers::process::{allowed_cpus, pin_children, set_affinity};

use crate::host::proc;

/// With fewer CPUs, a fixed split would leave one side idle while the other is the bottleneck.
const CPUS_MIN: usize = 4;

/// The numbers of the CPUs on which each side runs.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Split {
    pub clients: Vec<usize>,
    pub servers: Vec<usize>,
}

static SPLIT: OnceLock<Option<Split>> = OnceLock::new();

/// Leaves all CPUs to the clients, because the servers run on other machines. It must precede any [`split`].
pub fn leave_to_clients() {
    assert!(SPLIT.get_or_init(|| None).is_none(), "the cores have been split already");
}

/// Returns this machine's split, or `None` if clients and servers share all CPUs.
pub fn split() -> Option<&'static Split> {
    let split = SPLIT.get_or_init(|| {
        let siblings = |cpu: usize| {
            std::fs::read_to_string(format!("/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list")).ok()
        };
        // A container's CPU quota can be much lower than the number of CPUs that it may use.
        let is_large = std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() >= CPUS_MIN);
        Split::of(&allowed_cpus(), siblings).filter(|_| is_large)
    });
    split.as_ref()
}

impl Split {
    /// Halves the physical cores of the `allowed` CPUs; the servers get an odd one. `siblings` names the CPUs that
    /// share a core with the given one, and those stay together.
    fn of(allowed: &[usize], siblings: impl Fn(usize) -> Option<String>) -> Option<Split> {
        let mut cores: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for &cpu in allowed {
            cores.entry(siblings(cpu).unwrap_or_else(|| cpu.to_string())).or_default().push(cpu);
        }
        let mut cores: Vec<Vec<usize>> = cores.into_values().collect();
        // Neighbouring numbers usually share a cache and a memory controller.
        cores.sort_unstable();
        let (clients, servers) = cores.split_at(cores.len() / 2);
        (!clients.is_empty()).then(|| Split { clients: clients.concat(), servers: servers.concat() })
    }
}

/// Confines all servers that start from now on. They must start confined, because they size their thread pools then.
pub fn pin_servers() {
    if let Some(split) = split() {
        pin_children(&split.servers);
    }
}

/// Confines a running client, including the threads that it starts later.
pub fn pin_client(pid: u32) -> std::io::Result<()> {
    let Some(split) = split() else { return Ok(()) };
    proc::thread_cpu(pid).into_keys().try_for_each(|tid| match set_affinity(tid, &split.clients) {
        Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
        result => result,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowed_cores_are_halved_and_siblings_stay_together() {
        let split = |allowed: &[usize], core: fn(usize) -> usize| {
            Split::of(allowed, |cpu| Some(core(cpu).to_string())).map(|split| (split.clients, split.servers))
        };
        assert_eq!(split(&[0, 1, 2, 3], |cpu| cpu % 2), Some((vec![0, 2], vec![1, 3])));
        assert_eq!(split(&[0, 1, 2, 3, 4, 5], |cpu| cpu / 2), Some((vec![0, 1], vec![2, 3, 4, 5])));
        assert_eq!(split(&[8, 9, 10, 12], |cpu| cpu), Some((vec![8, 9], vec![10, 12])));
        assert_eq!(split(&[0, 1, 2, 3], |_| 0), None, "one core with four threads");
        assert_eq!(Split::of(&[0, 1], |_| None), Some(Split { clients: vec![0], servers: vec![1] }));
    }
}
