//! The catalog edit for cluster-wide settings, which override every node's own configuration at runtime.
//!
//! Not here: which settings can be changed, and their validation (`config::live`).

use kv_proto::errors::ServiceError;
use kv_proto::levels::SETTINGS;
use kv_proto::pb::admin::v1::{Cluster, UpdateSettingsRequest, UpdateSettingsResponse};

use super::require_level;
use crate::catalog::change::Change;
use crate::catalog::records::{Record, Records};
use crate::config::{Config, live};

/// Sets and resets cluster settings. The response lists the effect on a node that was started with `own`.
pub fn update(
    records: &Records,
    request: &UpdateSettingsRequest,
    own: &Config,
) -> Result<(Change, UpdateSettingsResponse), ServiceError> {
    let cluster = require_level(records, SETTINGS, "cluster settings")?;
    let (settings, changes) = live::update(own, &cluster.settings, request)?;
    for warning in live::warnings(request) {
        tracing::warn!("{warning}");
    }
    let mut change = Change::default();
    if settings != cluster.settings {
        change.put(Record::Cluster(Cluster { settings, ..cluster }));
    }
    Ok((change, UpdateSettingsResponse { changes }))
}
