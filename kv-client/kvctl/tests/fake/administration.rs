//! The fake node's administrative state, including the actions that it has started.

use bytes::Bytes;
use kv_proto::keys::{self, Layout};
use kv_proto::levels::SPLITS;
use kv_proto::pb::admin::v1 as admin;
use tonic::Request;

use super::{Fake, KEYSPACE, SHARD};

/// The shard that a split makes.
const NEW_SHARD: u64 = 9;

/// The catalog, nodes and shards of a larger cluster, as one of its nodes returns them.
#[derive(Clone)]
pub(crate) struct Lists {
    pub(crate) catalog: admin::Catalog,
    pub(crate) nodes: Vec<admin::NodeListing>,
    pub(crate) shards: Vec<admin::ShardListing>,
}

pub(super) struct Administration {
    lists: Option<Lists>,
    pub(super) feature_level: u32,
    pub(super) catalog_version: u64,
    pub(super) is_paused: bool,
    /// Whether the call that is being answered is to change nothing.
    is_dry_run: bool,
    /// Calls, and whether each was to change nothing.
    calls: Vec<(&'static str, bool)>,
}

impl Default for Administration {
    fn default() -> Self {
        Self {
            lists: None,
            feature_level: SPLITS,
            catalog_version: 0,
            is_paused: false,
            is_dry_run: false,
            calls: Vec::new(),
        }
    }
}

impl Fake {
    /// Returns these lists from now on, instead of those of a single node.
    pub(crate) fn show(&self, lists: Lists) {
        self.state.lock().unwrap().administration.lists = Some(lists);
    }

    pub(super) fn lists(&self) -> Option<Lists> {
        self.state.lock().unwrap().administration.lists.clone()
    }

    /// Is of a cluster at this feature level.
    pub(crate) fn set_feature_level(&self, level: u32) {
        self.state.lock().unwrap().administration.feature_level = level;
    }

    /// Sets the version of the catalog. The listed node gains one version with each listing.
    pub(crate) fn set_catalog_version(&self, version: u64) {
        self.state.lock().unwrap().administration.catalog_version = version;
    }

    pub(super) fn listed_status(&self) -> admin::NodeStatus {
        let listings = self.calls("list_nodes").0 as u64;
        let catalog_version = listings.min(self.state.lock().unwrap().administration.catalog_version);
        admin::NodeStatus { catalog_version, ..self.status() }
    }

    /// How often this was asked for: as a change, and as a dry run.
    pub(crate) fn calls(&self, name: &str) -> (usize, usize) {
        let state = self.state.lock().unwrap();
        let count = |dry| state.administration.calls.iter().filter(|call| **call == (name, dry)).count();
        (count(false), count(true))
    }

    pub(super) fn note_call<T>(&self, name: &'static str, request: &Request<T>) {
        let is_dry_run = request.metadata().get("kv-dry-run").is_some_and(|value| value == "1");
        let mut state = self.state.lock().unwrap();
        state.administration.is_dry_run = is_dry_run;
        state.administration.calls.push((name, is_dry_run));
    }

    /// Begins an action that is done after it was asked for twice, or fails.
    pub(super) fn begin(&self, kind: admin::ActionKind, fails: bool) -> admin::Action {
        self.begin_as(kind, fails, admin::Action::default())
    }

    pub(super) fn begin_split(&self, at: &Bytes) -> admin::Action {
        let at: &[u8] = if at.is_empty() { b"middle" } else { at };
        let split_key = keys::encode(KEYSPACE, Layout::Range, at);
        let split = admin::Action { split_key, new_shard_id: NEW_SHARD, ..admin::Action::default() };
        self.begin_as(admin::ActionKind::Split, false, split)
    }

    pub(super) fn begin_merge(&self) -> admin::Action {
        let merge = admin::Action { merged_shard_id: NEW_SHARD, ..admin::Action::default() };
        self.begin_as(admin::ActionKind::Merge, false, merge)
    }

    fn begin_as(&self, kind: admin::ActionKind, fails: bool, more: admin::Action) -> admin::Action {
        let action = admin::Action {
            action_id: 7,
            kind: kind.into(),
            shard_id: SHARD,
            to_node_id: if kind == admin::ActionKind::Split { 0 } else { 1 },
            state: admin::ActionState::Running.into(),
            progress: if fails { "node 9 is gone" } else { "catching up" }.into(),
            started_ms: 1_700_000_000_000,
            ended_ms: 1_700_000_002_500,
            ..more
        };
        let mut state = self.state.lock().unwrap();
        if !state.administration.is_dry_run {
            state.action = action.clone();
        }
        action
    }
}
