//! A machine's disk: real files in memory, and what the device would have of them.
//!
//! A process that crashes loses nothing of what it wrote. A machine that crashes loses of each segment
//! file any of the pages that were written and not flushed. Files outside of the segments directory
//! are flushed with every write (metadata, promises, journal), and their loss is not simulated.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use walrus_common::platform::disk::{Disk, RealDisk};
use walrus_common::sim;
use walrus_common::sim::disk_latency::{DiskTime, Pace};
use walrus_common::sim::{fence_check, random, trace};
use walrus_metadata::sim::replicas;
use walrus_store::format::DATA_START;

use crate::cluster::FLUSH_INTERVAL_MS;

const PAGE: usize = 4096;
/// Who has had so much time since the last record has flushed it, and noted that nothing came after it: no crash of the
/// machine may put that in doubt.
const AT_REST: Duration = Duration::from_millis(3 * FLUSH_INTERVAL_MS);

/// The disk of one machine.
#[derive(Debug)]
pub struct SimDisk {
    node: u64,
    /// How fast it is.
    pub time: DiskTime,
    state: Mutex<State>,
}

/// What is wrong with a disk for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Trouble {
    /// Nothing.
    #[default]
    None,
    /// Some reads fail.
    Reads,
    /// All reads fail.
    Unreadable,
    /// Some writes and flushes fail. What was to be written is lost.
    Writes,
    /// There is no space for more.
    Full,
    /// Every write takes long.
    Slow,
    /// Nothing ends. What was to be written is written later, if the process is still there then.
    Hangs,
}

#[derive(Debug, Default)]
struct State {
    trouble: Trouble,
    boots: u64,
    /// Name of the directory that the present run has; empty for the first one.
    dir: OsString,
    /// By name of segment file: what the device has.
    flushed: BTreeMap<String, Vec<u8>>,
    /// By name of segment file: when records were last written to it.
    written: BTreeMap<String, Duration>,
    /// Since when the disk has been doing what it should for the same process.
    at_work_since: Duration,
    /// Topics of which the machine may have lost acknowledged records with its power.
    bereft: BTreeSet<u64>,
    /// When the power was lost, until everything has been put in order again.
    power_lost: Option<Duration>,
}

impl SimDisk {
    pub fn new(node: u64) -> Self {
        SimDisk { node, time: DiskTime::default(), state: Mutex::default() }
    }

    /// Copies the data directory as the next run of the process finds it. `power_lost`: after a crash of
    /// the machine. Whatever the old run still does, it does to the old directory.
    pub fn carry_over(&self, from: &Path, to: &Path, power_lost: bool) -> io::Result<()> {
        let mut state = self.lock();
        state.boots += u64::from(power_lost);
        state.dir = to.file_name().unwrap_or_default().to_owned();
        if power_lost {
            state.note_bereft();
            // Who takes part in a recovery may not have noted that its copy is at rest.
            state.bereft.extend(fence_check::in_recovery(std::ptr::from_ref(self).addr()));
            state.power_lost = Some(sim::elapsed());
        }
        copy_dir(from, to, &mut |path, bytes| {
            if !power_lost || path.extension().is_none_or(|extension| extension != "seg") {
                return bytes;
            }
            let flushed = path.file_name().and_then(|name| state.flushed.get(&*name.to_string_lossy()));
            survivors(flushed.map_or(&[], Vec::as_slice), &bytes)
        })?;
        if power_lost {
            // What has survived is on the device.
            state.flushed.clear();
            // A disk that is new may have none yet.
            for entry in fs::read_dir(to.join("segments")).into_iter().flatten() {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();
                state.flushed.insert(name, fs::read(entry.path())?);
            }
        }
        Ok(())
    }

    /// Topics of which records may be missing on this disk, since the machine has lost its power.
    pub fn bereft(&self) -> BTreeSet<u64> {
        self.lock().bereft.clone()
    }

    /// A segment of the topic has a leader now. A node puts the next segment on record ahead of time. If it loses its power after
    /// that, it cannot tell that it never had any of the segment until the leader says so.
    pub fn note_led(&self, topic: u64) {
        let mut state = self.lock();
        let is_up = state.power_lost.is_some_and(|lost| state.at_work_since > lost);
        if is_up && sim::elapsed().saturating_sub(state.at_work_since) >= AT_REST {
            state.power_lost = None;
        }
        if state.power_lost.is_some() {
            state.bereft.insert(topic);
        }
    }

