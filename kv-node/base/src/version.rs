//! The version string of this build.
//!
//! Not here: storage and wire formats, which have their own version numbers.

pub use kv_proto::program_version::{RELEASE as VERSION, current};
