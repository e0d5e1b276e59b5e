//! Programs of released commits, as users still run them.
//!
//! Not here: how they are built (`scripts/released`).

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

/// 0.1.0: the first release. Its builds know no feature levels.
pub const FIRST: &str = "583d185";

/// The second release, which supports feature level 10.
pub const SECOND: &str = "10bc577";

/// The third release, which supports feature level 15.
pub const THIRD: &str = "07e7b54f";

/// The fault that a load records if it runs on nodes of [`FIRST`], so that causality across shards is not checked.
pub const NO_TIME: &str = "clocks: nodes of the first release do not tell what time a client has seen";

/// The folder of a released commit's programs; None, reported as a skip, where the clone does not hold the commit.
pub fn binaries(commit: &str) -> Result<Option<PathBuf>> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/released");
    let built = Command::new(script).arg(commit).output()?;
    let said = String::from_utf8_lossy(&built.stderr);
    if said.contains("does not hold commit") {
        kv_tier::skip(said.trim())?;
        return Ok(None);
    }
    ensure!(built.status.success(), "{said}");
    Ok(Some(PathBuf::from(String::from_utf8_lossy(&built.stdout).trim())))
}
