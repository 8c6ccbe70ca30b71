//! What was acknowledged, written down where it outlives the process that wrote and the disk that it wrote to.
//!
//! ```text
//!  0           8           16
//!  ├───────────┼───────────┼── …      producer p: every ticket below was acknowledged (u64, little-endian)
//!  │producer 0 │producer 1 │
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

const ENTRY_BYTES: usize = 8;

/// The line of one producer.
#[derive(Debug)]
pub struct Ledger {
    file: File,
    position: u64,
    written: u64,
}

impl Ledger {
    /// Opens the file, which may be there.
    pub fn open(path: &Path, producer: u32) -> io::Result<Ledger> {
        let file = File::options().create(true).truncate(false).write(true).open(path)?;
        Ok(Ledger { file, position: u64::from(producer) * ENTRY_BYTES as u64, written: 0 })
    }

    /// Every ticket below `acked` is acknowledged.
    pub(super) fn note(&mut self, acked: u64) -> io::Result<()> {
        if acked > self.written {
            self.file.write_all_at(&acked.to_le_bytes(), self.position)?;
            self.written = acked;
        }
        Ok(())
    }
}

/// For each producer: every ticket below was acknowledged.
pub fn read(path: &Path, producers: u32) -> io::Result<Vec<u64>> {
    let mut bytes = std::fs::read(path)?;
    // Who never had an acknowledgement has not written.
    bytes.resize(producers as usize * ENTRY_BYTES, 0);
    let (entries, _) = bytes.as_chunks::<ENTRY_BYTES>();
    Ok(entries.iter().map(|entry| u64::from_le_bytes(*entry)).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn each_producer_has_its_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("acks");
        let mut ledger = Ledger::open(&path, 1).unwrap();
        ledger.note(7).unwrap();
        assert_eq!(read(&path, 3).unwrap(), [0, 7, 0]);
        Ledger::open(&path, 0).unwrap().note(300).unwrap();
        ledger.note(8).unwrap();
        assert_eq!(read(&path, 3).unwrap(), [300, 8, 0]);
    }
}
