//! A simulated disk: real files in memory, plus a record of what has been fsynced.
//!
//! A process crash loses nothing. A power failure loses a random subset of the unsynced pages of each segment file.
//! Other files (metadata, fences, journals) are fsynced on every write, so their loss is not simulated.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use walrus_common::platform::disk::{Disk, RealDisk};
use walrus_common::sim;
use walrus_common::sim::disk_latency::{DiskTime, Pace};
use walrus_common::sim::{fence_check, random, trace};
use walrus_common::types::PartitionId;
use walrus_metadata::sim::replicas;
use walrus_store::format::DATA_START;

use crate::cluster::FLUSH_INTERVAL_MS;

const PAGE: usize = 4096;
/// After this long without a write, a replica must have been fsynced and have a clean marker. A power failure must then
/// not make it suspect.
const CLEAN_AFTER: Duration = Duration::from_millis(3 * FLUSH_INTERVAL_MS);

/// The disk of one machine.
#[derive(Debug)]
pub struct SimDisk {
    node: u64,
    /// The latency model.
    pub time: DiskTime,
    state: Mutex<State>,
}

/// A temporary disk fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DiskFault {
    #[default]
    None,
    /// Some reads fail.
    Reads,
    /// All reads fail.
    Unreadable,
    /// Some writes and fsyncs fail without storing their data.
    Writes,
    /// Space reservations fail with `ENOSPC`.
    Full,
    /// Every write is slow.
    Slow,
    /// No I/O completes. Pending writes complete after the fault, if the process is still alive.
    Stalled,
    /// Only the data that a node waits for becomes durable. A power failure loses all the rest.
    Lazy,
}

#[derive(Debug, Default)]
struct State {
    fault: DiskFault,
    boots: u64,
    /// The name of the current incarnation's directory. Empty for the first incarnation.
    dir: OsString,
    /// The durable contents of each segment file, by name.
    flushed: BTreeMap<String, Vec<u8>>,
    /// The time of the last record write to each segment file, by name.
    written: BTreeMap<String, Duration>,
    /// The time of the last process start or change of fault.
    stable_since: Duration,
    /// Partitions of which the machine may have lost acknowledged records in a power failure.
    possibly_lost: BTreeSet<PartitionId>,
    /// The time of the last power failure, until the node has had time to recover from it.
    power_lost: Option<Duration>,
}

impl SimDisk {
    pub fn new(node: u64) -> Self {
        SimDisk { node, time: DiskTime::default(), state: Mutex::default() }
    }

    /// Copies the data directory as the next incarnation will find it, dropping unsynced pages if `power_lost` is set.
    /// Any remaining I/O of the old incarnation goes to the old directory.
    pub fn carry_over(&self, from: &Path, to: &Path, power_lost: bool) -> io::Result<()> {
        let mut state = self.lock();
        state.boots += u64::from(power_lost);
        state.dir = to.file_name().unwrap_or_default().to_owned();
        if power_lost {
            state.record_possible_losses();
            // A replica that is part of a recovery may not have a clean marker yet.
            state.possibly_lost.extend(fence_check::in_recovery(std::ptr::from_ref(self).addr()));
            state.power_lost = Some(sim::elapsed());
        }
        copy_dir(from, to, &mut |path, bytes| {
            if !power_lost || path.extension().is_none_or(|extension| extension != "seg") {
                return bytes;
            }
            let flushed = path.file_name().and_then(|name| state.flushed.get(&*name.to_string_lossy()));
            let flushed = flushed.map_or(&[][..], Vec::as_slice);
            if state.fault == DiskFault::Lazy { flushed.to_vec() } else { survivors(flushed, &bytes) }
        })?;
        if power_lost {
            // Everything that survived is now durable.
            state.flushed.clear();
            // A new disk may not have this directory yet.
            for entry in fs::read_dir(to.join("segments")).into_iter().flatten() {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();
                state.flushed.insert(name, fs::read(entry.path())?);
            }
        }
        Ok(())
    }

    /// Returns the partitions of which this disk may have lost records in a power failure.
    pub fn possibly_lost(&self) -> BTreeSet<PartitionId> {
        self.lock().possibly_lost.clone()
    }

