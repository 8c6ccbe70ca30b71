//! Simulates power cuts with two stacked file systems.
//!
//! ```text
//! server ──▶ the machine's disk: ext4, XFS or Btrfs, as seen by the server
//!               │ writeback or fsync
//!               ▼
//!            one large file on an ext4, whose page cache plays the volatile cache of the disk
//!               │ fsync only
//!               ▼
//!            the medium: a file in memory
//! ```
//!
//! A power cut shuts down the lower file system without writing anything (`EXT4_IOC_SHUTDOWN`). Data that was not
//! fsynced is lost, as on a real disk. The large file is preallocated, so an fsync needs no journal in the lower file
//! system, and both layers are ready within milliseconds.
//!
//! The kernel starts writeback on its own after `vm.dirty_expire_centisecs`, usually 30 s. To control writeback, cut
//! the power earlier than that and call [`Machine::write_back`].

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::full::FullDisk;
use crate::stall::DiskStall;
use crate::wall_clock::WallClock;
use crate::{Error, FileSystem, mounts};

/// `_IOR('X', 125, u32)`: shuts an ext4 file system down.
const EXT4_IOC_SHUTDOWN: libc::Ioctl = 0x8004_587d_u32 as libc::Ioctl;
/// The shutdown flag that skips flushing the ext4 journal.
static NO_LOG_FLUSH: u32 = 2;
/// Processes read this file to detect a reboot.
const BOOT_ID: &std::ffi::CStr = c"/proc/sys/kernel/random/boot_id";
/// The unit in which the disk cache keeps or loses data.
const BLOCK_BYTES: u64 = 4096;
/// Flags for [`sync_range`]: write the dirty pages and wait for completion.
const WRITE_AND_WAIT: libc::c_uint =
    libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
/// Space for the lower file system's own metadata.
const OVERHEAD_BYTES: u64 = 8 << 20;

/// The size of a machine's disk. Only blocks that have been written use memory.
#[derive(Debug, Clone, Copy)]
pub struct DiskSize {
    /// Size in bytes, including file system overhead.
    pub bytes: u64,
    /// Maximum number of inodes, or `None` for the default.
    pub files: Option<u64>,
}

impl DiskSize {
    /// Returns a size with the default number of inodes.
    pub const fn bytes(bytes: u64) -> Self {
        DiskSize { bytes, files: None }
    }
}

/// What happens to the disk's volatile cache in a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskCache {
    /// The whole cache is lost.
    Lost,
    /// A random half of the cached blocks, chosen by this seed, reaches the medium.
    HalfWritten(u64),
}

/// A simulated machine for one or more server processes, with its own disk and boot id.
#[derive(Debug)]
pub struct Machine {
    /// The mount point of the disk.
    disk: PathBuf,
    /// A tmpfs that holds the lower layers and the boot id.
    scratch: PathBuf,
    /// Set by [`Machine::enable_clock`].
    clock: Option<WallClock>,
    /// True if the boot id is mounted for the whole mount namespace; see [`Machine::enter`].
    entered: bool,
}

impl Machine {
    /// Starts a machine with an empty disk, mounted at the existing directory `disk`.
    pub fn start(disk: &Path, size: DiskSize) -> Result<Self, Error> {
        mounts::isolate_mounts()?;
        let scratch = new_directory().map_err(Error::io("create a temporary directory"))?;
        if let Err(error) = mounts::mount(&["-t", "tmpfs"], Path::new("walrus-faults"), &scratch) {
            let _ = fs::remove_dir(&scratch);
            return Err(error);
        }
        // From here on, `Drop` cleans up after an error.
        let machine = Machine { disk: disk.to_owned(), scratch, clock: None, entered: false };
        machine.make_lower(size.bytes)?;
        machine.mount_lower()?;
        let file_system = FileSystem::from_env();
        file_system.make(&machine.image(), BLOCK_BYTES, size.files)?;
        machine.mount_upper()?;
        if file_system == FileSystem::Ext4 {
            // Some servers require an empty data directory.
            fs::remove_dir(disk.join("lost+found")).map_err(Error::io("remove lost+found"))?;
        }
        machine.boot()?;
        Ok(machine)
    }

    /// Returns the mount point of the disk.
    pub fn disk(&self) -> &Path {
        &self.disk
    }

    /// Gives the machine an adjustable wall clock, for processes started afterwards. Requires `rustc`.
    pub fn enable_clock(&mut self) -> Result<(), Error> {
        self.clock = Some(WallClock::start(&self.scratch)?);
        Ok(())
    }

    /// Sets the machine's wall clock ahead of the real time, or behind it if `seconds_ahead` is negative.
    ///
    /// Panics unless [`enable_clock`](Self::enable_clock) was called.
    pub fn set_clock(&self, seconds_ahead: i64) -> Result<(), Error> {
        self.clock.as_ref().expect("enable_clock() was called").set(seconds_ahead)
    }

