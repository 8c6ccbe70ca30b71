//! Measures how busy a JVM's just-in-time compiler is. A server counts as warm while its compiler is quiet.

use std::fs;
use std::time::Duration;

use crate::host::proc::{self, ProcessUse};

/// A server is not warm if its compiler uses more than this percentage of the server's CPU time.
pub const BUSY_PCT: f64 = 10.0;

/// A snapshot of the CPU time of each JVM among a server's processes.
#[derive(Debug)]
pub struct Jit(Vec<(u32, Times)>);

#[derive(Debug, Clone, Copy)]
struct Times {
    compiler: Duration,
    process: Duration,
}

impl Jit {
    pub fn start(pids: &[u32]) -> Jit {
        Jit(pids.iter().filter_map(|&pid| Some((pid, Times::read(pid)?))).collect())
    }

    /// Returns the compiler's percentage of the CPU time since the start, on the node where it is highest. Returns
    /// `None` if no JVM is running.
    pub fn busiest_pct(&self) -> Option<f64> {
        let pct = |(pid, before): &(u32, Times)| {
            let now = Times::read(*pid)?;
            let process = now.process.saturating_sub(before.process).as_secs_f64();
            Some((100.0 * now.compiler.saturating_sub(before.compiler).as_secs_f64() / process.max(1e-3)).min(100.0))
        };
        self.0.iter().filter_map(pct).reduce(f64::max)
    }
}

impl Times {
    /// Returns `None` for a process without compiler threads.
    fn read(pid: u32) -> Option<Times> {
        // The kernel truncates names such as `C2 CompilerThread0` to 15 bytes.
        let is_compiler = |tid: &u32| {
            fs::read_to_string(format!("/proc/{pid}/task/{tid}/comm")).is_ok_and(|name| name.contains(" CompilerThre"))
        };
        let compilers = proc::thread_cpu(pid).into_iter().filter(|(tid, _)| is_compiler(tid));
        let compiler = compilers.map(|(_, cpu)| cpu).reduce(|sum, cpu| sum + cpu)?;
        Some(Times { compiler, process: ProcessUse::read(pid).cpu })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_threads_with_a_compilers_name_count() {
        let pids = [std::process::id()];
        assert_eq!(Jit::start(&pids).busiest_pct(), None);
        let compile = move || {
            let jit = Jit::start(&pids);
            let deadline = std::time::Instant::now() + Duration::from_mins(1);
            while jit.busiest_pct().expect("a compiler thread") <= BUSY_PCT {
                assert!(std::time::Instant::now() < deadline);
            }
        };
        let thread = std::thread::Builder::new().name("C2 CompilerThread0".into()).spawn(compile);
        thread.expect("a thread").join().expect("it was busy");
    }
}
