//! Cluster-wide settings that can be changed at runtime, like Redis's `CONFIG SET`. They are stored in the catalog and
//! override each node's flags, environment and file. No I/O.
//!
//! Invariants: a value's validity does not depend on the node, and no accepted value prevents its own reset.
//!
//! Not here: applying a change to a running node (`node::settings`).

use kv_proto::errors::{ServiceError, Violation};
use kv_proto::pb::admin::v1::{Setting, SettingChange, SettingListing, UpdateSettingsRequest};

use super::Config;
use super::check::check;
use super::file::unknown_key;
use super::settings::{self, SETTINGS};

/// Maximum length of a value. Every catalog update carries all values.
const VALUE_BYTES_MAX: usize = 1024;
/// Minimum rate limit in bytes per second. Below it, the wait for one chunk would outlast correcting the setting.
const RATE_MIN: u64 = 1 << 20;

/// The name of the setting that turns encryption at rest on.
pub const ENCRYPT_AT_REST: &str = "encrypt_at_rest";

/// The name of the setting for the announced Redis version.
pub const REDIS_VERSION: &str = "redis_version";

/// Settings that nodes before feature level [`kv_proto::levels::LIVE_LIMITS`] read only when they start.
pub const LIMITS: [&str; 2] = ["connections_max", "disk_free_min"];

/// Returns the cluster setting that turns encryption at rest on, in its canonical form.
#[must_use]
pub fn encryption_enabled() -> Setting {
    Setting { name: ENCRYPT_AT_REST.to_owned(), value: true.to_string() }
}

fn find(name: &str) -> Result<&'static settings::Setting, String> {
    let key = name.trim().replace('-', "_");
    match SETTINGS.iter().find(|setting| setting.key == key) {
        Some(setting) if setting.is_live() => Ok(setting),
        Some(setting) => {
            Err(format!("cannot change while nodes run: restart them one by one with --{}", setting.flag()))
        }
        None => Err(unknown_key(name)),
    }
}

/// Returns a node's effective configuration: its own, overridden by the cluster settings.
#[must_use]
pub fn apply(own: &Config, of_cluster: &[Setting]) -> Config {
    let mut config = own.clone();
    for Setting { name, value } in of_cluster {
        // The value was validated before it was stored.
        let _ = find(name).and_then(|setting| (setting.set)(&mut config, value));
    }
    if own.is_in_memory() {
        // It is a fixed share of the memory budget.
        config.disk_free_min = own.disk_free_min;
    }
    config
}

/// Lists all settings with their effective and default values.
#[must_use]
pub fn list(own: &Config, of_cluster: &[Setting]) -> Vec<SettingListing> {
    let config = apply(own, of_cluster);
    let defaults = Config::default();
    let listing = |setting: &settings::Setting| SettingListing {
        name: setting.key.to_owned(),
        value: (setting.show)(&config),
        default_value: (setting.show)(&defaults),
        is_live: setting.is_live(),
        is_of_cluster: of_cluster.iter().any(|set| set.name == setting.key),
        help: setting.help.to_owned(),
    };
    SETTINGS.iter().map(listing).collect()
}

/// Validates a value and returns its canonical form.
fn checked(setting: &settings::Setting, value: &str) -> Result<String, String> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(format!("is {} bytes; at most {VALUE_BYTES_MAX}", value.len()));
    }
    let mut config = Config::default();
    (setting.set)(&mut config, value)?;
    if let Some(error) = check(&config).into_iter().find(|error| error.key == setting.key) {
        return Err(error.what);
    }
    // A misspelt level counts as a target, and would silence every node.
    if super::log_filter::parse(&config.log).is_ok_and(|filter| filter.default_level().is_none()) {
        return Err("names no level: error, warn, info, debug or trace, as in info,kv_raft=debug".to_owned());
    }
    if [config.snapshot_bytes_per_second, config.check_bytes_per_second].iter().any(|rate| (1..RATE_MIN).contains(rate))
    {
        return Err("must be at least 1MiB, or 0 for no limit".to_owned());
    }
    Ok((setting.show)(&config))
}