    /// Configures `command` to run on this machine. The process sees the machine's boot id and clock, and is killed
    /// when the thread that spawned it exits.
    ///
    /// Panics if the calling thread cannot see the disk; see [`isolate_mounts`](crate::isolate_mounts).
    pub fn host(&self, command: &mut Command) {
        let device = |path: &Path| fs::metadata(path).map(|about| about.dev()).ok();
        assert!(
            device(&self.disk) != self.disk.parent().and_then(device),
            "the disk at {} is not visible to this thread; call isolate_mounts() before spawning threads",
            self.disk.display()
        );
        if let Some(clock) = &self.clock {
            clock.apply_to(command);
        }
        let boot_id = mounts::c_path(&self.boot_id());
        let prepare = move || {
            mounts::unshare_mounts()?;
            mounts::bind(&boot_id, BOOT_ID)?;
            // SAFETY: a plain system call.
            unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
            Ok(())
        };
        // SAFETY: it makes system calls only, and allocates nothing.
        unsafe { command.pre_exec(prepare) };
    }

    /// Makes the whole mount namespace, including this thread, see the machine's boot id. Use it when other code spawns
    /// the servers; otherwise prefer [`host`](Self::host).
    pub fn enter(&mut self) -> Result<(), Error> {
        mounts::bind(&mounts::c_path(&self.boot_id()), BOOT_ID).map_err(Error::io("mount the boot id"))?;
        self.entered = true;
        Ok(())
    }

    /// Syncs the disk, then makes it acknowledge cache flushes without performing them, until
    /// [`restore`](Self::restore).
    ///
    /// This is a negative control: every synced setting must now lose records, which shows that power cuts detect a
    /// missing fsync.
    pub fn lie_about_flushes(&self) -> Result<(), Error> {
        self.flush()?;
        mounts::run(Command::new("mount").args(["-o", "remount,barrier=0"]).arg(&self.disk))
    }

    /// Writes all dirty pages to the disk cache without flushing that cache, as kernel writeback does. This affects the
    /// outcome only with [`DiskCache::HalfWritten`].
    pub fn write_back(&self) -> Result<(), Error> {
        write_back_all(&self.disk).map_err(Error::io(format!("write back {}", self.disk.display())))
    }

    /// Makes everything on this machine's disk durable (`syncfs`).
    pub fn flush(&self) -> Result<(), Error> {
        let what = || format!("sync {}", self.disk.display());
        let disk = File::open(&self.disk).map_err(Error::io(what()))?;
        // SAFETY: a plain system call on an open descriptor.
        let done = unsafe { libc::syncfs(disk.as_raw_fd()) };
        if done == 0 { Ok(()) } else { Err(Error::io(what())(io::Error::last_os_error())) }
    }

