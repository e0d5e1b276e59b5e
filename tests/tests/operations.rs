//! The tools of an operator: kvctl, doctor, metrics, probes and `scripts/cluster`.

mod apply;
mod capacity;
mod command_line;
mod destructive_actions;
mod disk_usage;
mod doctor;
mod endpoints;
mod explain;
mod failover_setting;
mod local_cluster;
mod metric_values;
mod metrics_page;
mod support_bundle;
