//! Runs the ordinary kv-node under Valgrind's Memcheck, and reads the report.
//!
//! Not here: redirecting jemalloc (memcheck.c); the node's load (leaks).

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;

use crate::servers::node::binary;

const OPTIONS: [&str; 8] = [
    // malloc is in the program, not in a library.
    "--soname-synonyms=somalloc=NONE",
    "--leak-check=full",
    "--show-leak-kinds=all",
    "--errors-for-leak-kinds=none",
    // Optimised Rust branches on uninitialised padding, and the check halves the speed.
    "--undef-value-errors=no",
    "--show-mismatched-frees=no",
    "--fair-sched=yes",
    "--num-callers=16",
];

// The prefixes of function names in a call stack.
const RUST: &str = ": kv_";
const ROCKSDB: &str = ": rocksdb::";
const ENV: &str = ": kv::";

/// Writes a `kv-node` into `directory` that runs the real one under Valgrind. `flags` are for the C compiler.
pub(super) fn install(directory: &Path, flags: &[&str]) -> Result<()> {
    fs::create_dir_all(directory)?;
    let directory = directory.canonicalize()?;
    fs::write(directory.join("memcheck.c"), include_str!("memcheck.c"))?;
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-O1", "-Wall", "-Wl,-soname,memcheck.so", "-o", "memcheck.so", "memcheck.c"]);
    let compiled = compiler.args(flags).current_dir(&directory).output().context("starting cc")?;
    ensure!(compiled.status.success(), "cc: {}", String::from_utf8_lossy(&compiled.stderr));
    let script = format!(
        "#!/bin/sh\nLD_PRELOAD={directory:?}/memcheck.so exec valgrind {} --log-file={directory:?}/report {:?} \"$@\"\n",
        OPTIONS.join(" "),
        binary("kv-node")?
    );
    fs::write(directory.join("kv-node"), script)?;
    Ok(fs::set_permissions(directory.join("kv-node"), Permissions::from_mode(0o755))?)
}

/// The findings of Memcheck when the node exited.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Report {
    allocations: u64,
    /// In blocks that no pointer reaches.
    pub(super) lost_bytes: u64,
    /// In blocks that only pointers to their interior reach, as is normal for hash tables.
    possibly_lost_bytes: u64,
    reachable_bytes: u64,
    /// Invalid reads, writes and frees.
    pub(super) memory_errors: u64,
    /// The call stacks at which Rust allocated lost blocks.
    pub(super) rust_leaks: usize,
    /// The call stacks at which RocksDB allocated lost blocks.
    pub(super) rocksdb_leaks: usize,
    /// The call stacks at which the C++ of kv-env allocated lost blocks.
    pub(super) env_leaks: usize,
}

impl Report {
    /// Reads the report of the `kv-node` that [`install`] wrote into this directory.
    pub(super) fn read(directory: &Path) -> Result<Self> {
        let file = directory.join("report");
        Self::parse(&fs::read_to_string(&file)?).with_context(|| format!("reading {}", file.display()))
    }

    fn parse(text: &str) -> Result<Self> {
        let after = |label: &str| -> Result<u64> {
            let (_, rest) = text.rsplit_once(label).with_context(|| format!("the report lacks {label:?}"))?;
            Ok(rest.split_whitespace().next().unwrap_or_default().replace(',', "").parse()?)
        };
        let records = text.split("are definitely lost in").skip(1);
        let owners = Vec::from_iter(records.filter_map(owner));
        let leaks = |wanted: &str| owners.iter().filter(|owner| **owner == wanted).count();
        Ok(Self {
            allocations: after("total heap usage:")?,
            lost_bytes: after("definitely lost:")? + after("indirectly lost:")?,
            possibly_lost_bytes: after("possibly lost:")?,
            reachable_bytes: after("still reachable:")?,
            memory_errors: after("ERROR SUMMARY:")?,
            rust_leaks: leaks(RUST),
            rocksdb_leaks: leaks(ROCKSDB),
            env_leaks: leaks(ENV),
        })
    }
}

/// The code that allocated the blocks of a loss record. Rust, RocksDB and kv-env call each other, so the innermost
/// frame decides.
fn owner(record: &str) -> Option<&'static str> {
    let mut frames = record.lines().skip(1).take_while(|line| line.contains(" 0x"));
    frames.find_map(|frame| [RUST, ROCKSDB, ENV].into_iter().find(|prefix| frame.contains(prefix)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPORT: &str = "\
==7==   total heap usage: 155,798 allocs, 155,369 frees, 54,155,317 bytes allocated
==7== 700 bytes in 9 blocks are possibly lost in loss record 41 of 286
==7==    at 0x48417B4: operator new(unsigned long) (in vgpreload_memcheck-amd64-linux.so)
==7==    by 0x25791FE: rocksdb::Arena::AllocateNewBlock(unsigned long) (in kv-node)
==7== 890 bytes in 66 blocks are definitely lost in loss record 247 of 286
==7==    at 0x48417B4: malloc (in vgpreload_memcheck-amd64-linux.so)
==7==    by 0x14AC36E: kv_node::config::layers::command (in kv-node)
==7== 8 bytes in 1 blocks are definitely lost in loss record 248 of 286
==7==    at 0x48417B4: operator new(unsigned long) (in vgpreload_memcheck-amd64-linux.so)
==7==    by 0x14AC370: kv::(anonymous namespace)::EncryptingFileSystem::NewWritableFile(rocksdb::FileOptions const&) (in kv-node)
==7==    by 0x25791FF: rocksdb::BuildTable() (in kv-node)
==7==    definitely lost: 890 bytes in 66 blocks
==7==    indirectly lost: 1,000 bytes in 1 blocks
==7==      possibly lost: 700 bytes in 9 blocks
==7==    still reachable: 26,930,526 bytes in 354 blocks
==7== ERROR SUMMARY: 2 errors from 1 contexts (suppressed: 0 from 0)
";

    #[test]
    fn only_a_complete_report_is_read() {
        let expected = Report {
            allocations: 155_798,
            lost_bytes: 1890,
            possibly_lost_bytes: 700,
            reachable_bytes: 26_930_526,
            memory_errors: 2,
            rust_leaks: 1,
            rocksdb_leaks: 0,
            env_leaks: 1,
        };
        assert_eq!(Report::parse(REPORT).unwrap(), expected);
        assert!(Report::parse(REPORT.split("ERROR").next().unwrap()).is_err());
    }
}