    /// Records that a segment of the partition now has a leader. Nodes persist the next segment ahead of time. After a
    /// power failure, a node cannot tell that it never had records of that segment until the leader confirms it.
    pub fn record_led(&self, topic: PartitionId) {
        let mut state = self.lock();
        let is_up = state.power_lost.is_some_and(|lost| state.stable_since > lost);
        if is_up && sim::elapsed().saturating_sub(state.stable_since) >= CLEAN_AFTER {
            state.power_lost = None;
        }
        if state.power_lost.is_some() {
            state.possibly_lost.insert(topic);
        }
    }

    /// Sets the current fault, which persists across restarts.
    pub fn set_fault(&self, fault: DiskFault) {
        let mut state = self.lock();
        (state.fault, state.stable_since) = (fault, sim::elapsed());
        drop(state);
        self.time.set(match fault {
            DiskFault::Stalled => Pace::Hanging,
            DiskFault::Slow => Pace::Slow,
            DiskFault::Lazy => Pace::Lazy,
            _ => Pace::Usual,
        });
    }

    /// Attaches the disk to a new incarnation.
    pub fn begin_incarnation(&self) {
        self.lock().stable_since = sim::elapsed();
        self.time.plug_in();
    }

    /// Returns true if a fault is active.
    pub fn has_fault(&self) -> bool {
        self.lock().fault != DiskFault::None
    }

