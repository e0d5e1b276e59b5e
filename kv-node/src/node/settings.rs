//! Has a running node go by the cluster's settings.
//!
//! Not here: the controller and the exporter of spans, which look at them in each round.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use crate::config::live;
use crate::telemetry;

/// Until cancelled.
pub(super) async fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let (mut version, mut applied) = (shared.current.watch(), Vec::new());
    loop {
        let settings = shared.view.load().catalog().settings.clone();
        if settings != applied {
            let config = live::apply(&shared.config, &settings);
            telemetry::set_filter(&config.log);
            shared.admission.set_requests_max(config.requests_max);
            shared.host.context().set_rates(config.snapshot_bytes_per_second, config.check_bytes_per_second);
            shared.activity.configure(&config);
            let said: Vec<_> = settings.iter().map(|setting| format!("{}={}", setting.name, setting.value)).collect();
            tracing::info!(settings = said.join(" "), "going by the cluster's settings");
            applied = settings;
        }
        if !matches!(cancel.run_until_cancelled(version.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}
