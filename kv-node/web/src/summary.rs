//! Collects and caches the cluster's status and doctor findings for the console.
//!
//! Invariants: a node polls the other nodes at most once per second, however many consoles are open, and not at all
//! while none is.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kv_proto::pb::access::v1::GetCallerResponse;
use kv_proto::pb::admin::v1::{
    ListKeyspacesRequest, ListLoadsRequest, ListShardsRequest, NodeListing, NodeState, ShardListing,
};
use kv_view::assessment::Assessment;
use kv_view::capacity::{CapacityView, LoadFactor, Observations, plan};
use kv_view::doctor::{Facts, Finding, diagnose};
use kv_view::gather;
use kv_view::shards::{Kinds, kinds};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::call::Call;
use crate::problem::Problem;
use crate::restore_checks::RestoreChecks;

const CACHE_TTL: Duration = Duration::from_secs(1);
/// After a longer gap between polls, first-seen times are reset, because a finding may have cleared and returned.
const POLL_GAP_MAX: Duration = Duration::from_secs(120);

pub(crate) struct Summary {
    pub(crate) cluster_id: String,
    pub(crate) feature_level: u32,
    pub(crate) facts: Facts,
    pub(crate) assessment: Assessment,
    pub(crate) kinds: Kinds,
    pub(crate) findings: Vec<Finding>,
    since_ms: BTreeMap<(&'static str, String), u64>,
    restores: RestoreChecks,
    taken: Instant,
    changes: u64,
}

impl Summary {
    /// Polls all nodes. `before` is the previous summary.
    pub(crate) async fn take(call: &Call, before: Option<&Self>) -> Result<Self, Problem> {
        let changes = call.shared.changes.load(Ordering::Relaxed);
        let sample = gather::sample(call, &ListShardsRequest::default()).await?;
        let assessment = sample.assess();
        let cluster_id = sample.catalog.cluster_id.clone();
        let feature_level = sample.catalog.feature_level;
        let mut facts = gather::facts(call, sample).await;
        let earlier = before.filter(|before| before.taken.elapsed() >= CACHE_TTL);
        facts.earlier = earlier.map(|before| before.facts.shards.clone()).unwrap_or_default();
        let findings = diagnose(&facts);
        facts.earlier = Vec::new();
        let since = |finding: &Finding| {
            (
                (finding.problem, finding.subject.clone()),
                before.and_then(|before| before.since_ms(finding)).unwrap_or(facts.now_ms),
            )
        };
        let since_ms = findings.iter().map(since).collect();
        let kinds = kinds(&facts.keyspaces);
        Ok(Self {
            cluster_id,
            feature_level,
            facts,
            assessment,
            kinds,
            findings,
            since_ms,
            restores: before.map(|before| before.restores.clone()).unwrap_or_default(),
            taken: Instant::now(),
            changes,
        })
    }

    /// Adds the finding about unfinished restores. Only the console does so, because this reads from the keyspaces.
    async fn check_restores(&mut self, call: &Call, caller: &GetCallerResponse, before: Option<&Self>) {
        self.restores.refresh(call, caller, &self.facts.keyspaces).await;
        let Some(found) = self.restores.finding(&self.facts.keyspaces) else { return };
        let since_ms = before.and_then(|before| before.since_ms(&found)).unwrap_or(self.facts.now_ms);
        self.since_ms.insert((found.problem, found.subject.clone()), since_ms);
        self.findings.push(found);
        self.findings.sort_by_key(|finding| finding.severity);
    }

    /// Computes the capacity report, for which it also asks for the busiest shards.
    pub(crate) async fn capacity(&self, call: &Call, times: LoadFactor) -> Result<CapacityView, Problem> {
        let loads = call.ask(ListLoadsRequest::default()).await?.shards;
        let Facts { nodes, shards, keyspaces, .. } = &self.facts;
        Ok(plan(Observations { nodes, shards, keyspaces, loads: &loads }, times))
    }

    /// Returns the time since which every poll has reported this finding.
    pub(crate) fn since_ms(&self, finding: &Finding) -> Option<u64> {
        self.since_ms.get(&(finding.problem, finding.subject.clone())).copied()
    }

    /// Returns all nodes that have not been removed.
    pub(crate) fn members(&self) -> impl Iterator<Item = &NodeListing> {
        self.facts
            .nodes
            .iter()
            .filter(|listing| listing.node.as_ref().is_some_and(|node| node.state() != NodeState::Removed))
    }

    pub(crate) fn shard(&self, id: u64) -> Option<&ShardListing> {
        self.facts.shards.iter().find(|listing| listing.shard.as_ref().is_some_and(|shard| shard.shard_id == id))
    }
}

/// The last summary.
#[derive(Default)]
pub(crate) struct Cache(Mutex<Option<Arc<Summary>>>);

impl Cache {
    pub(crate) async fn get(&self, call: &Call, caller: &GetCallerResponse) -> Result<Arc<Summary>, Problem> {
        // The cached summary may come from another user's request. This call checks that the caller has the observe
        // permission.
        call.ask(ListKeyspacesRequest {}).await?;
        let mut last = self.0.lock().await;
        let changes = call.shared.changes.load(Ordering::Relaxed);
        if let Some(fresh) = last.as_ref().filter(|last| last.taken.elapsed() < CACHE_TTL && last.changes == changes) {
            return Ok(Arc::clone(fresh));
        }
        let before = last.as_deref().filter(|last| last.taken.elapsed() < POLL_GAP_MAX);
        let mut summary = Summary::take(call, before).await?;
        summary.check_restores(call, caller, before).await;
        Ok(Arc::clone(last.insert(Arc::new(summary))))
    }
}
