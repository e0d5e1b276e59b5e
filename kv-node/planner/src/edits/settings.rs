//! The catalog edit for cluster-wide settings, which override every node's own configuration at runtime.
//!
//! Not here: which settings can be changed, and their validation (`config::live`).

use kv_node_base::config::{Config, live};
use kv_node_base::log;
use kv_node_base::refusals::refused;
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, Records};
use kv_proto::errors::ServiceError;
use kv_proto::levels::{ENCRYPTION_AT_REST, LIVE_LIMITS, SETTINGS};
use kv_proto::pb::admin::v1::{Cluster, RotateStorageKeysResponse, UpdateSettingsRequest, UpdateSettingsResponse};

use super::require_level;

/// Sets and resets cluster settings. The response lists the effect on a node that was started with `own`.
pub fn update(
    records: &Records,
    request: &UpdateSettingsRequest,
    own: &Config,
) -> Result<(Change, UpdateSettingsResponse), ServiceError> {
    let cluster = require_level(records, SETTINGS, "cluster settings")?;
    let (settings, changes) = live::update(own, &cluster.settings, request)?;
    if settings.iter().any(|setting| setting.name == live::ENCRYPT_AT_REST) {
        require_level(records, ENCRYPTION_AT_REST, "encrypted files")?;
    }
    if settings.iter().any(|setting| live::LIMITS.contains(&setting.name.as_str())) {
        require_level(records, LIVE_LIMITS, "changes of disk_free_min and connections_max without a restart")?;
    }
    if settings.iter().any(|setting| setting.name == live::REDIS_VERSION) {
        // Nodes that support only lower levels would ignore the setting.
        require_level(records, LIVE_LIMITS, "changes of redis_version without a restart")?;
    }
    for warning in live::warnings(request) {
        log::warn!("{warning}");
    }
    let mut change = Change::default();
    if settings != cluster.settings {
        change.put(Record::Cluster(Cluster { settings, ..cluster }));
    }
    Ok((change, UpdateSettingsResponse { changes }))
}

/// Begins a new generation of storage keys.
pub fn rotate_storage_keys(
    records: &Records,
    own: &Config,
) -> Result<(Change, RotateStorageKeysResponse), ServiceError> {
    let cluster = require_level(records, ENCRYPTION_AT_REST, "storage keys")?;
    if !live::apply(own, &cluster.settings).encrypt_at_rest {
        let why = "there are no storage keys to rotate: run `kvctl settings set encrypt_at_rest=true` first";
        return Err(refused(why));
    }
    let key_generation = cluster.storage_key_generation + 1;
    let mut change = Change::default();
    change.put(Record::Cluster(Cluster { storage_key_generation: key_generation, ..cluster }));
    Ok((change, RotateStorageKeysResponse { key_generation }))
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::Setting;

    use super::*;

    #[test]
    fn a_setting_that_older_nodes_would_ignore_waits_for_its_feature_level() {
        for (name, value) in [("redis_version", "8.0.0"), ("connections_max", "1000"), ("disk_free_min", "1GiB")] {
            let set = vec![Setting { name: name.into(), value: value.into() }];
            let request = UpdateSettingsRequest { set, reset: Vec::new() };
            let update_at = |feature_level| {
                let cluster = Some(Cluster { feature_level, ..Cluster::default() });
                let updated = update(&Records { cluster, ..Records::default() }, &request, &Config::default());
                updated.map(|(change, _)| !change.is_empty()).map_err(|error| error.to_string())
            };
            let refusal = update_at(LIVE_LIMITS - 1).unwrap_err();
            assert!(refusal.contains(name) && refusal.contains("require feature level 17"), "{refusal}");
            assert_eq!(update_at(LIVE_LIMITS), Ok(true), "{name}");
        }
    }
}
