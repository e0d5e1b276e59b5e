//! Observability: request records and traces, alerts, readiness, and metrics.

pub mod activity;
pub mod alerts;
pub mod readiness;
pub mod metrics;
pub mod named_locks;
