//! Compiles the C++ files against the headers of the RocksDB version that the node links.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let headers = format!("{}/rocksdb/include", std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?);
    cxx_build::bridge("src/bridge.rs")
        .files(["src/allocator.cc", "src/directory_sync.cc", "src/file_system.cc", "src/iterator.cc", "src/tables.cc"])
        .std("c++20")
        .flag("-isystem")
        .flag(&headers)
        // As in the library: the linker may keep our copy of an inline function for all of RocksDB.
        .define("NDEBUG", None)
        .opt_level(2)
        .compile("kv-env");
    for entry in std::fs::read_dir("src")? {
        let path = entry?.path();
        if path.ends_with("bridge.rs") || path.extension().is_some_and(|extension| extension != "rs") {
            println!("cargo:rerun-if-changed={}", path.display());
        }
    }
    // For clang-tidy and editors.
    let flags =
        ["-std=c++20", "-Wall", "-Wextra", "-Icxxbridge/crate", "-isystem", "cxxbridge/include", "-isystem", &headers];
    std::fs::write(format!("{}/compile_flags.txt", std::env::var("OUT_DIR")?), flags.join("\n"))?;
    Ok(())
}
