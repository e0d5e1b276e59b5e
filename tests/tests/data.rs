//! Reads, writes, transactions, TTLs and watches.

mod calls;
mod conditional_writes;
mod contention;
mod cross_shard;
mod expiry;
mod phantoms;
mod recreated_keyspaces;
mod redis_atomicity;
mod redis_flush;
mod redis_pipelines;
mod redis_scans;
mod redis_shards;
mod redis_values;
mod retention;
mod routing;
mod snapshot_release;
mod transactions;
mod user_keys;
mod watch;
mod watch_lineage;
