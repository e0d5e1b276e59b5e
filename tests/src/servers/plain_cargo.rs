//! Prepares a process of plain `cargo test`, which builds no programs for these tests and runs them all as threads.
//!
//! Not here: nextest and the scripts, which build the programs first and give each test a process.

use std::env;
use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::source_tree::workspace;

/// The programs that tests start, one on a line.
const PROGRAMS: &str = include_str!("../../../scripts/lib/node-programs.txt");

/// Prefixes of the variables with which cargo describes a package to its running test.
const PACKAGE_VARIABLES: [&str; 7] = [
    "CARGO_PKG_",
    "CARGO_MANIFEST_",
    "CARGO_BIN_",
    "CARGO_CRATE_NAME",
    "CARGO_PRIMARY_PACKAGE",
    "CARGO_TARGET_TMPDIR",
    "OUT_DIR",
];

/// Builds the programs into `profile_directory`, once, if plain `cargo test` runs this process.
pub(super) fn prepare(profile_directory: &Path) -> Result<()> {
    static PREPARED: OnceLock<Result<(), String>> = OnceLock::new();
    let Some(cargo) = env::var_os("CARGO").filter(|_| env::var_os("NEXTEST").is_none()) else { return Ok(()) };
    let prepared = PREPARED.get_or_init(|| {
        // Concurrent tests share this process's limit. A test that needs many files checks the limit itself.
        let limit = getrlimit(Resource::Nofile);
        let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
        build(&cargo, profile_directory).map_err(|error| format!("{error:#}"))
    });
    prepared.clone().map_err(|why| anyhow!("cannot build the programs that the tests start: {why}"))
}

fn build(cargo: &OsStr, profile_directory: &Path) -> Result<()> {
    let target = profile_directory.parent().context("the test binary is not in a target directory")?;
    let name = profile_directory.file_name().context("the test binary is not in the directory of a profile")?;
    let profile = if name == "debug" { OsStr::new("dev") } else { name };
    let mut command = Command::new(cargo);
    without_package_variables(&mut command);
    command.args(["build", "--workspace", "--profile"]).arg(profile).arg("--target-dir").arg(target);
    command.args(PROGRAMS.lines().flat_map(|program| ["--bin", program]));
    let status = command.current_dir(workspace()).stdin(Stdio::null()).status().context("starting cargo")?;
    ensure!(status.success(), "cargo build ended with {status}; its messages are above");
    Ok(())
}

/// Keeps a build that a test starts from inheriting the description of the test's package. Build scripts watch some of
/// these variables, so cargo would compile dependencies again.
pub fn without_package_variables(command: &mut Command) {
    for (name, _) in env::vars_os() {
        if PACKAGE_VARIABLES.iter().any(|prefix| name.to_string_lossy().starts_with(*prefix)) {
            command.env_remove(name);
        }
    }
}
