//! A node's administrative services, scheduled backups, monitors of consumer groups and standbys, and alert webhook.
//!
//! May use: kv-node-state and the layers below it, but not kv-node-serving. The local build does not optimise this
//! crate, so work for each request, heartbeat or stored byte belongs in another one.
//!
//! Not here: deciding on catalog edits (kv-node-planner); copying a backup's data (kv-backup).

pub mod services;
#[cfg(not(feature = "sim"))]
pub mod backups;
#[cfg(not(feature = "sim"))]
pub mod webhook;
#[cfg(not(feature = "sim"))]
pub mod consumers;
#[cfg(not(feature = "sim"))]
pub mod standbys;
#[cfg(not(feature = "sim"))]
mod own_client;
