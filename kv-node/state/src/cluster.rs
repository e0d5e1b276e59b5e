//! Cluster management: joining nodes, the placement controller, catalog edits, and the replicas that this node hosts.

pub mod membership;
pub mod controller;
pub mod editor;
pub mod locator;
pub mod host;
pub mod peers;
pub mod address_book;
