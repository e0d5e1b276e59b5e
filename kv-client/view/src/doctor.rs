//! The diagnosis behind `kvctl doctor` and the console: a pure function from observed facts to findings, each with
//! commands that help.
//!
//! Invariants:
//! - no I/O and no clock: the same facts always produce the same findings in the same order;
//! - every finding suggests a command;
//! - each cause is reported once: replicas on a dead node belong to that node's finding, and shards or nodes with a
//!   common cause share one finding;
//! - a suggested command works in this cluster, or follows the step that it needs;
//! - no suggestion makes things worse: doctor never suggests removing or emptying a node that a quorum needs.
//!
//! Not here: gathering facts (`gather`); which nodes are sick and which shards available (`assessment`); printing
//! findings (kvctl, kv-web).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::limits::REPLICAS_ROOM;
use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::admin::v1::{
    Action, ActionState, BackupSchedule, FullTenant, GetBalanceResponse, Keyspace, KeyspaceState, Node, NodeListing,
    NodeState, NodeStatus, ShardListing,
};
use kv_proto::phrases::WAITING_FOR;

pub use crate::assessment::read_only_shards;
use crate::assessment::{Assessment, NodeHealth, Sickness, witnesses};
use crate::document::document;
use crate::human;
use crate::shards::{empty_voters, is_joint, leader_of, voter_nodes};

mod actions;
pub mod alerts;
mod backups;
pub mod consumers;
mod disks;
mod distance;
mod election_timeouts;
pub mod encrypted_values;
mod few_replicas;
mod jobs;
mod leaders;
mod balance;
mod memory;
mod nodes;
mod old_versions;
mod outages;
pub mod redis_keyspaces;
pub mod redis_values;
pub mod references;
mod restarts;
pub mod restores;
mod security;
mod shards;
mod sickness;
mod unreachable;
mod voters;
mod zones;
mod ranges;
pub mod standbys;
mod storage;
mod drain;
mod tenants;
#[cfg(test)]
mod tests;
mod timestamps;
pub mod node_commands;
mod platform;

/// The error of an [`Endpoint`] that timed out.
pub const NO_ANSWER_IN_TIME: &str = "no answer in time";

/// Stands for an address that the operator must fill in.
const ADDRESS_PLACEHOLDER: &str = "HOST:PORT";

/// The observations of a cluster from which [`diagnose`] works.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The endpoints that were queried.
    pub endpoints: Vec<Endpoint>,
    /// Each node's catalog record and reported status.
    pub nodes: Vec<NodeListing>,
    /// The keyspaces in the catalog.
    pub keyspaces: Vec<Keyspace>,
    /// Each shard's descriptor and the status of its replicas.
    pub shards: Vec<ShardListing>,
    /// The shards that `shards` omits, because the catalog that lists them is out of date.
    pub outdated_shards: Vec<u64>,
    /// A slightly earlier sample of `shards`, to distinguish a replica that is catching up from a stalled one. May be
    /// empty.
    pub earlier: Vec<ShardListing>,
    /// The errors of the requests that failed while these facts were gathered.
    pub unanswered: Vec<String>,
    /// Running and finished actions.
    pub actions: Vec<Action>,
    /// The balancer's state; `None` if the cluster has no automatic balancing.
    pub balance: Option<GetBalanceResponse>,
    /// The backup schedules.
    pub schedules: Vec<BackupSchedule>,
    /// The tenants in the catalog, including deleted ones that remain for their keys.
    pub tenants: Vec<Tenant>,
    /// The names of the keyspaces whose tenant was deleted, from [`references::orphaned_keyspaces`].
    pub orphaned_keyspaces: Vec<String>,
    /// Tenants that have used up their space quota. Nodes of earlier builds report none.
    pub full_tenants: Vec<FullTenant>,
    /// The result of reading the standby keyspaces' state directly. Without it, the nodes' reports count.
    pub standbys: Option<Result<Vec<Standby>, String>>,
    /// Whether the queried node has a Redis port. Needed only if a keyspace [blocks](redis_keyspaces::blocks_redis) a
    /// Redis database.
    pub has_redis_port: bool,
    /// The time of the observations, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The numbers by which scripts/cluster knows the nodes that it started, by address.
    pub script_nodes: BTreeMap<String, u32>,
}

impl Facts {
    /// Returns whether a keyspace's tenant was erased, so that none of its values can ever be read or checked.
    pub fn is_erased(&self, keyspace: &Keyspace) -> bool {
        self.tenants.iter().any(|tenant| tenant.tenant_id == keyspace.tenant_id && tenant.is_erased)
    }
}

