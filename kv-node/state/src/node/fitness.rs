//! Reports this node's fitness to operators and load balancers: the `fitness` readiness check, the log, and the reason
//! for which the node does not lead.
//!
//! Invariants: the check fails only while the node is out of service. A slow disk and probation are warnings.
//!
//! Not here: detecting the faults, and replacing the node's leaders (kv-raft).

use std::sync::Arc;

use kv_node_base::config::Config;
use kv_proto::pb::admin::v1::UnfitCause;
use kv_raft::transport::Fitness;
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use crate::observe::readiness::Check;

/// Follows the node's fitness until cancelled.
pub(super) async fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let transport = shared.host.context().transport();
    let mut changes = transport.watch_fitness();
    loop {
        let fitness = transport.fitness(shared.node());
        let is_disk_hung = fitness.cause == Some(UnfitCause::HungDisk);
        shared.current.set_disk_hung(is_disk_hung);
        shared.audit.set_disk_hung(is_disk_hung);
        let check = check(fitness, &shared.config);
        shared.host.set_fitness(match &check {
            Check::Passed => None,
            Check::Warned(why) | Check::Failed(why) => Some(why.clone()),
        });
        shared.readiness.set("fitness", check);
        if !matches!(cancel.run_until_cancelled(changes.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}

fn check(fitness: Fitness, config: &Config) -> Check {
    let Some(cause) = fitness.cause else {
        let why = "it has recovered from a fault, and leads again once it has stayed fit for a while";
        return if fitness.is_on_probation { Check::Warned(why.to_owned()) } else { Check::Passed };
    };
    let Config { advertise, listen, data_dir, .. } = config;
    let details = match cause {
        UnfitCause::HungDisk | UnfitCause::SlowDisk => format!(": check the volume of {}", data_dir.display()),
        UnfitCause::NoInboundLinks => {
            format!(" at {advertise}, and it listens on {listen}: check `advertise`, `listen` and the firewall")
        }
        UnfitCause::NoOutboundLinks => ", although they connect to it: check its DNS and the firewall".to_owned(),
        UnfitCause::Unspecified => String::new(),
    };
    let why = format!("{}{details}", cause.description());
    if cause.is_out_of_service() { Check::Failed(why) } else { Check::Warned(why) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_is_out_of_service_is_not_ready() {
        let of =
            |cause, is_on_probation| check(Fitness { cause, is_on_probation, is_one_way: false }, &Config::default());
        assert_eq!(of(None, false), Check::Passed);
        assert!(matches!(
            [of(None, true), of(Some(UnfitCause::SlowDisk), false)],
            [Check::Warned(_), Check::Warned(_)]
        ));
        for cause in [UnfitCause::HungDisk, UnfitCause::NoInboundLinks, UnfitCause::NoOutboundLinks] {
            assert!(matches!(of(Some(cause), false), Check::Failed(why) if why.starts_with(cause.description())));
        }
    }
}
