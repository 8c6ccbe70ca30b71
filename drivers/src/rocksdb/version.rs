//! Reports the RocksDB version and whether the library is prebuilt.

/// The lock file names the version of the binding, which carries the version of RocksDB that it
/// is made for: `0.19.0+11.8.1`.
const LOCK_FILE: &str = include_str!("../../../Cargo.lock");

/// Directory of the prebuilt library. If unset, the binding compiled RocksDB itself.
const READY_MADE: Option<&str> = option_env!("ROCKSDB_LIB_DIR");

/// Returns the RocksDB version that the binding targets, such as `11.8.1`. A test compares it with the loaded library.
pub fn rocksdb_version() -> &'static str {
    let binding = locked("librocksdb-sys");
    binding.split_once('+').map_or(binding, |(_, rocksdb)| rocksdb)
}

/// Returns a description such as `RocksDB 11.8.1, ready-made (crate rocksdb 0.25.0)`.
pub(super) fn described() -> String {
    let origin = if READY_MADE.is_some() { "ready-made" } else { "built from source" };
    format!("RocksDB {}, {origin} (crate rocksdb {})", rocksdb_version(), locked("rocksdb"))
}

/// Returns the version of a crate in the lock file.
fn locked(name: &str) -> &'static str {
    let entry = format!("name = \"{name}\"\nversion = \"");
    let version = LOCK_FILE.split_once(&entry).and_then(|(_, rest)| rest.split('"').next());
    version.unwrap_or("unknown")
}
