//! Presentation code shared by kvctl, the REST API and the web console: the assessment of a cluster, doctor's
//! findings, JSON documents, and formatting of numbers, keys and values.
//!
//! Invariants: this crate opens no connection; documents may gain fields but never lose them.
//!
//! Not here: terminal output (kvctl); HTTP and HTML (kv-web).

pub mod bundle;
pub mod capacity;
pub mod gather;
pub mod doctor;
pub mod assessment;
pub mod advise;
pub mod actions;
pub mod shards;
pub mod keyspaces;
pub mod loads;
pub mod disk;
pub mod activity;
pub mod webhook;
pub mod settings;
pub mod restore_needs;
pub mod encryption;
pub mod nodes;
pub mod schedules;
pub mod access;
pub mod audit;
pub mod etcd_store;
pub mod etcd_locks;
pub mod entries;
pub mod kubernetes;
pub mod redis_commands;
pub mod human;
pub mod text;
pub mod document;
