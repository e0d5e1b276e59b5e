//! The binaries of released commits, for upgrade and compatibility tests.
//!
//! Not here: building them (`scripts/released`).

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::source_tree::workspace;

/// The first release, 0.1.0, which predates feature levels.
pub const FIRST: &str = "583d185";

/// The second release, which supports feature level 10.
pub const SECOND: &str = "10bc577";

/// The third release, which supports feature level 15.
pub const THIRD: &str = "07e7b54f";

/// The fourth release, which supports feature level 21. It is the last one with version 0.1.0.
pub const FOURTH: &str = "e55afe38";

/// The fifth release, 0.1.1, which supports feature level 25.
pub const FIFTH: &str = "7a65a026";

/// The fault that a load records if it runs on nodes of [`FIRST`], so that causality across shards is not checked.
pub const NO_CAUSAL_TIMESTAMPS: &str =
    "clocks: nodes of the first release do not propagate the timestamp that a client has seen";

/// The directory with a released commit's binaries. Returns `None`, and reports a skip, if the clone lacks the commit.
pub fn binaries(commit: &str) -> Result<Option<PathBuf>> {
    let script = workspace().join("scripts/released");
    let built = Command::new(script).arg(commit).output()?;
    let stderr = String::from_utf8_lossy(&built.stderr);
    if stderr.contains("does not hold commit") {
        kv_tier::skip(stderr.trim())?;
        return Ok(None);
    }
    ensure!(built.status.success(), "{stderr}");
    Ok(Some(PathBuf::from(String::from_utf8_lossy(&built.stdout).trim())))
}
