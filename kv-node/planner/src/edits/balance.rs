//! The catalog edit that pauses or resumes automatic load balancing.
//!
//! Not here: the balancer (`cluster::controller::balance`).

use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, Records};
use kv_proto::errors::ServiceError;
use kv_proto::levels::SPLITS;

use super::require_level;

/// Pauses or resumes balancing.
pub fn pause(records: &Records, paused: bool) -> Result<Change, ServiceError> {
    let mut cluster = require_level(records, SPLITS, "pausing and resuming the balancer")?;
    let mut change = Change::default();
    if cluster.balance_paused != paused {
        cluster.balance_paused = paused;
        change.put(Record::Cluster(cluster));
    }
    Ok(change)
}
