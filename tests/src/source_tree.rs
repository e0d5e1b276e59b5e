//! Locates the source tree, for tests that read its files or run its scripts.

use std::path::{Path, PathBuf};

/// The root directory of the Cargo workspace.
#[must_use]
pub fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
