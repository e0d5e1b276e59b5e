//! Completes a history, by waiting for the leases and the watchers, and turns the checker's report into a judgement.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use futures::future::{BoxFuture, try_join_all};
use kv_checkers::etcd::rule::Report;
use tokio::try_join;

use super::caller::Caller;
use super::run::Run;
use super::watcher::{Role, Watcher};
use crate::context::Judgement;

/// The most violations in a judgement. One fault often causes many, and each prints whole messages.
const VIOLATIONS_MAX: usize = 10;

/// Runs watchers during the load, and then until all leases have ended and all watchers have caught up.
pub(super) async fn watch_during(
    run: &Run,
    reference: &mut Watcher<'_>,
    roles: &[Role],
    load: BoxFuture<'_, Result<()>>,
) -> Result<()> {
    let load = async {
        load.await?;
        run.context.healed().await;
        settle(run).await
    };
    let mut watchers = Vec::from_iter(roles.iter().map(|role| Watcher::new(run, *role)));
    try_join!(load, reference.follow(), try_join_all(watchers.iter_mut().map(Watcher::follow)))?;
    // A write with an unknown outcome may have been applied since, and another watcher may have seen it.
    settle(run).await?;
    reference.follow().await
}

/// Sets the revision that the watchers must reach.
async fn settle(run: &Run) -> Result<()> {
    let settled = run.context.eventually(Caller::new(run).await_end_of_leases()).await;
    let revision = settled.context("after the heal, reads fail or keys outlive their leases")??;
    run.state.lock().final_revision = Some(revision);
    Ok(())
}

pub(super) fn required_counts(report: &Report) -> BTreeMap<&'static str, usize> {
    BTreeMap::from([
        ("etcd_responses", report.responses),
        ("etcd_compacted_requests", report.compacted_requests),
        ("etcd_revisions", report.revisions),
        ("etcd_expiries", report.expiries),
        ("etcd_events", report.events),
        ("etcd_progress_notifications", report.progress_notifications),
        ("etcd_compacted_watches", report.compacted_watches),
    ])
}

pub(super) fn judgement(report: &Report, operations: usize) -> Judgement {
    let mut checkers = required_counts(report);
    checkers.insert("etcd_unacknowledged_revisions", report.unacknowledged_revisions);
    let violations = report.violations.iter().take(VIOLATIONS_MAX).map(ToString::to_string).collect();
    Judgement { operations, checkers, violations, ..Judgement::default() }
}
