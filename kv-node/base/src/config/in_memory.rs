//! The configuration of a memory node: the settings of `--dev`, and those that `storage = "memory"` implies or forbids.
//!
//! Invariants: a memory node creates a new cluster at each start and contacts no other node. It forgets its votes and
//! its log when it stops, so it must never be a part of another node's quorum.
//!
//! Not here: refusing nodes that ask to join (`services::peer`); the shares of the memory budget (`memory`).

use std::net::SocketAddr;

use super::Config;

/// Changes the defaults for `--dev`. The file, variables and flags override them.
pub(super) fn set_dev_defaults(config: &mut Config) {
    config.bootstrap = true;
    config.redis_listen = Some(SocketAddr::from(([127, 0, 0, 1], 6379)));
    config.log = "warn".to_owned();
}

/// Replaces the settings that are fixed on a memory node. Returns a warning if a data directory is ignored.
pub(super) fn imply_settings(config: &mut Config) -> Option<String> {
    if !config.is_in_memory() {
        return None;
    }
    config.bootstrap = true;
    // No follower will ever need old entries.
    config.log_entries_kept = 0;
    // A compaction writes its output before it deletes its input, which may be all the data.
    config.disk_free_min = config.memory_file_bytes() / 2;
    let ignored = std::mem::take(&mut config.data_dir);
    (!ignored.as_os_str().is_empty())
        .then(|| format!("data_dir: {} is neither read nor written, because storage is memory", ignored.display()))
}

/// Refuses the settings that would make a memory node one of several.
pub(super) fn check(need: &mut impl FnMut(bool, &str, String), config: &Config) {
    for (key, is_set) in [
        ("join", !config.join.is_empty()),
        ("join_token_file", !config.join_token_file.as_os_str().is_empty()),
        ("bootstrap_nodes", config.bootstrap_nodes > 1),
    ] {
        let why = "a memory node always runs alone: remove this setting, or set storage to rocksdb";
        need(!(config.is_in_memory() && is_set), key, why.to_owned());
    }
}
