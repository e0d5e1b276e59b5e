//! A stand-in for DNS that can be stale, down or hanging, by an `LD_PRELOAD` library that intercepts lookups.
//!
//! Invariants: only names in the domain `.test` are affected, and their lookups never leave the process. A change
//! affects running processes immediately.
//!
//! Not here: broken connections (network).

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

const SOURCE: &str = include_str!("dns.c");

/// The name server of the processes that load [`Dns::library`].
#[derive(Debug)]
pub struct Dns {
    records: PathBuf,
    library: PathBuf,
}

impl Dns {
    /// Compiles the library in a directory. No name exists at first.
    pub fn new(directory: &Path) -> Result<Self> {
        let directory = directory.canonicalize()?;
        let source = directory.join("dns.c");
        let dns = Self { records: directory.join("dns-records"), library: directory.join("dns.so") };
        fs::write(&source, SOURCE)?;
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-O1", "-Wall", "-Werror", &format!("-DRECORDS={:?}", dns.records), "-o"]);
        let output = compiler.arg(&dns.library).arg(&source).arg("-ldl").output().context("starting cc")?;
        ensure!(output.status.success(), "cc: {}", String::from_utf8_lossy(&output.stderr));
        Ok(dns)
    }

    /// The library's path, for `LD_PRELOAD`.
    #[must_use]
    pub fn library(&self) -> PathBuf {
        self.library.clone()
    }

    /// Answers with these addresses. Other names do not exist.
    pub fn serve(&self, records: impl IntoIterator<Item = (String, Ipv4Addr)>) -> Result<()> {
        let lines: Vec<String> = records.into_iter().map(|(name, address)| format!("{name} {address}")).collect();
        self.write(&lines.join("\n"))
    }

    /// Makes all lookups fail at once, as when the name server refuses connections.
    pub fn fail(&self) -> Result<()> {
        self.write("* fails")
    }

    /// Makes all lookups wait for the next change.
    pub fn hang(&self) -> Result<()> {
        self.write("* hangs")
    }

    fn write(&self, text: &str) -> Result<()> {
        let new = self.records.with_extension("new");
        fs::write(&new, text)?;
        Ok(fs::rename(new, &self.records)?)
    }
}
