//! Describes the build under test and the machine that it runs on.
//!
//! Not here: the figures (results).

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result};
use kv_tests::servers::node::binary;
use serde::{Deserialize, Serialize};

/// The environment of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Machine {
    /// How kv-node was built, such as "production".
    pub(crate) build: String,
    /// Identifies kv-node. Empty if unknown.
    pub(crate) binary_sha256: String,
    pub(crate) commit: String,
    pub(crate) cpu: String,
    pub(crate) cores: usize,
    pub(crate) memory_gib: f64,
    pub(crate) kernel: String,
    pub(crate) file_system: String,
}

impl Machine {
    /// Detects the current environment. `commit` applies if kv-node does not know its own.
    pub(crate) fn detect(build: &str, commit: Option<&str>) -> Result<Self> {
        let node = binary("kv-node")?.display().to_string();
        let version = output(&node, &["--version"]);
        let embedded = version.split_once('+').and_then(|(_, rest)| rest.split_whitespace().next());
        let checksum = output("sha256sum", &[&node]);
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let kibibytes: f64 = field(&meminfo, "MemTotal").trim_end_matches(" kB").parse().unwrap_or_default();
        let directory = std::env::temp_dir();
        Ok(Self {
            build: build.to_owned(),
            binary_sha256: checksum.split_whitespace().next().context("sha256sum failed on kv-node")?.to_owned(),
            commit: embedded.or(commit).unwrap_or_default().to_owned(),
            cpu: field(&cpuinfo, "model name"),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            memory_gib: (kibibytes / f64::from(1 << 20)).round(),
            kernel: fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned(),
            file_system: output(
                "findmnt",
                &["--noheadings", "--output=FSTYPE", "--target", &directory.to_string_lossy()],
            ),
        })
    }

    /// Returns whether both are known to be the same binary on the same kind of machine.
    pub(crate) fn is_comparable(&self, other: &Self) -> bool {
        !self.binary_sha256.is_empty()
            && self.binary_sha256 == other.binary_sha256
            && self.cpu == other.cpu
            && self.cores == other.cores
            && self.file_system == other.file_system
    }
}

fn field(text: &str, name: &str) -> String {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.trim_start().strip_prefix(':'));
    line.unwrap_or_default().trim().to_owned()
}

/// Returns a command's output, or an empty string if it cannot run.
fn output(command: &str, arguments: &[&str]) -> String {
    let output = Command::new(command).args(arguments).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}