    /// From now on, and over restarts, this is wrong.
    pub fn set_trouble(&self, trouble: Trouble) {
        let mut state = self.lock();
        (state.trouble, state.at_work_since) = (trouble, sim::elapsed());
        drop(state);
        self.time.set(match trouble {
            Trouble::Hangs => Pace::Hanging,
            Trouble::Slow => Pace::Slow,
            _ => Pace::Usual,
        });
    }

    /// Another process uses it from now on.
    pub fn begin_run(&self) {
        self.lock().at_work_since = sim::elapsed();
        self.time.plug_in();
    }

    /// Is anything wrong?
    pub fn has_trouble(&self) -> bool {
        self.lock().trouble != Trouble::None
    }

    /// An error now and then, while this is wrong.
    fn may_fail(&self, trouble: Trouble) -> io::Result<()> {
        if self.lock().trouble == trouble && random::next().is_multiple_of(3) {
            trace::note(format!("n{}", self.node), format!("the disk fails: {trouble:?}"));
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Of what was written and not flushed, any page may be there or not.
fn survivors(flushed: &[u8], written: &[u8]) -> Vec<u8> {
    let mut bytes = flushed.to_vec();
    // The length is such a thing as well.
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

fn copy_dir(from: &Path, to: &Path, content: &mut impl FnMut(&Path, Vec<u8>) -> Vec<u8>) -> io::Result<()> {
    fs::create_dir_all(to)?;
    // In an order that does not depend on the file system.
    let mut names: Vec<_> =
        fs::read_dir(from)?.map(|entry| entry.map(|entry| entry.file_name())).collect::<Result<_, _>>()?;
    names.sort();
    for name in names {
        let (from, to) = (from.join(&name), to.join(&name));
        if from.is_dir() {
            copy_dir(&from, &to, content)?;
        } else {
            fs::write(&to, content(&from, fs::read(&from)?))?;
        }
    }
    Ok(())
}

impl State {
    /// The power is lost.
    fn note_bereft(&mut self) {
        // A disk that is in trouble has put nothing in order since.
        let end = if self.trouble == Trouble::None { sim::elapsed() } else { self.at_work_since };
        let fresh =
            self.written.iter().filter(|(_, written)| end.saturating_sub(self.at_work_since.max(**written)) < AT_REST);
        self.bereft.extend(fresh.filter_map(|(name, _)| u64::from_str_radix(name.split('-').next()?, 16).ok()));
        self.bereft.extend(replicas::restless_since(end.saturating_sub(AT_REST)));
    }

    /// The name of an open file; `None` if it is of a run that has crashed: what that still flushes while it is being
    /// ended never reaches the device.
    fn name_of(&self, file: &File) -> io::Result<Option<String>> {
        let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        let is_current = self.dir.is_empty() || path.components().any(|part| part.as_os_str() == self.dir);
        Ok(is_current.then(|| path.file_name().unwrap_or_default().to_string_lossy().into_owned()))
    }
}

impl Disk for SimDisk {
    fn write(&self, file: &File, position: u64, pieces: &mut [IoSlice<'_>], synced: bool) -> io::Result<()> {
        let bytes: Vec<u8> = pieces.iter().flat_map(|piece| piece.iter().copied()).collect();
        trace::event("write", &[self.node, position, u64::from(synced)], &bytes);
        self.may_fail(Trouble::Writes)?;
        file.write_all_at(&bytes, position)?;
        let mut state = self.lock();
        let Some(name) = state.name_of(file)? else { return Ok(()) };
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
        self.may_fail(Trouble::Writes)?;
        let mut bytes = vec![0; file.metadata()?.len() as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let mut state = self.lock();
        if let Some(name) = state.name_of(file)? {
            state.flushed.insert(name, bytes);
        }
        Ok(())
    }

    fn reserve(&self, file: &File, position: u64, length: u64) -> io::Result<()> {
        if self.lock().trouble == Trouble::Full {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        RealDisk.reserve(file, position, length)
    }

    fn start_writeback(&self, _file: &File, _position: u64, _length: u64) {}

    fn read(&self, file: &File, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.may_fail(Trouble::Reads)?;
        if self.lock().trouble == Trouble::Unreadable {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        RealDisk.read(file, position, buffer)
    }

    fn boot_id(&self) -> String {
        format!("boot {} of machine {}", self.lock().boots, self.node)
    }
}