/// A keyspace that replicates a keyspace of a primary cluster.
#[derive(Clone, Debug)]
pub struct Standby {
    /// The keyspace's name.
    pub name: String,
    /// The address of the primary cluster.
    pub address: String,
    /// The time up to which changes have been replicated; `None` before the first ones arrive.
    pub reached_ms: Option<u64>,
}

/// One address of `--endpoints`.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The address as the user wrote it.
    pub address: String,
    /// The endpoint's cluster, or the error from querying the endpoint.
    pub answer: Result<String, String>,
}

/// The severity of a finding, most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Requests fail, or one more failure makes them fail.
    Critical,
    /// The cluster serves requests but needs attention.
    Warning,
    /// Informational; not a problem.
    Note,
}

impl Severity {
    /// Returns the severity's name in lower case.
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }
}

/// A problem or note for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The severity.
    pub severity: Severity,
    /// Stable name of the kind of problem, for programs.
    pub problem: &'static str,
    /// The affected object: "node 3", "nodes 1 and 2", "shard 7", "shards 2, 3 and 4", "action 2" or "cluster".
    pub subject: String,
    /// The IDs of the affected nodes, for findings that can cover several.
    pub nodes: Vec<u64>,
    /// A description of the problem in one or two sentences.
    pub what: String,
    /// Suggested remedies, the most likely first.
    pub help: Vec<Help>,
    /// The same finding for each subject that programs track separately: each node, or the catalog and the other
    /// shards. Empty if there is only one such subject.
    pub parts: Vec<Finding>,
}

/// A command, and when to use it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, schemars::JsonSchema)]
pub struct Help {
    /// When or why to run the command.
    pub when: String,
    /// A command to paste into a shell.
    pub command: String,
}

document! {
    /// The findings about a cluster, most severe first.
    DiagnosisView(findings: &[Finding]) {
        healthy: bool = !has_problems(findings),
        findings: Vec<FindingView> = findings.iter().flat_map(Finding::views).collect(),
    }

    /// A problem or note for the operator.
    FindingView(finding: &Finding) {
        /// critical, warning or note.
        severity: &'static str = finding.severity.name(),
        problem: &'static str = finding.problem,
        subject: String = finding.subject.clone(),
        what: String = finding.what.clone(),
        help: Vec<Help> = finding.help.clone(),
    }
}

fn help(when: impl Into<String>, command: impl Into<String>) -> Help {
    Help { when: when.into(), command: command.into() }
}

fn finding(severity: Severity, problem: &'static str, subject: impl Into<String>, what: impl Into<String>) -> Finding {
    Finding {
        severity,
        problem,
        subject: subject.into(),
        nodes: Vec::new(),
        what: what.into(),
        help: Vec::new(),
        parts: Vec::new(),
    }
}

/// Returns one finding for nodes with a common cause. `describe` words it for all of them, and for each one alone.
fn shared_finding(ids: &[u64], describe: impl Fn(&[u64]) -> Finding) -> Finding {
    let of = |ids: &[u64]| describe(ids).of_nodes(ids);
    let parts = if ids.len() > 1 { ids.chunks(1).map(of).collect() } else { Vec::new() };
    Finding { parts, ..of(ids) }
}

impl Finding {
    /// Returns the finding's JSON documents: one per node, because programs look up a node by the subject.
    pub fn views(&self) -> Vec<FindingView> {
        if self.nodes.is_empty() {
            vec![FindingView::of(self)]
        } else {
            self.split().iter().map(FindingView::of).collect()
        }
    }

    /// Whether the finding says that a check could not be completed.
    pub fn is_incomplete_check(&self) -> bool {
        self.problem.ends_with("-unchecked") || self.problem == "standby-unknown"
    }

    /// Returns the parts, or the finding itself if it has none.
    fn split(&self) -> &[Self] {
        if self.parts.is_empty() { std::slice::from_ref(self) } else { &self.parts }
    }

    /// Whether the finding reports that shards serve no requests.
    fn is_outage(&self) -> bool {
        matches!(self.problem, "cluster-unreachable" | "no-quorum" | "no-leader")
    }

    fn of_nodes(self, ids: &[u64]) -> Self {
        Self { subject: human::nodes(ids), nodes: ids.to_vec(), ..self }
    }

    fn help(mut self, when: impl Into<String>, command: impl Into<String>) -> Self {
        self.help.push(help(when, command));
        self
    }

    fn help_all(mut self, steps: Vec<Help>) -> Self {
        self.help.extend(steps);
        self
    }

