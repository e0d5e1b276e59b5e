//! The version string of this build.
//!
//! Not here: storage and wire formats, which have their own version numbers.

/// The release version, followed by `+` and the commit that was built.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), env!("KV_COMMIT"));
