//! Embeds the `systems/` folders in the binary, so that it runs without a checkout, and speeds up the checksums of a
//! prebuilt RocksDB (`ROCKSDB_LIB_DIR`).
//!
//! The prebuilt library targets baseline CPUs and computes CRC32C in software. This script recompiles that one source
//! file with SSE 4.2. The dynamic linker searches the executable first, so the library calls these functions.

use std::env::var;
use std::path::Path;

fn main() {
    println!("cargo::rerun-if-changed=systems");
    list_systems();
    // The rpaths let the tests find the prebuilt libraries at run time.
    println!("cargo::rerun-if-env-changed=LIBRDKAFKA_LIB_DIR");
    if var("CARGO_FEATURE_KAFKA").is_ok()
        && let Ok(dir) = var("LIBRDKAFKA_LIB_DIR")
    {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{dir}");
    }
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    let is_ready_made = ["CARGO_FEATURE_ROCKSDB", "ROCKSDB_LIB_DIR"].iter().all(|name| var(name).is_ok());
    if is_ready_made {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{}", var("ROCKSDB_LIB_DIR").unwrap_or_default());
    }
    if is_ready_made && var("CARGO_CFG_TARGET_ARCH").as_deref() == Ok("x86_64") {
        compile_checksums();
    }
}

/// Writes `[(name, text of its system.toml), …]` for `src/folder/mod.rs` to include.
fn list_systems() {
    let root = var("CARGO_MANIFEST_DIR").expect("cargo sets CARGO_MANIFEST_DIR");
    let folders = std::fs::read_dir(Path::new(&root).join("systems")).expect("systems/ exists");
    let mut folders: Vec<_> = folders.flatten().filter(|folder| folder.path().join("system.toml").is_file()).collect();
    folders.sort_by_key(std::fs::DirEntry::file_name);
    // The compiler resolves the root path, because checkouts may share build outputs that outlive this one.
    let entry = |folder: &std::fs::DirEntry| {
        let name = folder.file_name().to_string_lossy().into_owned();
        let path = format!("/systems/{name}/system.toml");
        format!("({name:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {path:?}))),\n")
    };
    let entries: String = folders.iter().map(entry).collect();
    let out = Path::new(&var("OUT_DIR").expect("cargo sets OUT_DIR")).join("systems.rs");
    std::fs::write(out, format!("[{entries}]")).expect("OUT_DIR is writable");
}

fn compile_checksums() {
    let sources = var("DEP_ROCKSDB_CARGO_MANIFEST_DIR").expect("librocksdb-sys exports its source directory");
    let rocksdb = Path::new(&sources).join("rocksdb");
    cc::Build::new()
        .cpp(true)
        .std("c++20")
        .include(&rocksdb)
        .include(rocksdb.join("include"))
        .define("OS_LINUX", None)
        .define("ROCKSDB_PLATFORM_POSIX", None)
        .flag("-include")
        .flag("cstdint")
        .flag("-msse4.2")
        .flag("-mpclmul")
        .opt_level(3)
        .warnings(false)
        .file(rocksdb.join("util/crc32c.cc"))
        .link_lib_modifier("+whole-archive")
        .compile("rocksdb_crc32c");
}