    fn help_if(self, condition: bool, when: impl Into<String>, command: impl Into<String>) -> Self {
        if condition { self.help(when, command) } else { self }
    }
}

/// Returns the findings, most severe first. An outage precedes other critical findings, even its cause.
pub fn diagnose(facts: &Facts) -> Vec<Finding> {
    let cluster = ClusterState::new(facts);
    let mut findings = endpoints(&cluster);
    findings.extend(catalog(&cluster));
    if !facts.nodes.is_empty() {
        if let Some(found) = memory::finding_of(&cluster) {
            findings.push(found);
        } else {
            findings.extend(disks::findings(&cluster));
            findings.extend(disks::filling(&cluster));
        }
        findings.extend(sickness::findings(&cluster));
        findings.extend(nodes::findings(&cluster));
        findings.extend(restarts::findings(&cluster));
        findings.extend(storage::findings(&cluster));
        findings.extend(jobs::findings(&cluster));
        findings.extend(distance::findings(&cluster));
        findings.extend(election_timeouts::finding_of(&cluster));
        findings.extend(security::findings(&cluster));
        findings.extend(shards::findings(&cluster));
        findings.extend(voters::findings(&cluster));
        findings.extend(zones::findings(&cluster));
        findings.extend(ranges::findings(&cluster));
        findings.extend(few_replicas::findings(&cluster));
        findings.extend(timestamps::findings(&cluster));
        findings.extend(leaders::finding_of(&cluster));
        findings.extend(balance::findings(&cluster));
        findings.extend(actions::findings(&cluster));
        findings.extend(facts.full_tenants.iter().map(tenants::finding_of));
        findings.extend(facts.shards.iter().filter_map(|shard| tenants::shortened_retention(facts, shard)));
        findings.extend(tenants::unexported_keys(&facts.tenants));
        findings.extend(facts.orphaned_keyspaces.iter().map(String::as_str).map(references::orphaned_keyspace));
        findings.extend(redis_keyspaces::findings(facts));
        findings.extend(backups::findings(&cluster));
        findings.extend(consumers::findings(&cluster));
        findings.extend(standbys::findings(&cluster));
    }
    findings.sort_by_key(|finding| (finding.severity, !finding.is_outage()));
    findings
}

/// Whether any finding is more than a note.
pub fn has_problems(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.severity < Severity::Note)
}

/// The facts, with the indexes that the rules need.
struct ClusterState<'a> {
    facts: &'a Facts,
    nodes: BTreeMap<u64, (&'a Node, Option<&'a NodeStatus>)>,
    running: Vec<&'a Action>,
    assessment: Assessment,
}

impl<'a> ClusterState<'a> {
    fn new(facts: &'a Facts) -> Self {
        let members = facts.nodes.iter().filter_map(|listing| Some((listing.node.as_ref()?, listing.status.as_ref())));
        let nodes = members
            .filter(|(node, _)| node.state() != NodeState::Removed)
            .map(|(node, status)| (node.node_id, (node, status)))
            .collect();
        let running = facts.actions.iter().filter(|action| action.state() == ActionState::Running).collect();
        Self { facts, nodes, running, assessment: Assessment::of(&facts.nodes, &facts.shards) }
    }

