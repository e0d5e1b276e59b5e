//! The part of `doctor` that reads the values of Redis databases and looks for missing pages.
//!
//! Not here: how a value is checked (kv-backup), the wording of the findings (kv-view).

use std::time::Duration;

use futures::future::join_all;
use kv_backup::redis_values::find_damaged;
use kv_client::Client;
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceState, LinkRole};
use kv_proto::redis_rows::database;
use kv_view::doctor::redis_values::{Unfinished, ValueCheck};
use kv_view::doctor::{Facts, Finding};
use tokio::time::timeout;

use super::served_keyspaces;

/// Checks all `readable` databases at the same time, each for at most `limit`.
pub(super) async fn findings(client: &Client, facts: &Facts, readable: &[String], limit: Duration) -> Vec<Finding> {
    // A standby gets heads before their pages while it copies. Its values are those of its primary.
    let is_standby = |keyspace: &Keyspace| keyspace.link.as_ref().is_some_and(|link| link.role() == LinkRole::Follows);
    let served = &served_keyspaces(facts);
    let checked = facts.keyspaces.iter().filter(|keyspace| {
        keyspace.state() != KeyspaceState::Deleting && !is_standby(keyspace) && !facts.is_erased(keyspace)
    });
    let checks = checked.filter_map(|keyspace| {
        let database = database(&keyspace.name)?;
        Some(async move {
            if readable.contains(&keyspace.name) {
                return check(client, &keyspace.name, database, limit).await;
            }
            let why = if served.contains(keyspace.name.as_str()) {
                Unfinished::Failed("this user may not read the whole keyspace".to_owned())
            } else {
                Unfinished::Unavailable
            };
            ValueCheck { database, damaged: Vec::new(), unfinished: Some(why) }
        })
    });
    join_all(checks).await.iter().flat_map(ValueCheck::findings).collect()
}

async fn check(client: &Client, name: &str, database: u32, limit: Duration) -> ValueCheck {
    let mut damaged = Vec::new();
    let ended = timeout(limit, find_damaged(&client.keyspace(name), |key| damaged.push(key))).await;
    let unfinished = match ended {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(Unfinished::Failed(error.to_string())),
        Err(_) => Some(Unfinished::TimeLimit(limit)),
    };
    ValueCheck { database, damaged, unfinished }
}
