//! The ack log: a file that records each producer's acknowledged prefix. It is stored outside the disk under test, so
//! it survives the crash of the worker and the power cut.
//!
//! ```text
//!  0           8           16
//!  ├───────────┼───────────┼── …      entry p: length of producer p's acked prefix (u64, little-endian)
//!  │producer 0 │producer 1 │
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

const ENTRY_BYTES: usize = 8;

/// Writes one producer's entry.
#[derive(Debug)]
pub struct AckLog {
    file: File,
    position: u64,
    written: u64,
}

impl AckLog {
    /// Opens the file, creating it if necessary.
    pub fn open(path: &Path, producer: u32) -> io::Result<AckLog> {
        let file = File::options().create(true).truncate(false).write(true).open(path)?;
        Ok(AckLog { file, position: u64::from(producer) * ENTRY_BYTES as u64, written: 0 })
    }

    /// Records that all sequence numbers below `acked` are acknowledged.
    pub(super) fn record(&mut self, acked: u64) -> io::Result<()> {
        if acked > self.written {
            self.file.write_all_at(&acked.to_le_bytes(), self.position)?;
            self.written = acked;
        }
        Ok(())
    }
}

/// Returns the length of each producer's acknowledged prefix.
pub fn read(path: &Path, producers: u32) -> io::Result<Vec<u64>> {
    let mut bytes = std::fs::read(path)?;
    // A producer without any acknowledgement has not written its entry.
    bytes.resize(producers as usize * ENTRY_BYTES, 0);
    let (entries, _) = bytes.as_chunks::<ENTRY_BYTES>();
    Ok(entries.iter().map(|entry| u64::from_le_bytes(*entry)).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn each_producer_has_its_own_entry() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("acks");
        let mut ack_log = AckLog::open(&path, 1).unwrap();
        ack_log.record(7).unwrap();
        assert_eq!(read(&path, 3).unwrap(), [0, 7, 0]);
        AckLog::open(&path, 0).unwrap().record(300).unwrap();
        ack_log.record(8).unwrap();
        assert_eq!(read(&path, 3).unwrap(), [300, 8, 0]);
    }
}
