//! Applies changes of the cluster-wide runtime settings (`kvctl settings`) to this node.
//!
//! Not here: the controller, the trace exporter and the disk monitor, which read the settings in each round.

use std::sync::Arc;

use kv_node_base::config::live;
use kv_node_base::{log, telemetry};
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;

/// Applies the settings of each new catalog version until cancelled.
pub(super) async fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let mut version = shared.current.watch();
    let mut applied = Vec::new();
    loop {
        let settings = shared.view.load().catalog().settings.clone();
        if settings != applied {
            let config = live::apply(&shared.config, &settings);
            telemetry::set_filter(&config.log);
            shared.admission.set_requests_max(config.requests_max);
            if let Some(limiter) = shared.connection_limiter.get() {
                limiter.set_clients_max(config.connection_limit());
            }
            shared.host.context().set_rates(config.snapshot_bytes_per_second, config.check_bytes_per_second);
            shared.activity.configure(&config);
            let said: Vec<_> = settings.iter().map(|setting| format!("{}={}", setting.name, setting.value)).collect();
            log::info!(settings = said.join(" "), "applied the cluster settings");
            applied = settings;
        }
        if !matches!(cancel.run_until_cancelled(version.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}
