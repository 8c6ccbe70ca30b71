//! Writes the log to stderr without ever blocking the thread that logs.
//!
//! In a container, stderr is a pipe, which fills up while the runtime restarts or its log driver is stuck. Lines are
//! therefore queued, and one thread writes them. When the queue is full, new lines are dropped and counted.
//!
//! `tracing-appender` does much the same, but limits its queue in lines instead of bytes, and reports a full queue at
//! exit on stdout, which is often the same pipe.

mod once_per_minute;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tracing_subscriber::EnvFilter;

pub use self::once_per_minute::OncePerMinute;

/// Maximum size of the queued lines, which is enough for about 5,000. The writer thread may hold the same amount again
/// while it writes.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// How long an exiting process or a panicking thread waits for its last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static STDERR: Queue = Queue::new();

/// Starts the thread that writes to stderr, and sends the events that pass `filter` and all panics through it. Call it
/// once, and call [`flush`] before the process exits.
pub fn start(filter: &str) -> io::Result<()> {
    std::thread::Builder::new().name("walrus-stderr".into()).spawn(|| {
        let mut reported = 0;
        loop {
            // Report dropped lines only after a successful write. While stderr rejects lines, the warning would be
            // dropped too, which would cause another warning, and so on forever.
            if STDERR.write_next(&mut io::stderr()) && dropped_lines() > reported {
                let lines = dropped_lines() - reported;
                reported += lines;
                tracing::warn!(lines, "dropped log lines, because stderr did not accept them");
            }
        }
    })?;
    let colours = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    // The Avro library warns of each oddity in a schema and quotes it, so any producer could flood the log.
    let filter = EnvFilter::new(filter).add_directive("apache_avro=off".parse().expect("the directive is valid"));
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(colours).with_writer(|| &STDERR).init();
    // Replace the default panic hook. It locks stderr, so a panicking thread would block for as long as the writer
    // thread is stuck.
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let backtrace = Some(Backtrace::capture()).filter(|trace| trace.status() == BacktraceStatus::Captured);
        let backtrace = backtrace.map_or_default(|trace| format!("\n{trace}"));
        let name = thread.name().unwrap_or("<unnamed>");
        STDERR.push(format!("thread '{name}' {panic}{backtrace}\n").as_bytes());
        // The process may abort next.
        flush();
    }));
    Ok(())
}

/// Ends the log with the reason why the process exits, whatever the log level, and even if the queue is full.
///
/// Later lines are discarded. Tasks may run until the process exits, and their lines would hide the reason.
pub fn print_last(line: &str) {
    STDERR.close_with(format!("{line}\n").as_bytes());
}

/// Waits until the queued lines are written, but no longer than two seconds.
pub fn flush() {
    STDERR.flush_within(FLUSH_TIMEOUT);
}

/// Returns how many lines this process has dropped.
pub fn dropped_lines() -> u64 {
    STDERR.dropped.load(Ordering::Relaxed)
}

struct Queue {
    state: Mutex<State>,
    /// Signalled when a line is queued, and when the writer has finished with the lines that it took.
    changed: Condvar,
    dropped: AtomicU64,
}

struct State {
    lines: Vec<u8>,
    is_writing: bool,
    is_closed: bool,
}

impl Queue {
    const fn new() -> Self {
        let state = Mutex::new(State { lines: Vec::new(), is_writing: false, is_closed: false });
        Queue { state, changed: Condvar::new(), dropped: AtomicU64::new(0) }
    }

    fn push(&self, line: &[u8]) {
        let mut state = self.state.lock();
        if state.is_closed {
            return;
        }
        if state.lines.len() + line.len() > QUEUE_BYTES_MAX {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        state.lines.extend_from_slice(line);
        self.changed.notify_all();
    }

    fn close_with(&self, line: &[u8]) {
        let mut state = self.state.lock();
        state.lines.extend_from_slice(line);
        state.is_closed = true;
        self.changed.notify_all();
    }

    /// Waits for lines and writes them. Returns true if `output` accepted the last one.
    fn write_next(&self, output: &mut impl Write) -> bool {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.lines.is_empty());
        let lines = std::mem::take(&mut state.lines);
        state.is_writing = true;
        drop(state);
        let mut is_accepted = false;
        // Write each line separately. Only small writes to a pipe are atomic, so a large one could be interleaved with
        // the output of other processes.
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            is_accepted = output.write_all(line).is_ok();
            self.dropped.fetch_add(u64::from(!is_accepted), Ordering::Relaxed);
        }
        self.state.lock().is_writing = false;
        self.changed.notify_all();
        is_accepted
    }

    /// Returns false if lines are still unwritten after `timeout`.
    fn flush_within(&self, timeout: Duration) -> bool {
        let is_pending = |state: &mut State| state.is_writing || !state.lines.is_empty();
        !self.changed.wait_while_for(&mut self.state.lock(), is_pending, timeout).timed_out()
    }
}

/// The formatter writes each event with one call, so an event is queued or dropped as a whole.
impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_whole_lines_and_keeps_the_oldest() {
        let queue = Queue::new();
        let line = |number: usize| format!("{number:1023}\n");
        (0..1030).for_each(|number| queue.push(line(number).as_bytes()));
        assert_eq!(queue.dropped.load(Ordering::Relaxed), 6);
        assert!(!queue.flush_within(Duration::from_millis(1)));
        let mut written = Vec::new();
        assert!(queue.write_next(&mut written));
        assert!(written == (0..1024).map(line).collect::<String>().into_bytes());
        assert!(queue.flush_within(Duration::from_millis(1)));
    }

    #[test]
    fn the_last_line_fits_into_a_full_queue_and_nothing_follows_it() {
        let queue = Queue::new();
        queue.push(&vec![b'\n'; QUEUE_BYTES_MAX]);
        queue.close_with(b"the reason\n");
        let mut written = Vec::new();
        assert!(queue.write_next(&mut written) && written.ends_with(b"\nthe reason\n"));

        queue.push(b"a task that still runs\n");
        assert!(queue.state.lock().lines.is_empty());
    }

    #[test]
    fn lines_that_the_output_rejects_are_counted() {
        let queue = Queue::new();
        queue.push(b"one\ntwo\nthree\n");
        let mut small = [0; 4];
        assert!(!queue.write_next(&mut &mut small[..]));
        assert_eq!((&small, queue.dropped.load(Ordering::Relaxed)), (b"one\n", 2));
    }
}
