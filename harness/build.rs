//! Lists the built-in workloads, and tells the linker where the prebuilt libraries are.

use std::env::var;
use std::fs;
use std::path::Path;

fn main() -> std::io::Result<()> {
    add_rpaths();
    list_workloads()
}

/// Writes the constant `BUILT_IN`, so that adding a workload takes nothing but its file.
fn list_workloads() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=workloads");
    let mut files: Vec<_> = fs::read_dir("workloads")?.flatten().map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|ending| ending == "toml"));
    files.sort();

    let mut workloads = Vec::new();
    for file in files {
        workloads.push((file.file_stem().unwrap_or_default().to_owned(), fs::read_to_string(&file)?));
    }
    let out = var("OUT_DIR").map_err(std::io::Error::other)?;
    fs::write(Path::new(&out).join("workloads.rs"), format!("const BUILT_IN: &[(&str, &str)] = &{workloads:?};"))
}

/// Lets the binary run without `LD_LIBRARY_PATH`.
fn add_rpaths() {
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