    /// Fails one call in three with `EIO` while the given fault is active.
    fn may_fail(&self, fault: DiskFault) -> io::Result<()> {
        if self.lock().fault == fault && random::next().is_multiple_of(3) {
            trace::note(format!("n{}", self.node), format!("the disk fails: {fault:?}"));
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Returns a file's contents after a power failure: each unsynced page survives with probability 1/2.
fn survivors(flushed: &[u8], written: &[u8]) -> Vec<u8> {
    let mut bytes = flushed.to_vec();
    // An unsynced change of the length may be lost too.
    let length = if random::next().is_multiple_of(2) { written.len() } else { flushed.len() };
    bytes.resize(length, 0);
    for (page, new) in bytes.chunks_mut(PAGE).zip(written.chunks(PAGE)) {
        let common = page.len().min(new.len());
        if page[..common] != new[..common] && random::next().is_multiple_of(2) {
            page[..common].copy_from_slice(&new[..common]);
        }
    }
    bytes
}

/// Copies a directory, and lets `content` change each file.
pub fn copy_dir(from: &Path, to: &Path, content: &mut impl FnMut(&Path, Vec<u8>) -> Vec<u8>) -> io::Result<()> {
    fs::create_dir_all(to)?;
    // Sort the names, because directory order is not deterministic.
    let mut names: Vec<_> =
        fs::read_dir(from)?.map(|entry| entry.map(|entry| entry.file_name())).collect::<Result<_, _>>()?;
    names.sort();
    for name in names {
        let (from, to) = (from.join(&name), to.join(&name));
        if from.is_dir() {
            copy_dir(&from, &to, content)?;
        } else {
            fs::write(&to, content(&from, fs::read(&from)?))?;
            // Otherwise the store would scan every open segment after a clean shutdown too.
            File::open(&to)?.set_modified(fs::metadata(&from)?.modified()?)?;
        }
    }
    Ok(())
}

impl State {
    /// Records which partitions may lose records if the power fails now.
    fn record_possible_losses(&mut self) {
        // A faulty disk may have written no clean marker since the fault began.
        let end = if self.fault == DiskFault::None { sim::elapsed() } else { self.stable_since };
        let fresh = self
            .written
            .iter()
            .filter(|(_, written)| end.saturating_sub(self.stable_since.max(**written)) < CLEAN_AFTER);
        self.possibly_lost.extend(
            fresh.filter_map(|(name, _)| u64::from_str_radix(name.split('-').next()?, 16).ok().map(PartitionId)),
        );
        self.possibly_lost.extend(replicas::not_led_since(end.saturating_sub(CLEAN_AFTER)));
    }

    /// Returns the name of an open file, or `None` if it belongs to a crashed incarnation, whose late fsyncs must have
    /// no effect.
    fn name_of(&self, file: &File) -> io::Result<Option<String>> {
        let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        let is_current = self.dir.is_empty() || path.components().any(|part| part.as_os_str() == self.dir);
        Ok(is_current.then(|| path.file_name().unwrap_or_default().to_string_lossy().into_owned()))
    }
}

/// Returns the bytes of a file, which may be open only for writing. An error would pass for a fault of the disk, which
/// the node tolerates, and so silently switch off whatever depends on the file.
fn contents(file: &File) -> Vec<u8> {
    fs::read(format!("/proc/self/fd/{}", file.as_raw_fd())).expect("an open file can be read")
}

impl Disk for SimDisk {
    fn write(&self, file: &File, position: u64, pieces: &mut [IoSlice<'_>], synced: bool) -> io::Result<()> {
        let bytes: Vec<u8> = pieces.iter().flat_map(|piece| piece.iter().copied()).collect();
        trace::event("write", &[self.node, position, u64::from(synced)], &bytes);
        self.may_fail(DiskFault::Writes)?;
        file.write_all_at(&bytes, position)?;
        let mut state = self.lock();
        let Some(name) = state.name_of(file)? else { return Ok(()) };
        if position == 0 && file.metadata()?.nlink() > 1 {
            // This is the header of a reused file, whose old bytes are durable under the segment's name too.
            let reused = Path::new(&name).with_extension("reused");
            if let Some(old) = state.flushed.remove(&*reused.to_string_lossy()) {
                trace::note(format!("n{}", self.node), format!("{name} reuses an expired file"));
                state.flushed.insert(name.clone(), old);
            }
        }
        if position >= DATA_START {
            state.written.insert(name.clone(), sim::elapsed());
        }
        if synced {
            let flushed = state.flushed.entry(name).or_default();
            let (start, end) = (position as usize, position as usize + bytes.len());
            flushed.resize(flushed.len().max(end), 0);
            flushed[start..end].copy_from_slice(&bytes);
        }
        Ok(())
    }

    fn flush(&self, file: &File) -> io::Result<()> {
        trace::event("flush", &[self.node], &[]);
        self.may_fail(DiskFault::Writes)?;
        let bytes = contents(file);
        let mut state = self.lock();
        if let Some(name) = state.name_of(file)? {
            state.flushed.insert(name, bytes);
        }
        Ok(())
    }

    fn flush_up_to(&self, file: &File, end: u64) -> io::Result<()> {
        trace::event("flush", &[self.node, end], &[]);
        self.may_fail(DiskFault::Writes)?;
        let mut state = self.lock();
        let Some(name) = state.name_of(file)? else { return Ok(()) };
        let (flushed, end) = (state.flushed.entry(name).or_default(), end.min(file.metadata()?.len()) as usize);
        flushed.resize(flushed.len().max(end), 0);
        file.read_exact_at(&mut flushed[..end], 0)
    }

    fn reserve(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        if self.lock().fault == DiskFault::Full {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        RealDisk.reserve(file, position, length)
    }

    fn start_writeback(&self, _file: &File, _position: u64, _length: u64) -> io::Result<()> {
        Ok(())
    }

    /// Makes nothing durable, so that a store that relied on it would lose records.
    fn wait_for_writeback(&self, _file: &File, _position: u64, _length: u64) -> io::Result<()> {
        self.may_fail(DiskFault::Writes)
    }

    fn read(&self, file: &File, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.may_fail(DiskFault::Reads)?;
        if self.lock().fault == DiskFault::Unreadable {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        RealDisk.read(file, position, buffer)
    }

    fn read_cached(&self, file: &File, position: u64, length: usize) -> Option<Vec<u8>> {
        // Some reads miss the cache, so that both read paths run.
        let is_cached = self.lock().fault != DiskFault::Stalled && !random::next().is_multiple_of(4);
        is_cached.then(|| self.read_new(file, position, length).ok())?
    }

    /// A few ranges count as evicted, so that the loans of a leader's batches lapse.
    fn is_cached(&self, _file: &File, _position: u64, _length: usize) -> bool {
        let is_cached = !random::next().is_multiple_of(16);
        trace::event("cached", &[self.node, u64::from(is_cached)], &[]);
        is_cached
    }

    fn prepare_overwrite(&self, file: &File) -> bool {
        self.flush(file).is_ok()
    }

    /// Even machines lose only their volume in a power failure, and mount it again without a reboot.
    fn boot_id(&self) -> String {
        let boots = if self.node.is_multiple_of(2) { 0 } else { self.lock().boots };
        format!("boot {boots} of machine {}", self.node)
    }

    fn mount_id(&self, _dir: &Path) -> Option<u64> {
        Some(self.lock().boots)
    }
}
