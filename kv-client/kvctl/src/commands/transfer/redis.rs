//! Migration from Redis: checks an external server for compatibility, and imports a server or a dump with its types.
//!
//! Not here: importing a dump as JSON values (`transfer::import`); running commands in the cluster (`commands::redis`).

// The commands come first, then their shared modules.
pub(crate) mod check;
pub(crate) mod import;

mod server;
pub(crate) mod address;
