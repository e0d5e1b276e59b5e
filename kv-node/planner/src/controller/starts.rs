//! Collects the actions and leader moves that one round starts. They share one catalog change, since each action takes
//! its id from the same counter.
//!
//! Not here: choosing them (`repair`, `resize`, `balance`).

use std::collections::BTreeSet;

use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, RecordKey};
use kv_proto::pb::admin::v1::{Action, BalanceStep, Cluster};

use super::step::{Step, catalog};
use crate::edits::actions::watch;

/// The most actions that one round starts, which bounds the size of their catalog change.
const STARTS_PER_ROUND_MAX: usize = 128;

pub(super) struct Starts {
    cluster: Cluster,
    change: Change,
    pub(super) actions: Vec<Action>,
    /// Shards that wait for a repair, a split or a merge, and that the balancer must leave alone.
    pub(super) claimed: BTreeSet<u64>,
    /// The steps other than repairs, for operators.
    pub(super) descriptions: Vec<BalanceStep>,
    /// The same for the log.
    log: Vec<String>,
    has_repairs: bool,
}

impl Starts {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            change: Change::default(),
            actions: Vec::new(),
            claimed: BTreeSet::new(),
            descriptions: Vec::new(),
            log: Vec::new(),
            has_repairs: false,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.actions.len() >= STARTS_PER_ROUND_MAX
    }

    /// Gives an action its id, and returns that id.
    pub(super) fn start(&mut self, action: Action) -> u64 {
        let action = Action { action_id: self.cluster.next_action_id, ..action };
        self.cluster.next_action_id += 1;
        watch(&mut self.change, &action);
        if action.merged_shard_id != 0 {
            self.change.watch(RecordKey::Shard(action.merged_shard_id));
        }
        self.change.put(Record::Action(action.clone()));
        self.actions.push(action);
        self.cluster.next_action_id - 1
    }

    pub(super) fn start_repair(&mut self, action: Action) {
        self.has_repairs = true;
        self.start(action);
    }

    pub(super) fn put(&mut self, record: Record) {
        self.change.put(record);
    }

    pub(super) fn describe(&mut self, line: String, step: BalanceStep) {
        self.log.push(line);
        self.descriptions.push(step);
    }

    /// Whether this round writes the shard's descriptor or starts an action on it.
    pub(super) fn changes(&self, shard: u64) -> bool {
        self.change.writes().any(|(key, _)| key == RecordKey::Shard(shard))
            || self.actions.iter().any(|action| [action.shard_id, action.merged_shard_id].contains(&shard))
    }

    pub(super) fn step(&self) -> Option<Step> {
        let mut change = self.change.clone();
        if !self.actions.is_empty() {
            change.put(Record::Cluster(self.cluster.clone()));
        }
        let repairs = self.has_repairs.then(|| "begins actions".to_owned());
        let others = (!self.log.is_empty()).then(|| format!("balances: {}", self.log.join("; ")));
        catalog(change, &repairs.into_iter().chain(others).collect::<Vec<_>>().join("; "))
    }
}
