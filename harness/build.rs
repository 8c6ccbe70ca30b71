//! Adds the directories of the prebuilt libraries to the rpath, so that the binary runs without `LD_LIBRARY_PATH`.

use std::env::var;

fn main() {
    for (feature, library_dir) in
        [("CARGO_FEATURE_ROCKSDB", "ROCKSDB_LIB_DIR"), ("CARGO_FEATURE_KAFKA", "LIBRDKAFKA_LIB_DIR")]
    {
        println!("cargo::rerun-if-env-changed={library_dir}");
        if let (Ok(dir), Ok(_)) = (var(library_dir), var(feature)) {
            println!("cargo::rustc-link-arg=-Wl,-rpath,{dir}");
        }
    }
}
