//! What is shown of a cluster, alike by kvctl, REST and the console: JSON documents, doctor's findings, numbers and bytes for people.
//!
//! Invariants: nothing here asks a cluster; the fields of a document only grow.
//!
//! Not here: terminals (kvctl); HTTP and HTML (kv-web).

pub mod doctor;
pub mod actions;
pub mod nodes;
pub mod shards;
pub mod keyspaces;
pub mod loads;
pub mod activity;
pub mod settings;
pub mod schedules;
pub mod access;
pub mod entries;
pub mod human;
pub mod text;
pub mod document;
