//! Supplies the RocksDB library, and compiles the C++ files against its headers.

use std::env;
use std::error::Error;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

const SCRIPT: &str = "../../scripts/rocksdb";
const SOURCES: [&str; 6] = ["allocator", "directory_sync", "file_system", "iterator", "rewrite", "tables"];

fn main() -> Result<(), Box<dyn Error>> {
    let source = env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?;
    println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo:rerun-if-env-changed=ROCKSDB_COMPILE");
    // In all other cases librocksdb-sys has found or compiled the library.
    let is_compiled = env::var("ROCKSDB_COMPILE").is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    if env::var("ROCKSDB_LIB_DIR").is_ok_and(|directory| directory == "auto") && !is_compiled {
        supply_library(&source)?;
    }
    let out = env::var("OUT_DIR")?;
    if env::var("CARGO_CFG_TARGET_OS")? == "linux" {
        link_runtime_statically(Path::new(&out))?;
    }
    println!("cargo:rustc-link-search=native={out}");
    compile_bindings(&source)
}

/// Puts the library of scripts/rocksdb where the linker looks for the name that librocksdb-sys gives it.
fn supply_library(source: &str) -> Result<(), Box<dyn Error>> {
    if env::var("CARGO_CFG_TARGET_OS")? != "linux" {
        return Err("the fast build of RocksDB supports only Linux: set ROCKSDB_COMPILE=1".into());
    }
    println!("cargo:rerun-if-changed={SCRIPT}");
    let out = env::var("OUT_DIR")?;
    let zstd = env::var("DEP_ZSTD_INCLUDE")?;
    let mut script = Command::new(SCRIPT);
    script.args(["--sources", source, &env::var("DEP_LZ4_INCLUDE")?, zstd.split(';').next().unwrap_or_default()]);
    script.env("HOME", env::var_os("HOME").unwrap_or_else(|| out.as_str().into()));
    if env::var("TARGET")? != env::var("HOST")? {
        let mut tools = cc::Build::new();
        script
            .env("CXX", tools.cpp(true).try_get_compiler()?.path())
            .env("AR", tools.try_get_archiver()?.get_program());
    }
    let output = script.stderr(Stdio::inherit()).output().map_err(|error| format!("cannot run {SCRIPT}: {error}"))?;
    if !output.status.success() {
        return Err("scripts/rocksdb failed. Run scripts/install, or set ROCKSDB_COMPILE=1 for the slow build".into());
    }
    // A link or copy of its own keeps this build usable after the cache is emptied.
    let cached = String::from_utf8(output.stdout)?;
    let library = Path::new(&out).join("librocksdb-joined.a");
    if library.exists() {
        fs::remove_file(&library)?;
    }
    fs::hard_link(cached.trim_end(), &library).or_else(|_| fs::copy(cached.trim_end(), &library).map(drop))?;
    // A linker script. GNU ld reads each archive once, and has passed the compression libraries when it reaches this one.
    fs::write(Path::new(&out).join("librocksdb.a"), "GROUP(-lrocksdb-joined -l:liblz4.a -l:libzstd.a)\n")?;
    Ok(())
}

/// Makes `-lstdc++` find the compiler's static C++ runtime, if it has one. A system's shared runtime is often older
/// than the compiler's, and the programs would then not start there.
fn link_runtime_statically(out: &Path) -> Result<(), Box<dyn Error>> {
    let mut compiler = cc::Build::new().cpp(true).try_get_compiler()?.to_command();
    let found = String::from_utf8(compiler.arg("-print-file-name=libstdc++.a").output()?.stdout)?;
    let archive = Path::new(found.trim_end());
    let script = out.join("libstdc++.so");
    // The compiler prints the bare name of a file that it cannot find.
    if archive.is_absolute() {
        fs::write(script, format!("INPUT(\"{}\")\n", archive.display()))?;
    } else if script.exists() {
        fs::remove_file(script)?;
    }
    Ok(())
}

fn compile_bindings(source: &str) -> Result<(), Box<dyn Error>> {
    let headers = format!("{source}/rocksdb/include");
    cxx_build::bridge("src/bridge.rs")
        .files(SOURCES.map(|name| format!("src/{name}.cc")))
        .std("c++23")
        .flag("-isystem")
        .flag(&headers)
        // As in the library: the linker may keep our copy of an inline function for all of RocksDB.
        .define("NDEBUG", None)
        .opt_level(2)
        .compile("kv-env");
    for entry in fs::read_dir("src")? {
        let path = entry?.path();
        if path.ends_with("bridge.rs") || path.extension().is_some_and(|extension| extension != "rs") {
            println!("cargo:rerun-if-changed={}", path.display());
        }
    }
    // For clang-tidy and editors.
    let flags =
        ["-std=c++23", "-Wall", "-Wextra", "-Icxxbridge/crate", "-isystem", "cxxbridge/include", "-isystem", &headers];
    fs::write(format!("{}/compile_flags.txt", env::var("OUT_DIR")?), flags.join("\n"))?;
    Ok(())
}
