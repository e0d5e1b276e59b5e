//! The version that kv-node and kvctl report.
//!
//! A program's `main` supplies it at run time. As a constant, the commit would make cargo compile the libraries again after
//! every commit.
//!
//! Not here: storage and wire formats, which have their own version numbers.

use std::sync::OnceLock;

/// The release version, without a commit.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

static VERSION: OnceLock<&str> = OnceLock::new();

/// Sets the program's version. Only the first call has an effect.
pub fn set(version: &'static str) {
    VERSION.get_or_init(|| version);
}

/// The release version, followed by `+` and the commit if the program knows it.
#[must_use]
pub fn current() -> &'static str {
    VERSION.get().copied().unwrap_or(RELEASE)
}
