//! Adds the directory of a prebuilt `RocksDB` library to the rpath, so that the binary runs without `LD_LIBRARY_PATH`.

use std::env::var;

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if let (Ok(dir), Ok(_)) = (var("ROCKSDB_LIB_DIR"), var("CARGO_FEATURE_ROCKSDB")) {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{dir}");
    }
}
