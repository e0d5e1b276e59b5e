//! Fuzz targets for the product's parsers (docs/testing/fuzzing.md). scripts/fuzz runs them with libFuzzer, and this
//! crate's tests run them on seeded mutations.
//!
//! Invariant: a target opens no socket, and no file that its input names.

#[cfg(test)]
mod tests;
mod targets;
mod target;
mod command_seeds;
mod database;
mod entries;
mod support;

pub use self::support::with_boundary_number;
pub use self::target::Target;
pub use self::targets::TARGETS;
