//! Observability: request records and traces, readiness, and metrics.

pub mod activity;
pub mod readiness;
pub mod metrics;
pub mod named_locks;
