//! The version string that `kvctl --version` prints.
//!
//! Not here: data formats, which are versioned separately.

/// The release version, followed by `+` and the commit that was built.
pub(crate) const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), env!("KV_COMMIT"));
