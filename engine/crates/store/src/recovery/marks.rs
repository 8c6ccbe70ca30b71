//! Reads the marks in a segment file's header page, which say how much of the file can be trusted.

use std::fs::File;
use std::io;

use walrus_common::platform::disk::Disk;

use crate::format::{DATA_START, FlushedMark, MARK_POSITION, REUSE_MARK_POSITION, ReuseMark};

/// The marks of one file. The default is that of a file without any.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Marks {
    pub(crate) flushed: FlushedMark,
    pub(crate) reuse: Option<ReuseMark>,
}

impl Marks {
    pub(crate) fn read(file: &File, disk: &dyn Disk) -> io::Result<Self> {
        const REUSE_MARK_START: usize = (REUSE_MARK_POSITION - MARK_POSITION) as usize;
        let mut bytes = [0; REUSE_MARK_START + ReuseMark::BYTES];
        let length = file.metadata()?.len().saturating_sub(MARK_POSITION).min(bytes.len() as u64);
        disk.read(file, MARK_POSITION, &mut bytes[..length as usize])?;
        Ok(Marks { flushed: FlushedMark::decode(&bytes), reuse: ReuseMark::decode(&bytes[REUSE_MARK_START..]) })
    }

    /// Returns the position from which a [reused](crate::write::reuse) file may hold old bytes, or `None` for an
    /// ordinary file. `lost_page_cache` is true if the power has failed since the file was written.
    pub(crate) fn end_of_reused(self, lost_page_cache: bool) -> Option<u64> {
        let written_end = self.reuse?.written_end;
        Some(self.flushed.position.max(if lost_page_cache { DATA_START } else { written_end }))
    }
}
