//! Doctor rule for shards whose commit timestamps are ahead of the clocks, because a leader once had a wrong time.
//!
//! Timestamps never go back, so the remedies are to wait or to copy the keyspace into new shards.
//!
//! Not here: clocks that are off now (nodes).

use std::time::Duration;

use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::pb::access::v1::AuditLevel;
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceKind, ShardListing};

use super::redis_keyspaces::blocks_redis;
use super::{ClusterState, Finding, Severity, finding};
use crate::human;

/// One finding for each keyspace with such shards.
pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    cluster.facts.keyspaces.iter().filter_map(|keyspace| finding_of(keyspace, &cluster.facts.shards)).collect()
}

fn finding_of(keyspace: &Keyspace, shards: &[ShardListing]) -> Option<Finding> {
    let lead = |listing: &ShardListing| {
        let shard = listing.shard.as_ref().filter(|shard| shard.keyspace_id == keyspace.keyspace_id)?;
        let ahead_ms = listing.replicas.iter().map(|replica| replica.timestamps_ahead_ms).max()?;
        (ahead_ms > 0).then_some((shard.shard_id, ahead_ms))
    };
    let (mut ids, ahead_ms): (Vec<u64>, Vec<u64>) = shards.iter().filter_map(lead).unzip();
    ids.sort_unstable();
    let ahead = human::left(Duration::from_millis(ahead_ms.into_iter().max()?));
    let subject = human::shards(&ids);
    let name = &keyspace.name;
    let cause = format!("the timestamps of {subject} (keyspace {name}) are up to {ahead} ahead of the clocks");
    let wait = format!("if the clocks are right, it ends by itself in {ahead}");
    if keyspace.keyspace_id == SYSTEM_KEYSPACE.0 {
        let what = format!("{cause}; this does not affect requests");
        return Some(finding(Severity::Note, "timestamps-ahead", subject, what).help(wait, "kvctl doctor"));
    }
    let what = format!(
        "{cause}. Until the clocks catch up, backups of the keyspace and transactions across its shards fail with \
         CLOCK_AHEAD, and TTLs there do not run down"
    );
    let found = finding(Severity::Critical, "timestamps-ahead", subject, what)
        .help("first check on each machine that the clocks are not behind", "timedatectl timesync-status")
        .help(wait, "kvctl doctor");
    // The cluster would refuse to create the keyspace again after its deletion, or its revisions would go back.
    if blocks_redis(keyspace) || keyspace.etcd.is_some() {
        return Some(found);
    }
    let recreate = "or, unless other systems compare the fencing tokens of its locks, which would go back, stop the \
                    keyspace's writers and recreate it";
    // Commands without the tenant would store an encrypted keyspace in plaintext, and its name is not among the facts.
    if keyspace.tenant_id != 0 || keyspace.link.is_some() {
        let when = format!("{recreate} as docs/troubleshooting.md describes, with the same tenant and replication");
        return Some(found.help(when, "kvctl -o json keyspace list"));
    }
    let when = format!("{recreate}, then restore its grants and placement settings (docs/troubleshooting.md)");
    Some(found.help(when, recreate_commands(keyspace)))
}

/// One shell line that copies a keyspace into new shards.
fn recreate_commands(keyspace: &Keyspace) -> String {
    let name = &keyspace.name;
    let kind = if keyspace.kind() == KeyspaceKind::Range { "--range" } else { "--hash" };
    let seconds = |flag: &str, seconds: u64| if seconds == 0 { String::new() } else { format!(" {flag} {seconds}s") };
    let retention = seconds("--retention", keyspace.retention_seconds);
    let max_age = seconds("--max-age", keyspace.max_age_seconds);
    let audit = match keyspace.audit() {
        AuditLevel::Unspecified | AuditLevel::Off => "",
        AuditLevel::Writes => " --audit writes",
        AuditLevel::All => " --audit all",
    };
    let commands = [
        format!("kvctl -k {name} export {name}.jsonl --no-snapshot"),
        format!("kvctl keyspace delete {name} --yes"),
        format!("kvctl keyspace create {name} {kind} --replicas {}{retention}{max_age}{audit}", keyspace.replicas),
        format!("kvctl -k {name} import {name}.jsonl"),
    ];
    commands.join(" && ")
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::SYSTEM_KEYSPACE;
    use kv_proto::pb::access::v1::AuditLevel;

    use super::super::tests::{healthy, names, text};

    #[test]
    fn shards_with_future_timestamps_are_named_once_per_keyspace_with_a_remedy() {
        let mut facts = healthy();
        facts.shards[1].replicas[0].timestamps_ahead_ms = 60_000;
        facts.shards[3].replicas[2].timestamps_ahead_ms = 7_200_000;
        assert_eq!(names(&facts), ["critical timestamps-ahead shards 3 and 5"]);
        let (what, commands) = text(&facts, "timestamps-ahead");
        assert!(what.contains("(keyspace default) are up to 2h 0m ahead"), "{what}");
        assert!(commands[2].starts_with("kvctl -k default export default.jsonl --no-snapshot && "), "{commands:?}");

        facts.keyspaces[0].keyspace_id = SYSTEM_KEYSPACE.0;
        facts.shards[1].shard.as_mut().unwrap().keyspace_id = SYSTEM_KEYSPACE.0;
        assert!(names(&facts).contains(&"note timestamps-ahead shard 3".to_owned()), "{:?}", names(&facts));
    }

    #[test]
    fn the_commands_that_recreate_a_keyspace_keep_its_settings_and_never_drop_its_tenant() {
        let mut facts = healthy();
        facts.shards[1].replicas[0].timestamps_ahead_ms = 60_000;
        facts.keyspaces[0].retention_seconds = 3600;
        facts.keyspaces[0].max_age_seconds = 60;
        facts.keyspaces[0].set_audit(AuditLevel::All);
        let (_, commands) = text(&facts, "timestamps-ahead");
        assert!(commands[2].contains(" --retention 3600s --max-age 60s --audit all && "), "{commands:?}");

        let mut blocked = facts.clone();
        blocked.keyspaces[0].name = "redis0".into();
        assert!(!text(&blocked, "timestamps-ahead").1.concat().contains("keyspace delete"));

        facts.keyspaces[0].tenant_id = 7;
        let (_, commands) = text(&facts, "timestamps-ahead");
        assert!(!commands.concat().contains("keyspace delete"), "{commands:?}");
    }

    #[test]
    fn the_advice_to_recreate_a_keyspace_warns_of_its_fencing_tokens() {
        let mut facts = healthy();
        facts.shards[1].replicas[0].timestamps_ahead_ms = 60_000;
        for tenant_id in [0, 7] {
            facts.keyspaces[0].tenant_id = tenant_id;
            let found = super::finding_of(&facts.keyspaces[0], &facts.shards).unwrap();
            assert!(found.help[2].when.contains("fencing tokens of its locks"), "{found:?}");
        }
    }
}
