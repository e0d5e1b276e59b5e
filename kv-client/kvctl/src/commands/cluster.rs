//! Commands that administer keyspaces, nodes, shards, settings, upgrades and the alert webhook.

pub(crate) mod keyspace;
pub(crate) mod upgrade;
pub(crate) mod settings;
pub(crate) mod webhook;
pub(crate) mod balance;
pub(crate) mod compact;
pub(crate) mod node;
pub(crate) mod node_view;
pub(crate) mod shard;
pub(crate) mod shard_view;
pub(crate) mod shard_top;
pub(crate) mod shard_check;
pub(crate) mod dry_run;
pub(crate) mod action;
mod catalog;
