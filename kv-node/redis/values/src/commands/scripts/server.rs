//! SELECT and INFO as Lua scripts call them. A script runs on a shard's leader, without a connection, so INFO has only
//! the fields that are the same on every node.
//!
//! Not here: the same commands on a connection (kv-redis).

use bytes::Bytes;
use kv_resp::Reply;

use crate::args::integer;
use crate::db::Db;
use crate::errors::{NOT_INTEGER, Result, error};
use crate::rows::DATABASES;

pub(super) fn select(db: &Db, database: &[u8]) -> Result<Reply> {
    match u32::try_from(integer(database).ok_or(NOT_INTEGER)?) {
        Ok(number) if number == db.database() => Ok(Reply::OK),
        Ok(..DATABASES) => Err(error("ERR a script cannot span databases: select the database before running it")),
        Ok(_) | Err(_) => Err(error("ERR DB index is out of range")),
    }
}

pub(super) fn info(db: &Db, names: &[Bytes]) -> Reply {
    let is_named = |section: &str| names.iter().any(|name| name.eq_ignore_ascii_case(section.as_bytes()));
    let wants_all = names.is_empty() || ["default", "all", "everything"].into_iter().any(is_named);
    let version = format!("redis_version:{}", db.redis_version());
    let time = format!("server_time_usec:{}", db.now().saturating_mul(1000));
    // As on a standalone server, a script may use the keys of all slots.
    let sections: [(&str, &[&str]); 5] = [
        ("Server", &[&version, "redis_mode:standalone", &time]),
        ("Memory", &["maxmemory_policy:noeviction"]),
        ("Persistence", &["loading:0", "aof_enabled:1"]),
        ("Replication", &["role:master"]),
        ("Cluster", &["cluster_enabled:0"]),
    ];
    let wanted = sections.into_iter().filter(|(name, _)| wants_all || is_named(name));
    let texts: Vec<_> = wanted.map(|(name, fields)| format!("# {name}\r\n{}\r\n", fields.join("\r\n"))).collect();
    Reply::Text(texts.join("\r\n"))
}
