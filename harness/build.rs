//! Adds the directories of the prebuilt libraries to the rpath, so that the binary runs without `LD_LIBRARY_PATH`.

use std::env::var;

fn main() {
    for (feature, library_dir) in
        [("CARGO_FEATURE_ROCKSDB", "ROCKSDB_LIB_DIR"), ("CARGO_FEATURE_KAFKA", "LIBRDKAFKA_LIB_DIR")]
    {
        println!("cargo::rerun-if-env-changed={library_dir}");
        if var(feature).is_ok()
            && let Ok(dir) = var(library_dir)
        {
            println!("cargo::rustc-link-arg=-Wl,-rpath,{dir}");
        }
    }
}
