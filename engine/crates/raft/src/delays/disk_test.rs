//! Measures how long an fsync takes on a disk that may have nothing else to write.
//!
//! The test has a file of its own. In the Raft log, which has one write in flight, it would delay the real entries.

use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

/// A series of test writes, of which at most one is in flight.
pub(crate) struct DiskTest {
    path: PathBuf,
    /// When the current write began, and the channel for the time at which it ends.
    in_flight: Option<(Instant, oneshot::Receiver<Instant>)>,
    /// The duration of the last write of this series.
    last: Duration,
}

impl DiskTest {
    /// Creates a test that uses a temporary file at `path`.
    pub(crate) fn new(path: PathBuf) -> Self {
        DiskTest { path, in_flight: None, last: Duration::ZERO }
    }

    /// Returns the duration of the last write, or the age of the current one if that is longer. Starts the next write
    /// if `is_wanted`, and otherwise ends the series.
    pub(crate) fn poll(&mut self, is_wanted: bool) -> Duration {
        if let Some((began, ended)) = &mut self.in_flight {
            match ended.try_recv() {
                Err(TryRecvError::Empty) => return self.last.max(began.elapsed()),
                ended => self.last = ended.map_or(Duration::ZERO, |ended| ended - *began),
            }
        }
        self.in_flight = is_wanted.then(|| (Instant::now(), start_write(self.path.clone())));
        if !is_wanted {
            self.last = Duration::ZERO;
        }
        self.last
    }
}

/// Uses a thread of its own, because a runtime waits for its blocking tasks when it stops, and this one may never end.
#[cfg(not(feature = "sim"))]
fn start_write(path: PathBuf) -> oneshot::Receiver<Instant> {
    use std::io::Write;

    let (sender, ended) = oneshot::channel();
    let write = move || {
        let mut file = std::fs::File::create(&path)?;
        std::fs::remove_file(&path)?;
        file.write_all(&[0])?;
        file.sync_data()
    };
    // Errors are ignored. A disk that fails at once is not slow, and the real writes report a full or broken one.
    let _ = std::thread::Builder::new().name("walrus-disk-test".into()).spawn(move || {
        let _ = write();
        let _ = sender.send(Instant::now());
    });
    ended
}

#[cfg(feature = "sim")]
fn start_write(_path: PathBuf) -> oneshot::Receiver<Instant> {
    let (sender, ended) = oneshot::channel();
    tokio::spawn(async move {
        walrus_common::sim::disk_latency::write(3000).await;
        let _ = sender.send(Instant::now());
    });
    ended
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_write_counts_while_it_lasts_and_until_its_series_ends() {
        let dir = tempfile::tempdir().expect("temp dir");
        let mut test = DiskTest::new(dir.path().join("test"));
        let (sender, ended) = oneshot::channel();
        test.in_flight = Some((Instant::now(), ended));
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(test.poll(false), Duration::from_secs(3));
        sender.send(Instant::now()).expect("the test waits");
        assert_eq!(test.poll(true), Duration::from_secs(3));

        test.in_flight.take().expect("the next write has begun").1.await.expect("it ends");
        assert_eq!(dir.path().read_dir().expect("is readable").count(), 0, "it leaves no file");
        assert_eq!(test.poll(false), Duration::ZERO);
        assert!(test.in_flight.is_none());
    }
}