    /// Stalls the disk until the guard is dropped. As with a real stalled disk, cached data can still be read, and
    /// writes to the page cache still succeed.
    pub fn stall(&self) -> Result<DiskStall<'_>, Error> {
        DiskStall::start(&self.lower())
    }

    /// Fills the disk until the guard is dropped.
    pub fn fill(&self) -> Result<FullDisk<'_>, Error> {
        FullDisk::start(&self.disk)
    }

    /// Reboots the machine after [`cut_power`]: recovers the file system and generates a new boot id. All processes
    /// that used the disk must have exited or been killed.
    pub fn restore(&mut self) -> Result<(), Error> {
        mounts::unmount(&self.disk)?;
        mounts::unmount(&self.lower())?;
        self.mount_lower()?;
        self.mount_upper()?;
        self.boot()
    }

    fn lower(&self) -> PathBuf {
        self.scratch.join("cache")
    }

    fn medium(&self) -> PathBuf {
        self.scratch.join("medium")
    }

    fn image(&self) -> PathBuf {
        self.lower().join("disk")
    }

    fn boot_id(&self) -> PathBuf {
        self.scratch.join("boot_id")
    }

    /// Creates the lower file system with one large file. Its blocks are marked as written without being zeroed, which
    /// is fast and means that later writes never change the block mapping.
    fn make_lower(&self, bytes: u64) -> Result<(), Error> {
        let types = self.scratch.join("mke2fs.conf");
        // Nothing is encrypted. The `encrypt` feature makes ext4 cache single blocks instead of a megabyte at a time,
        // so that blocks can survive individually.
        let features = "extent,huge_file,flex_bg,encrypt,^has_journal,^resize_inode";
        let text = format!(
            "[defaults]\nblocksize = {BLOCK_BYTES}\n[fs_types]\next4 = {{\nfeatures = {features}\n}}\n\
             one_file = {{\nmake_hugefiles = true\nhugefiles_dir = /\nhugefiles_name = disk\nhugefiles_digits = 0\n\
             hugefiles_size = {}k\nnum_hugefiles = 1\nzero_hugefiles = false\ninode_ratio = 4194304\n}}\n",
            bytes >> 10
        );
        fs::write(&types, text).map_err(Error::io("write mke2fs.conf"))?;
        let medium = File::create(self.medium()).map_err(Error::io("create the medium"))?;
        medium.set_len(bytes + bytes / 64 + OVERHEAD_BYTES).map_err(Error::io("resize the medium"))?;
        fs::create_dir(self.lower()).map_err(Error::io("create the mount point"))?;
        let mut make = Command::new("mke2fs");
        make.env("MKE2FS_CONFIG", types).args(["-q", "-F", "-t", "ext4", "-T", "one_file"]).arg(self.medium());
        mounts::run(&mut make)
    }

    fn mount_lower(&self) -> Result<(), Error> {
        mounts::mount(&["-o", "loop,noatime,lazytime"], &self.medium(), &self.lower())
    }

    fn mount_upper(&self) -> Result<(), Error> {
        // Btrfs discards freed blocks by default, which would punch holes in the image.
        mounts::mount(&["-o", "loop,noatime,nodiscard"], &self.image(), &self.disk)
    }

    /// Generates a new boot id.
    fn boot(&self) -> Result<(), Error> {
        let id = fs::read("/proc/sys/kernel/random/uuid").map_err(Error::io("generate a boot id"))?;
        fs::write(self.boot_id(), id).map_err(Error::io("write the boot id"))
    }

    /// Writes a random half of the cached blocks to the medium and waits for completion.
    fn write_half(&self, seed: u64) -> Result<(), Error> {
        let failed = || Error::io("write half of the disk cache");
        let image = File::open(self.image()).map_err(failed())?;
        let blocks = image.metadata().map_err(failed())?.len() / BLOCK_BYTES;
        let mut random = seed;
        let mut from = 0;
        while from < blocks {
            // Write each run of blocks with probability 1/2. Lengths are geometric and rarely exceed eight.
            random = next_random(random);
            let length = u64::from((random >> 8).trailing_zeros()) + 1;
            if random & 1 == 0 {
                sync_range(&image, from * BLOCK_BYTES, length * BLOCK_BYTES, libc::SYNC_FILE_RANGE_WRITE)
                    .map_err(failed())?;
            }
            from += length;
        }
        sync_range(&image, 0, 0, libc::SYNC_FILE_RANGE_WAIT_BEFORE).map_err(failed())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if self.entered {
            mounts::detach(Path::new(OsStr::from_bytes(BOOT_ID.to_bytes())));
        }
        mounts::detach(&self.disk);
        mounts::detach(&self.lower());
        mounts::detach(&self.scratch);
        // The directory is empty now that its tmpfs is detached.
        let _ = fs::remove_dir(&self.scratch);
    }
}

/// Cuts the power of all these machines at once. No further write reaches their media.
///
/// Their processes would see I/O errors, so send them SIGKILL just before the cut, without waiting. Wait for them to
/// exit before calling [`Machine::restore`].
pub fn cut_power<'a>(machines: impl IntoIterator<Item = &'a Machine>, cache: DiskCache) -> Result<(), Error> {
    let machines: Vec<&Machine> = machines.into_iter().collect();
    if let DiskCache::HalfWritten(seed) = cache {
        for (number, machine) in (0..).zip(&machines) {
            machine.write_half(seed ^ number)?;
        }
    }
    let opened: io::Result<Vec<File>> = machines.iter().map(|machine| File::open(machine.lower())).collect();
    for disk in opened.map_err(Error::io("open the lower file system"))? {
        // SAFETY: the call reads one u32, which is a static.
        if unsafe { libc::ioctl(disk.as_raw_fd(), EXT4_IOC_SHUTDOWN, &raw const NO_LOG_FLUSH) } != 0 {
            return Err(Error::io("cut the power")(io::Error::last_os_error()));
        }
    }
    Ok(())
}

/// Creates an empty directory in the system's temporary directory.
fn new_directory() -> io::Result<PathBuf> {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    loop {
        let name = format!("walrus-machine-{}-{}", std::process::id(), NUMBER.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(name);
        match fs::create_dir(&path) {
            // Left behind by an earlier process with the same id.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => return made.map(|()| path),
        }
    }
}

/// Writes back the dirty pages of all files under `directory`.
fn write_back_all(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        let written = if kind.is_dir() {
            write_back_all(&entry.path())
        } else if kind.is_file() {
            File::open(entry.path()).and_then(|file| sync_range(&file, 0, 0, WRITE_AND_WAIT))
        } else {
            Ok(())
        };
        match written {
            // The server removed the file in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            written => written?,
        }
    }
    Ok(())
}

/// Calls `sync_file_range`, which does not flush the disk cache. A `length` of 0 means up to the end of the file.
fn sync_range(file: &File, position: u64, length: u64, flags: libc::c_uint) -> io::Result<()> {
    let position = position as libc::off64_t;
    let length = length as libc::off64_t;
    // SAFETY: a plain system call on an open descriptor.
    let done = unsafe { libc::sync_file_range(file.as_raw_fd(), position, length, flags) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns the next pseudorandom number (splitmix64).
fn next_random(state: u64) -> u64 {
    let mut mixed = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}