    fn status(&self, node: u64) -> Option<&'a NodeStatus> {
        self.nodes.get(&node).and_then(|(_, status)| *status)
    }

    fn is_alive(&self, node: u64) -> bool {
        self.status(node).is_some()
    }

    /// Returns whether a node is sick and serves no requests. Its finding covers the symptoms.
    fn is_out_of_service(&self, node: u64) -> bool {
        self.assessment.node(node).sickness().is_some_and(Sickness::is_out_of_service)
    }

    /// Returns whether a node answers, and counts towards quorums.
    fn works(&self, node: u64) -> bool {
        self.is_alive(node) && !self.is_out_of_service(node)
    }

    /// Returns whether a node does not answer, and none of the answering nodes receives its heartbeats.
    fn is_confirmed_down(&self, node: u64) -> bool {
        self.assessment.node(node) == NodeHealth::Down && witnesses(node, &self.facts.nodes).next().is_none()
    }

    /// Returns whether a shard has an outage. A new shard has none yet.
    fn is_unavailable(&self, listing: &ShardListing) -> bool {
        listing.shard.as_ref().is_some_and(|shard| !shard.creating) && self.assessment.outage(listing).is_some()
    }

    fn name(&self, node: u64) -> String {
        match self.nodes.get(&node) {
            Some((record, _)) => format!("node {node} ({})", record.address),
            None => format!("node {node}"),
        }
    }

    fn names(&self, nodes: &[u64]) -> String {
        human::list(&nodes.iter().map(|node| self.name(*node)).collect::<Vec<_>>())
    }

    fn takes_replicas(&self, id: u64) -> bool {
        let Some((node, Some(status))) = self.nodes.get(&id) else { return false };
        self.assessment.node(id) == NodeHealth::Up && node.state() == NodeState::Active && !status.read_only
    }

    /// Nodes that can take a replica of a shard, emptiest first.
    fn candidates(&self, listing: &ShardListing) -> Vec<u64> {
        let holders: BTreeSet<u64> = replicas_of(listing).map(|replica| replica.node_id).collect();
        let fitting = self.nodes.keys().copied().filter(|id| self.takes_replicas(*id) && !holders.contains(id));
        let mut candidates: Vec<_> = fitting.filter_map(|id| Some((self.status(id)?.replicas.len(), id))).collect();
        candidates.sort_unstable();
        candidates.into_iter().map(|(_, id)| id).collect()
    }

    /// Counts the nodes that the placement controller finds for another replica of a shard. Such a node needs space for
    /// several replicas of this size.
    fn target_count(&self, listing: &ShardListing) -> usize {
        let bytes = listing.replicas.iter().map(|replica| replica.data_bytes).max().unwrap_or_default();
        let candidates = self.candidates(listing).into_iter().filter_map(|node| self.status(node));
        let free = candidates.map(|status| status.disk_free_bytes.saturating_sub(status.disk_free_min_bytes));
        free.filter(|free| *free >= bytes.saturating_mul(REPLICAS_ROOM)).count()
    }

    /// Returns whether every shard keeps its quorum without this node, and a majority of all nodes is reachable.
    fn is_dispensable(&self, node: u64) -> bool {
        self.is_majority_reachable() && !self.is_needed(node)
    }

    /// Returns whether a shard may have no quorum without this node, whose data must then not be given up.
    fn is_needed(&self, node: u64) -> bool {
        let is_deleted = |listing: &ShardListing| {
            let id = listing.shard.as_ref().map(|shard| shard.keyspace_id);
            let mut keyspaces = self.facts.keyspaces.iter();
            keyspaces.any(|keyspace| Some(keyspace.keyspace_id) == id && keyspace.state() == KeyspaceState::Deleting)
        };
        self.facts.shards.iter().any(|listing| !self.keeps_quorum(listing, node) && !is_deleted(listing))
    }

    /// Returns whether a majority of a shard's voters is reachable and has its data without this node.
    fn keeps_quorum(&self, listing: &ShardListing, node: u64) -> bool {
        let voters = voter_nodes(listing);
        if is_joint(listing) && self.is_unavailable(listing) {
            return replicas_of(listing).all(|replica| replica.node_id != node);
        }
        let empty = empty_voters(listing);
        let others = voters.iter().filter(|voter| **voter != node && self.works(**voter) && !empty.contains(voter));
        !voters.contains(&node) || others.count() * 2 > voters.len()
    }

    /// Returns whether more than half of the nodes are reachable.
    fn is_majority_reachable(&self) -> bool {
        self.nodes.values().filter(|(_, status)| status.is_none()).count() * 2 < self.nodes.len()
    }

    /// Returns whether each of these shards has a reachable node that can take another replica.
    fn has_spare_node(&self, shards: &[u64]) -> bool {
        let is_one =
            |listing: &&ShardListing| listing.shard.as_ref().is_some_and(|shard| shards.contains(&shard.shard_id));
        self.facts.shards.iter().filter(is_one).all(|listing| !self.candidates(listing).is_empty())
    }

    /// Returns the status of the cluster's only node if that is a memory node.
    fn memory_node(&self) -> Option<&'a NodeStatus> {
        self.nodes.values().filter_map(|(_, status)| *status).find(|status| status.in_memory)
    }

    /// Returns whether the cluster is at this feature level, or about to reach it.
    fn has_level(&self, level: u32) -> bool {
        self.nodes.values().filter_map(|(_, status)| *status).all(|status| status.noted_feature_level >= level)
    }

    fn has_running_action(&self, shard: u64) -> bool {
        self.running.iter().any(|action| action.shard_id == shard)
    }
}

fn replicas_of(listing: &ShardListing) -> impl Iterator<Item = &kv_proto::pb::admin::v1::Replica> {
    listing.shard.iter().flat_map(|shard| &shard.replicas)
}