/// Returns the cluster settings after a request, and the resulting changes on a node configured with `own`.
pub fn update(
    own: &Config,
    before: &[Setting],
    request: &UpdateSettingsRequest,
) -> Result<(Vec<Setting>, Vec<SettingChange>), ServiceError> {
    let live_count = SETTINGS.iter().filter(|setting| setting.is_live()).count();
    if !(1..=live_count).contains(&(request.set.len() + request.reset.len())) {
        return Err(ServiceError::invalid(
            "set",
            format!("must name 1 to {live_count} settings, including those in reset"),
        ));
    }
    let mut after = before.to_vec();
    let mut named = Vec::new();
    let mut violations = Vec::new();
    let set = request.set.iter().map(|setting| (&setting.name, Some(&setting.value)));
    for (name, value) in set.chain(request.reset.iter().map(|name| (name, None))) {
        let field: String = name.chars().take(kv_proto::limits::NAME_BYTES_MAX).collect();
        let changed = find(&field).and_then(|setting| {
            if named.contains(&setting.key) {
                return Err("is named twice".to_owned());
            }
            named.push(setting.key);
            let value = value.map(|value| checked(setting, value)).transpose()?;
            after.retain(|other| other.name != setting.key);
            after.extend(value.map(|value| Setting { name: setting.key.to_owned(), value }));
            Ok(())
        });
        violations.extend(changed.err().map(|description| Violation { field, description }));
    }
    if !violations.is_empty() {
        return Err(ServiceError::Invalid { violations });
    }
    after.sort_by(|one, other| one.name.cmp(&other.name));
    let changed = list(own, before).into_iter().zip(list(own, &after)).filter(|(old, new)| old != new);
    Ok((
        after,
        changed.map(|(old, new)| SettingChange { name: old.name, before: old.value, after: new.value }).collect(),
    ))
}

/// Returns the warnings to log about the values that a request sets.
pub fn warnings(request: &UpdateSettingsRequest) -> impl Iterator<Item = String> {
    request.set.iter().filter_map(|setting| find(&setting.name).ok()?.warning(&setting.value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(pairs: &[(&str, &str)]) -> UpdateSettingsRequest {
        let set = pairs.iter().map(|&(name, value)| Setting { name: name.into(), value: value.into() }).collect();
        UpdateSettingsRequest { set, reset: Vec::new() }
    }

    #[test]
    fn a_cluster_setting_overrides_the_node_setting_until_it_is_reset() {
        let own = Config { requests_max: 7, ..Config::default() };
        let (stored, changes) = update(&own, &[], &set(&[("requests-max", " 9 ")])).unwrap();
        assert_eq!((apply(&own, &stored).requests_max, changes[0].before.as_str()), (9, "7"));
        let reset = UpdateSettingsRequest { reset: vec!["requests_max".into()], ..set(&[]) };
        let (stored, changes) = update(&own, &stored, &reset).unwrap();
        assert_eq!((stored.len(), changes[0].after.as_str()), (0, "7"));
        assert!(SETTINGS.iter().all(|setting| find(setting.key).is_ok() == setting.is_live()));
    }

    #[test]
    fn a_duration_in_months_causes_a_warning() {
        let request = set(&[("merge-after", "30M"), ("slow_request", "30m"), ("check_bytes_per_second", "30M")]);
        let found: Vec<_> = warnings(&request).collect();
        assert!(matches!(&found[..], [only] if only.starts_with("merge_after: ")), "{found:?}");
    }

    #[test]
    fn one_invalid_setting_refuses_the_whole_update_with_a_remedy() {
        for (name, value, said) in [
            ("slow_requests", "1s", "did you mean slow_request"),
            ("slow_request", "20", "as in 100ms"),
            ("memory_budget", "1GiB", "restart them one by one with --memory-budget"),
            ("requests_max", "0", "at least 1"),
            ("redis_version", "latest", "as in 7.4.0"),
            ("log", "debgu", "names no level"),
            ("snapshot_bytes_per_second", "64", "at least 1MiB"),
            ("merge_after", "2h", "named twice"),
        ] {
            let error = update(&Config::default(), &[], &set(&[("merge_after", "1h"), (name, value)])).unwrap_err();
            assert!(error.to_string().contains(said), "{error}");
        }
    }
}
