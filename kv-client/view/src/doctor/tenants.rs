//! Doctor rules for tenants: a space quota that is used up or shortens a retention, and backups whose keys exist only in
//! the cluster.

use std::time::Duration;

use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::admin::v1::{FullTenant, ShardListing};
use kv_proto::words::short_list;

use super::{Facts, Finding, Severity, finding};
use crate::human;

/// The problem of the one finding for all tenants whose keys were never exported.
pub(super) const KEY_NOT_EXPORTED: &str = "tenant-key-not-exported";

/// The most tenants that one finding names.
const TENANTS_NAMED_MAX: usize = 10;

/// A warning and not critical, because the cluster works as configured and serves all other tenants.
pub(super) fn finding_of(tenant: &FullTenant) -> Finding {
    let name = &tenant.name;
    let used = human::size(tenant.used_bytes);
    let quota = human::size(tenant.quota_bytes);
    let what = format!(
        "tenant {name} uses {used} of its space quota of {quota}, so its writes are refused; reads and deletes still work. \
         Deleted keys count until their keyspace's retention and its snapshots have ended; `kvctl disk` shows both. \
         In an etcd store they count until it is compacted"
    );
    finding(Severity::Warning, "tenant-full", format!("tenant {name}"), what)
        .help("raise the quota, which takes effect at once", format!("kvctl tenant update {name} --bytes SIZE"))
        .help("or delete keys in its keyspaces, and watch the usage fall", "kvctl tenant list")
}

/// Warns about an etcd store whose history has outgrown the limit that its tenant's quota sets.
pub(super) fn shortened_retention(facts: &Facts, listing: &ShardListing) -> Option<Finding> {
    let kept_ms = listing.replicas.iter().map(|replica| replica.shortened_retention_ms).filter(|ms| *ms > 0).min()?;
    let keyspace_id = listing.shard.as_ref()?.keyspace_id;
    let keyspace = facts.keyspaces.iter().find(|keyspace| keyspace.keyspace_id == keyspace_id)?;
    let tenant = facts.tenants.iter().find(|tenant| tenant.tenant_id == keyspace.tenant_id);
    let tenant = tenant.map_or("TENANT", |tenant| &tenant.name);
    let name = &keyspace.name;
    let kept = human::left(Duration::from_millis(kept_ms));
    let retention = human::duration(Duration::from_secs(keyspace.retention_seconds));
    let what = format!(
        "etcd store {name} keeps {kept} of history instead of {retention}, because its compacted history has outgrown \
         the limit that its tenant's quota sets. An archiver, standby or native watch that is further behind must \
         start again"
    );
    let found = finding(Severity::Warning, "retention-shortened", format!("keyspace {name}"), what)
        .help("raise the quota, and the history grows back", format!("kvctl tenant update {tenant} --bytes SIZE"))
        .help("or accept a shorter retention", format!("kvctl keyspace update {name} --retention DURATION"));
    Some(found)
}

/// Warns about the tenants whose backups would be lost with the cluster.
pub(super) fn unexported_keys(tenants: &[Tenant]) -> Option<Finding> {
    let at_risk = tenants.iter().filter(|tenant| tenant.is_backed_up && !tenant.is_exported && !tenant.is_erased);
    let names: Vec<&str> = at_risk.map(|tenant| tenant.name.as_str()).collect();
    let (noun, state, exported) = match names[..] {
        [] => return None,
        [name] => ("tenant", "has encrypted backups, but its current key was", name),
        _ => ("tenants", "have encrypted backups, but their current keys were", "TENANT"),
    };
    let subject = format!("{noun} {}", short_list(&names, TENANTS_NAMED_MAX));
    let what = format!(
        "{subject} {state} never exported. No backup contains the keys of tenants, so if this cluster is lost, the \
         backups that need them cannot be restored"
    );
    let export = format!("kvctl tenant keys export {exported} FILE");
    let found = finding(Severity::Warning, KEY_NOT_EXPORTED, subject, what)
        .help("export the keys, and store the file apart from the backups", export)
        .help_if(names.len() > TENANTS_NAMED_MAX, "see which tenants' keys are exported", "kvctl tenant list -o json");
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{healthy, names, text};
    use super::*;

    #[test]
    fn each_full_tenant_is_named_with_its_usage_and_the_remedies() {
        let mut facts = healthy();
        let full = |name: &str| FullTenant { name: name.into(), quota_bytes: 4 << 20, used_bytes: 6 << 20 };
        facts.full_tenants = vec![full("acme"), full("shop")];
        assert_eq!(names(&facts), ["warning tenant-full tenant acme", "warning tenant-full tenant shop"]);
        let (what, commands) = text(&facts, "tenant-full");
        assert!(what.starts_with("tenant acme uses 6.0 MiB of its space quota of 4.0 MiB"), "{what}");
        assert_eq!(commands, ["kvctl tenant update acme --bytes SIZE", "kvctl tenant list"]);
    }

    #[test]
    fn only_a_backed_up_tenant_without_an_export_is_reported() {
        let mut facts = healthy();
        let at_risk = |name: &str| Tenant { name: name.into(), is_backed_up: true, ..Tenant::default() };
        facts.tenants = vec![
            at_risk("acme"),
            Tenant { is_exported: true, ..at_risk("exported") },
            Tenant { is_erased: true, ..at_risk("erased") },
            Tenant { is_backed_up: false, ..at_risk("new") },
        ];
        assert_eq!(names(&facts), ["warning tenant-key-not-exported tenant acme"]);
        assert_eq!(text(&facts, "tenant-key-not-exported").1, ["kvctl tenant keys export acme FILE"]);
    }

    #[test]
    fn tenants_without_an_export_share_one_finding_of_bounded_size() {
        let mut facts = healthy();
        let at_risk = |number| Tenant { name: format!("t{number}"), is_backed_up: true, ..Tenant::default() };
        facts.tenants = (0..2).map(at_risk).collect();
        assert_eq!(names(&facts), ["warning tenant-key-not-exported tenants t0 and t1"]);
        facts.tenants = (0..1000).map(at_risk).collect();
        assert_eq!(names(&facts).len(), 1);
        let (what, commands) = text(&facts, "tenant-key-not-exported");
        assert!(what.contains("t8, t9 and 990 more have encrypted backups"), "{what}");
        assert_eq!(commands, ["kvctl tenant keys export TENANT FILE", "kvctl tenant list -o json"]);
    }
}
