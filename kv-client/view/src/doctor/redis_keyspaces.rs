//! Doctor rule for keyspaces that have the name of a Redis database, and settings with which nodes refuse its commands.
//!
//! Not here: damaged values (`redis_values`).

use kv_proto::pb::admin::v1::{Keyspace, KeyspaceState, SettingListing};
use kv_proto::redis_rows::{BlockingSetting, database};

use super::{Facts, Finding, Severity, finding};

/// Returns whether nodes refuse the Redis commands of the database that this keyspace stores.
pub fn blocks_redis(keyspace: &Keyspace) -> bool {
    keyspace.state() != KeyspaceState::Deleting && BlockingSetting::of(keyspace).is_some()
}

/// Returns whether a node with these settings listens for Redis clients.
pub fn has_redis_port(settings: &[SettingListing]) -> bool {
    let is_port = |setting: &&SettingListing| matches!(&*setting.name, "redis_listen" | "redis_cluster_listen");
    settings.iter().filter(is_port).any(|setting| !setting.value.is_empty())
}

pub(super) fn findings(facts: &Facts) -> impl Iterator<Item = Finding> {
    // Without a Redis port, the keyspace may have its name by coincidence.
    let severity = if facts.has_redis_port { Severity::Critical } else { Severity::Note };
    let blocked = facts.keyspaces.iter().filter(|keyspace| blocks_redis(keyspace));
    blocked.filter_map(move |keyspace| finding_of(keyspace, severity))
}

fn finding_of(keyspace: &Keyspace, severity: Severity) -> Option<Finding> {
    let name = &keyspace.name;
    let database = database(name)?;
    let blocked = |cause: &str| {
        let what = format!("all commands on Redis database {database} are refused, because keyspace {name} {cause}");
        finding(severity, "redis-database-blocked", format!("keyspace {name}"), what)
    };
    Some(match BlockingSetting::of(keyspace)? {
        BlockingSetting::RangeKind => blocked("is a range keyspace")
            .help("to use the database, first save the keyspace's keys", format!("kvctl -k {name} export {name}.jsonl"))
            .help("then delete it; the next Redis command recreates it", format!("kvctl keyspace delete {name}")),
        BlockingSetting::MaxAge => blocked("has a maximum key age")
            .help("to use the database, remove the maximum age", format!("kvctl keyspace update {name} --max-age 0s")),
    })
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::KeyspaceKind;

    use super::super::tests::{healthy, names, text};

    #[test]
    fn a_blocked_database_is_critical_only_in_a_cluster_with_a_redis_port() {
        let mut facts = healthy();
        facts.keyspaces[0].max_age_seconds = 60;
        assert!(names(&facts).is_empty());
        facts.keyspaces[0].name = "redis3".into();
        assert_eq!(names(&facts), ["note redis-database-blocked keyspace redis3"]);
        facts.has_redis_port = true;
        assert_eq!(names(&facts), ["critical redis-database-blocked keyspace redis3"]);
        assert_eq!(text(&facts, "redis-database-blocked").1, ["kvctl keyspace update redis3 --max-age 0s"]);
        facts.keyspaces[0].max_age_seconds = 0;
        assert!(names(&facts).is_empty());
        facts.keyspaces[0].set_kind(KeyspaceKind::Range);
        let (_, commands) = text(&facts, "redis-database-blocked");
        assert_eq!(commands, ["kvctl -k redis3 export redis3.jsonl", "kvctl keyspace delete redis3"]);
    }
}