fn endpoints(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let endpoints = &cluster.facts.endpoints;
    let unreachable: Vec<&Endpoint> = endpoints.iter().filter(|endpoint| endpoint.answer.is_err()).collect();
    if !endpoints.is_empty() && unreachable.len() == endpoints.len() {
        let reasons: Vec<String> = unreachable
            .iter()
            .filter_map(|endpoint| Some(format!("{}: {}", endpoint.address, endpoint.answer.as_ref().err()?)))
            .collect();
        let what = format!("no endpoint is serving: {}", reasons.join("; "));
        let waits = reasons.iter().any(|reason| reason.contains(WAITING_FOR));
        // A running process accepts connections however slow it is, so a timeout means that it is running.
        let are_late =
            unreachable.iter().all(|endpoint| endpoint.answer.as_ref().is_err_and(|why| why == NO_ANSWER_IN_TIME));
        let finding = finding(Severity::Critical, "cluster-unreachable", "cluster", what)
            .help_if(
                are_late,
                "retry with a longer timeout; if that fails too, the nodes are hung",
                "kvctl --timeout 30s doctor",
            )
            .help_if(
                !are_late && !cluster.facts.script_nodes.is_empty(),
                "start the local cluster",
                "scripts/cluster up",
            )
            .help_if(
                waits,
                "if a node is waiting for others, start those that it lists",
                "curl http://HOST:HTTP_PORT/readyz",
            )
            .help("if the cluster has other addresses", "kvctl --endpoints HOST:PORT,... doctor");
        return vec![finding];
    }
    let clusters: BTreeSet<&String> = endpoints.iter().filter_map(|endpoint| endpoint.answer.as_ref().ok()).collect();
    let mut findings = Vec::new();
    if clusters.len() > 1 {
        let what = format!("the endpoints belong to {} different clusters", clusters.len());
        let advice = "kvctl --endpoints HOST:PORT,... status";
        findings.push(
            finding(Severity::Critical, "endpoints-mixed", "cluster", what)
                .help("list the endpoints of one cluster only", advice),
        );
    }
    // kvctl's default endpoints are those of three local nodes, and a memory node has only the first.
    if cluster.memory_node().is_some() {
        return findings;
    }
    let members: BTreeSet<&str> = cluster.nodes.values().map(|(node, _)| node.address.as_str()).collect();
    // Containers are reached at mapped ports of this machine, which are not the nodes' own addresses.
    let has_containers = cluster.any(|status| !status.container.is_empty());
    let is_known = |address: &str| members.contains(address) || (has_containers && address.starts_with("127.0.0.1:"));
    for endpoint in unreachable.iter().filter(|endpoint| !is_known(&endpoint.address)) {
        let what = format!("endpoint {} does not answer and is not a node of this cluster", endpoint.address);
        let found = finding(Severity::Note, "endpoint-unknown", format!("endpoint {}", endpoint.address), what);
        let addresses = members.iter().copied().collect::<Vec<_>>().join(",");
        findings.push(found.help("use the nodes of this cluster", format!("export KV_ENDPOINTS={addresses}")));
    }
    findings
}

/// Reports a cluster that is reachable but does not return its state, or that has no keyspace for data yet.
fn catalog(cluster: &ClusterState<'_>) -> Option<Finding> {
    let facts = cluster.facts;
    if let Some(why) = facts.unanswered.first() {
        let what = format!("the cluster's state could not be read, so these findings are incomplete: {why}");
        let found = finding(Severity::Critical, "catalog-unreadable", "cluster", what)
            .help("see which nodes answer", "kvctl health")
            .help("if the cluster has just started, check again", "kvctl doctor");
        return Some(found);
    }
    if !facts.outdated_shards.is_empty() {
        let what = format!(
            "the node that answered has an old catalog, so {} could not be checked: other nodes know of a later \
             merge, move or deletion",
            human::shards(&facts.outdated_shards)
        );
        let found = finding(Severity::Warning, "catalog-outdated", "cluster", what);
        return Some(found.help("check again, or ask another node", "kvctl --endpoints HOST:PORT,... doctor"));
    }
    let has_data = facts.keyspaces.iter().any(|keyspace| keyspace.keyspace_id != SYSTEM_KEYSPACE.0);
    if has_data || facts.nodes.is_empty() {
        return None;
    }
    let nodes = human::count(cluster.nodes.len(), "node");
    let verb = if cluster.nodes.len() == 1 { "has" } else { "have" };
    let what = format!(
        "there is no keyspace for data; a new cluster creates one when all its initial nodes have joined, and \
         {nodes} {verb}"
    );
    let found = finding(Severity::Warning, "no-keyspace", "cluster", what)
        .help("see which nodes have joined", "kvctl node list")
        .help("or create one", "kvctl keyspace create NAME");
    Some(found)
}
