//! Settings that hold on every node.
//!
//! Not here: which there are, and which values they take (config, live).

use kv_proto::errors::ServiceError;
use kv_proto::levels::SETTINGS;
use kv_proto::pb::admin::v1::{Cluster, UpdateSettingsRequest, UpdateSettingsResponse};

use super::needs;
use crate::catalog::change::Change;
use crate::catalog::records::{Record, Records};
use crate::config::{Config, live};

/// Sets and resets some; tells what that changes on a node that was started with `own`.
pub fn update(
    records: &Records,
    request: &UpdateSettingsRequest,
    own: &Config,
) -> Result<(Change, UpdateSettingsResponse), ServiceError> {
    let cluster = needs(records, SETTINGS, "settings of the cluster")?;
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
