//! Measures how busy a JVM's just-in-time compiler is. A server counts as warm while its compiler is quiet.

use std::fs;
use std::time::Duration;

use crate::host::proc;
use crate::host::query::Counters;

/// A server is not warm if its compiler uses more than this percentage of the server's CPU time.
pub const BUSY_PCT: f64 = 10.0;

/// Returns the compiler's percentage of the CPU time between two readings of a server's processes, on the node where it
/// is highest. Returns `None` if no JVM is running.
pub fn busiest_pct(before: &[Counters], after: &[Counters]) -> Option<f64> {
    let pct = |(before, after): (&Counters, &Counters)| {
        let compiler = after.compiler_cpu?.saturating_sub(before.compiler_cpu?).as_secs_f64();
        let process = after.usage.cpu.saturating_sub(before.usage.cpu).as_secs_f64();
        Some((100.0 * compiler / process.max(1e-3)).min(100.0))
    };
    before.iter().zip(after).filter_map(pct).reduce(f64::max)
}

/// Returns the CPU time of a process's compiler threads, or `None` if it has none.
pub(super) fn compiler_cpu(pid: u32) -> Option<Duration> {
    // The kernel truncates names such as `C2 CompilerThread0` to 15 bytes.
    let is_compiler = |tid: &u32| {
        fs::read_to_string(format!("/proc/{pid}/task/{tid}/comm")).is_ok_and(|name| name.contains(" CompilerThre"))
    };
    let compilers = proc::thread_cpu(pid).into_iter().filter(|(tid, _)| is_compiler(tid));
    compilers.map(|(_, cpu)| cpu).reduce(|sum, cpu| sum + cpu)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_threads_with_a_compilers_name_count() {
        let read = || Counters::read(&[walrus_drivers::Process::local(std::process::id())]).expect("counters");
        assert_eq!(busiest_pct(&read(), &read()), None);
        let compile = move || {
            // Only work makes the thread busy, and `eventually` sleeps between its attempts.
            walrus_wait::eventually("the thread counts as busy", || {
                let before = read();
                (0..1000).any(|_| busiest_pct(&before, &read()).expect("a compiler thread") > BUSY_PCT)
            });
        };
        let thread = std::thread::Builder::new().name("C2 CompilerThread0".into()).spawn(compile);
        thread.expect("a thread").join().expect("it was busy");
    }
}
