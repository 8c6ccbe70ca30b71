//! Moves a frame that arrives slowly from the request memory to a file, until it is complete.
//!
//! *Invariant:* while request memory is short, no frame keeps a buffer for much longer than [`SLOW_AFTER`] because of its
//! sender. A slow or stalled sender therefore delays only itself.
//!
//! The kernel cannot hold such a frame instead. Its buffers are limited, and on a small node far smaller than a batch.
//! A frame that arrives quickly, or while there is memory to spare, never touches the disk.

use std::fs::{self, File};
use std::future::poll_fn;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use walrus_broker::Broker;
use walrus_common::platform::exec;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_context::memory::{Buffer, LARGE_FRAME_BYTES};

use super::{Channel, Close, End, Event, MEMORY_PAUSE, PendingResponses, Ready, pause_for_memory};
use crate::detect_protocol::Protocol;
use crate::input::STASH_BYTES_MAX;

/// A frame is slow if it, or its latest stride, has been arriving for this long.
pub(super) const SLOW_AFTER: Duration = Duration::from_millis(100);

impl<O: PendingResponses> Channel<O> {
    /// Returns true if a partial frame holds a buffer while the connection waits for its client.
    pub(super) fn holds_partial_frame(&self) -> bool {
        !self.serving && self.frame.is_some() && self.input.holds_memory() && self.input.needs_buffer(self.missing)
    }

    /// Returns true if a slow frame holds memory that another large frame would have to wait for.
    pub(super) fn must_spool(&self) -> bool {
        let buffers = &self.memory.buffers;
        self.holds_partial_frame()
            && (buffers.is_overdrawn() || !buffers.has_spare(*LARGE_FRAME_BYTES.end()))
            && self.frame.is_some_and(|frame| frame.age() >= SLOW_AFTER)
    }

    /// Receives the rest of the partial frame into a file, and loads the whole frame once it is complete.
    pub(super) async fn spool(&mut self, mut stopping: Pin<&mut impl Future<Output = ()>>) -> Result<Event, Close> {
        let begin = self.input.bytes().len();
        let mut end = begin + self.missing;
        // Even a small frame counts as a large one, which also limits the number of open files.
        let reserved = self.memory.spooled.try_reserve(end.max(*LARGE_FRAME_BYTES.end()));
        let _reservation = reserved.ok_or_else(|| overloaded("so do too many others"))?;

        let (broker, unloaded) = (Arc::clone(&self.broker), self.input.unload());
        let mut file = self.on_disk(move || write(create(&broker)?, unloaded.bytes())).await?;

        let mut received = begin;
        while received < end {
            let mut chunk = vec![0; STASH_BYTES_MAX.min(end - received)];
            let mut filled = 0;
            while filled < chunk.len() {
                if poll_fn(|cx| self.poll_readable(cx, stopping.as_mut(), &mut false)).await? == Ready::Stop {
                    return Ok(Event::End(End::Stop));
                }
                let bytes = match self.stream.try_read(&mut chunk[filled..]) {
                    Ok(0) => return Ok(Event::End(End::Client)),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                    read => read?,
                };
                self.broker.counters.bytes_in.fetch_add(bytes as u64, Ordering::Relaxed);

                // The length of a line is only a guess, and its client sends nothing more until it has the reply.
                if self.protocol == Protocol::Lines && chunk[filled..filled + bytes].contains(&b'\n') {
                    chunk.truncate(filled + bytes);
                    end = received + chunk.len();
                }
                filled += bytes;
            }

            received += filled;
            self.frame.iter_mut().for_each(|frame| frame.advance(received));
            file = self.on_disk(move || write(file, &chunk)).await?;
        }

        let mut buffer = self.wait_for_buffer(end).await?;
        let buffer = self.on_disk(move || file.read_exact_at(&mut buffer, 0).map(|()| buffer)).await?;
        self.input.load(buffer);
        Ok(Event::Data { bytes: end - begin })
    }

    /// Waits for the buffer of a complete frame, which may use the whole budget because it is handled at once.
    async fn wait_for_buffer(&mut self, bytes: usize) -> Result<Buffer, Close> {
        loop {
            self.reset_frame_timer();
            let buffers = &self.memory.buffers;
            if let Some(buffer) = buffers.try_take_exact(bytes).or_else(|| buffers.try_take_overdraft(bytes)) {
                return Ok(buffer);
            }
            self.send_while(Box::pin(pause_for_memory(MEMORY_PAUSE))).await?;
        }
    }

    /// Runs file I/O on another thread, so that a stalled disk blocks no other connection.
    async fn on_disk<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Close> {
        let result = self.send_while(exec::spawn_blocking(work)).await?.map_err(|_| Close::Io)?;
        result.map_err(|error| overloaded(&format!("its disk cannot hold the request: {error}")))
    }
}

/// Creates a file without a name, so that it disappears with its connection.
fn create(broker: &Broker) -> io::Result<File> {
    static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

    // Count all files at their final size, or many would pass this check together and then fill the disk. They leave at
    // least half of the space to records, and all of the reserve.
    if broker.memory.spooled.used() as u64 > broker.log.store().available_bytes() / 2 {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let path =
        broker.context.config.data_dir.join(format!("request-{}.tmp", NEXT_NUMBER.fetch_add(1, Ordering::Relaxed)));
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(&path).map(|()| file)
}

fn write(mut file: File, bytes: &[u8]) -> io::Result<File> {
    file.write_all(bytes).map(|()| file)
}

fn overloaded(cause: &str) -> Close {
    let text =
        format!("the request arrives slowly while the node is short of request memory, and {cause}; send it again");
    Close::Rejected(BrokerError::new(ErrorKind::Overloaded, text))
}
