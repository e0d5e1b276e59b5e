//! What is wrong with a cluster and which command helps: a pure function from facts to findings.
//!
//! Invariants:
//! - no I/O, no clock: the same facts always give the same findings in the same order;
//! - every finding names a command that helps;
//! - a cause is named once: replicas on a dead node are part of the node's finding, shards and nodes that suffer from the
//!   same are one finding;
//! - no command is named that would make it worse: nodes that a quorum needs are never to be removed.
//!
//! Not here: how facts are gathered and findings printed (kvctl, checkup; kv-web, summary).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::pb::admin::v1::{
    Action, ActionState, BackupSchedule, FullTenant, GetBalanceResponse, Keyspace, Node, NodeListing, NodeState,
    NodeStatus, ReplicaRole, ShardListing,
};

use crate::document::document;
use crate::human;
use crate::shards::leader_of;

mod backups;
mod disks;
mod distance;
mod leaders;
mod nodes;
pub mod redis_values;
mod security;
mod shards;
mod unreachable;
mod standbys;
mod tenants;
#[cfg(test)]
mod tests;
mod timestamps;

/// Why an endpoint did not answer that took too long.
pub const NO_ANSWER_IN_TIME: &str = "no answer in time";

/// Where only the reader knows the address.
const PLACE: &str = "HOST:PORT";

/// Members that a new node is told of: any one will do.
const SEEDS: usize = 5;
/// An action that runs longer than this is worth a look; moving a large shard takes minutes.
const ACTION_SLOW_MS: u64 = 10 * 60 * 1000;

/// What was seen of a cluster at one time.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The endpoints asked.
    pub endpoints: Vec<Endpoint>,
    /// As the catalog and the nodes themselves say.
    pub nodes: Vec<NodeListing>,
    /// As the catalog says.
    pub keyspaces: Vec<Keyspace>,
    /// As the catalog and the nodes that hold them say.
    pub shards: Vec<ShardListing>,
    /// The same a moment earlier, to tell a replica that catches up from one that stands still; may be empty.
    pub earlier: Vec<ShardListing>,
    /// What the cluster did not answer, and why.
    pub unanswered: Vec<String>,
    /// Running and ended.
    pub actions: Vec<Action>,
    /// None of a cluster that does not spread its load by itself.
    pub balance: Option<GetBalanceResponse>,
    /// Of backups that the cluster makes by itself.
    pub schedules: Vec<BackupSchedule>,
    /// Tenants that have used up their space quota. Nodes of earlier builds report none.
    pub full_tenants: Vec<FullTenant>,
    /// Keyspaces that follow those of another cluster, if there are any, or why they cannot be read.
    pub standbys: Option<Result<Vec<Standby>, String>>,
    /// When, in milliseconds since the epoch.
    pub now_ms: u64,
    /// The numbers by which scripts/cluster knows the nodes that it started, by address.
    pub script_nodes: BTreeMap<String, u32>,
}

/// A keyspace that follows one of another cluster.
#[derive(Clone, Debug)]
pub struct Standby {
    /// Its name.
    pub name: String,
    /// Where the other cluster is.
    pub address: String,
    /// Up to when changes have come; None before any did.
    pub reached_ms: Option<u64>,
}

/// One address of `--endpoints`.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// As given.
    pub address: String,
    /// The cluster it belongs to, or why it did not answer.
    pub answer: Result<String, String>,
}

/// How bad it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Requests fail, or one more failure makes them fail.
    Critical,
    /// It works, but not as it should.
    Warning,
    /// Good to know; not a problem.
    Note,
}

impl Severity {
    /// In one word.
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }
}

/// Something a person should know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// How bad.
    pub severity: Severity,
    /// Stable name of the kind of problem, for programs.
    pub problem: &'static str,
    /// "node 3", "nodes 1 and 2", "shard 7", "shards 2, 3 and 4", "action 2", "cluster".
    pub subject: String,
    /// If it is several nodes: each, as programs know it.
    pub nodes: Vec<u64>,
    /// What is wrong, in one or two sentences.
    pub what: String,
    /// What helps, most likely first.
    pub help: Vec<Help>,
}

/// A command, and when to use it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, schemars::JsonSchema)]
pub struct Help {
    /// When or why.
    pub when: String,
    /// To be pasted into a shell.
    pub command: String,
}

document! {
    /// What is wrong, worst first.
    DiagnosisView(findings: &[Finding]) {
        healthy: bool = !has_problems(findings),
        findings: Vec<FindingView> = findings.iter().flat_map(Finding::views).collect(),
    }

    /// Something a person should know.
    FindingView(finding: &Finding, subject: String) {
        /// critical, warning or note.
        severity: &'static str = finding.severity.name(),
        problem: &'static str = finding.problem,
        subject: String = subject,
        what: String = finding.what.clone(),
        help: Vec<Help> = finding.help.clone(),
    }
}

fn help(when: impl Into<String>, command: impl Into<String>) -> Help {
    Help { when: when.into(), command: command.into() }
}

fn finding(severity: Severity, problem: &'static str, subject: impl Into<String>, what: impl Into<String>) -> Finding {
    Finding { severity, problem, subject: subject.into(), nodes: Vec::new(), what: what.into(), help: Vec::new() }
}

impl Finding {
    /// Programs look for a node by its name, so each has a finding of its own.
    pub fn views(&self) -> Vec<FindingView> {
        let each = self.nodes.iter().map(|node| format!("node {node}"));
        let subjects: Vec<_> = if self.nodes.is_empty() { vec![self.subject.clone()] } else { each.collect() };
        subjects.into_iter().map(|subject| FindingView::of(self, subject)).collect()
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

    fn help_if(self, condition: bool, when: impl Into<String>, command: impl Into<String>) -> Self {
        if condition { self.help(when, command) } else { self }
    }
}

/// What is wrong, worst first. An outage comes before other critical findings, even before its cause.
pub fn diagnose(facts: &Facts) -> Vec<Finding> {
    let picture = Picture::new(facts);
    let mut findings = endpoints(&picture);
    findings.extend(catalog(&picture));
    if !facts.nodes.is_empty() {
        findings.extend(disks::findings(&picture));
        findings.extend(disks::filling(&picture));
        findings.extend(nodes::findings(&picture));
        findings.extend(distance::findings(&picture));
        findings.extend(security::findings(&picture));
        findings.extend(shards::findings(&picture));
        findings.extend(timestamps::findings(&picture));
        findings.extend(leaders::finding_of(&picture));
        findings.extend(actions(&picture));
        findings.extend(facts.full_tenants.iter().map(tenants::finding_of));
        findings.extend(backups::findings(&picture));
        findings.extend(standbys::findings(&picture));
    }
    findings.sort_by_key(|finding| (finding.severity, !finding.is_outage()));
    findings
}

/// Whether any finding is more than a note.
pub fn has_problems(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.severity < Severity::Note)
}

/// Facts with the look-ups that rules need.
struct Picture<'a> {
    facts: &'a Facts,
    nodes: BTreeMap<u64, (&'a Node, Option<&'a NodeStatus>)>,
    running: Vec<&'a Action>,
}

impl<'a> Picture<'a> {
    fn new(facts: &'a Facts) -> Self {
        let members = facts.nodes.iter().filter_map(|listing| Some((listing.node.as_ref()?, listing.status.as_ref())));
        let nodes = members
            .filter(|(node, _)| node.state() != NodeState::Removed)
            .map(|(node, status)| (node.node_id, (node, status)))
            .collect();
        let running = facts.actions.iter().filter(|action| action.state() == ActionState::Running).collect();
        Self { facts, nodes, running }
    }

    fn status(&self, node: u64) -> Option<&'a NodeStatus> {
        self.nodes.get(&node).and_then(|(_, status)| *status)
    }

    fn is_alive(&self, node: u64) -> bool {
        self.status(node).is_some()
    }

    /// When and how to start a node's process again.
    fn start(&self, node: u64) -> (&'static str, String) {
        let (address, http) = self.nodes.get(&node).map_or((PLACE, PLACE), |(node, _)| {
            (node.address.as_str(), if node.http_address.is_empty() { PLACE } else { node.http_address.as_str() })
        });
        match self.facts.script_nodes.get(address) {
            Some(number) => ("start it again", format!("scripts/cluster start {number}")),
            None => (
                "start it again there, with the data folder and flags it had",
                format!("kv-node --data-dir FOLDER --listen {address} --http-listen {http}"),
            ),
        }
    }

    /// How to add a node.
    fn add_node(&self) -> String {
        if !self.facts.script_nodes.is_empty() {
            return "scripts/cluster add-node".to_owned();
        }
        self.join(PLACE, PLACE)
    }

    /// How to start a new node at these addresses.
    fn join(&self, address: &str, http: &str) -> String {
        let living = self.nodes.values().filter(|(_, status)| status.is_some()).map(|(node, _)| node.address.as_str());
        let members: Vec<&str> = living.filter(|member| *member != address).take(SEEDS).collect();
        format!("kv-node --data-dir EMPTY-FOLDER --listen {address} --http-listen {http} --join {}", members.join(","))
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

    /// Nodes that can take a replica of a shard, emptiest first.
    fn candidates(&self, listing: &ShardListing) -> Vec<u64> {
        let holders: BTreeSet<u64> = replicas_of(listing).map(|replica| replica.node_id).collect();
        let fit = |(id, (node, status)): (&u64, &(&Node, Option<&NodeStatus>))| {
            let status = (*status)?;
            let fits = node.state() == NodeState::Active && !status.read_only && !holders.contains(id);
            fits.then_some((status.replicas.len(), *id))
        };
        let mut candidates: Vec<(usize, u64)> = self.nodes.iter().filter_map(fit).collect();
        candidates.sort_unstable();
        candidates.into_iter().map(|(_, id)| id).collect()
    }

    /// Whether the living voters of every shard are a majority without this node, and the living nodes one of all.
    fn is_dispensable(&self, node: u64) -> bool {
        self.most_answer() && self.facts.shards.iter().all(|listing| self.keeps_quorum(listing, node))
    }

    /// Whether the living voters of a shard are a majority without this node.
    fn keeps_quorum(&self, listing: &ShardListing, node: u64) -> bool {
        let voters: Vec<u64> = replicas_of(listing)
            .filter(|replica| replica.role() == ReplicaRole::Voter)
            .map(|replica| replica.node_id)
            .collect();
        let others = voters.iter().filter(|voter| **voter != node && self.is_alive(**voter)).count();
        !voters.contains(&node) || others * 2 > voters.len()
    }

    /// Whether more than half of the nodes answer.
    fn most_answer(&self) -> bool {
        self.nodes.values().filter(|(_, status)| status.is_none()).count() * 2 < self.nodes.len()
    }

    /// Whether each of these shards finds a living node that does not hold it yet.
    fn has_spare_node(&self, shards: &[u64]) -> bool {
        let is_one =
            |listing: &&ShardListing| listing.shard.as_ref().is_some_and(|shard| shards.contains(&shard.shard_id));
        self.facts.shards.iter().filter(is_one).all(|listing| !self.candidates(listing).is_empty())
    }

    fn has_running_action(&self, shard: u64) -> bool {
        self.running.iter().any(|action| action.shard_id == shard)
    }
}

fn replicas_of(listing: &ShardListing) -> impl Iterator<Item = &kv_proto::pb::admin::v1::Replica> {
    listing.shard.iter().flat_map(|shard| &shard.replicas)
}

fn endpoints(picture: &Picture<'_>) -> Vec<Finding> {
    let endpoints = &picture.facts.endpoints;
    let silent: Vec<&Endpoint> = endpoints.iter().filter(|endpoint| endpoint.answer.is_err()).collect();
    if !endpoints.is_empty() && silent.len() == endpoints.len() {
        let reasons: Vec<String> = silent
            .iter()
            .filter_map(|endpoint| Some(format!("{}: {}", endpoint.address, endpoint.answer.as_ref().err()?)))
            .collect();
        let what = format!("no endpoint serves: {}", reasons.join("; "));
        let waits = reasons.iter().any(|reason| reason.contains("waiting for"));
        // Processes that are there take connections, however slow they are.
        let are_late =
            silent.iter().all(|endpoint| endpoint.answer.as_ref().is_err_and(|why| why == NO_ANSWER_IN_TIME));
        let finding = finding(Severity::Critical, "cluster-unreachable", "cluster", what)
            .help_if(are_late, "give them longer; if it stays so, they hang", "kvctl --timeout 5s doctor")
            .help_if(
                !are_late && !picture.facts.script_nodes.is_empty(),
                "start the local cluster",
                "scripts/cluster up",
            )
            .help_if(
                waits,
                "a node that waits",
                "start the nodes that it names; curl http://HOST:HTTP_PORT/readyz says the same",
            )
            .help("a cluster elsewhere", "kvctl --endpoints HOST:PORT,... doctor");
        return vec![finding];
    }
    let clusters: BTreeSet<&String> = endpoints.iter().filter_map(|endpoint| endpoint.answer.as_ref().ok()).collect();
    let mut findings = Vec::new();
    if clusters.len() > 1 {
        let what = format!("the endpoints belong to {} different clusters", clusters.len());
        let advice = "kvctl --endpoints HOST:PORT,... status";
        findings
            .push(finding(Severity::Critical, "endpoints-mixed", "cluster", what).help("name those of one", advice));
    }
    let members: BTreeSet<&str> = picture.nodes.values().map(|(node, _)| node.address.as_str()).collect();
    for endpoint in silent.iter().filter(|endpoint| !members.contains(endpoint.address.as_str())) {
        let what = format!("endpoint {} does not answer and is no node of this cluster", endpoint.address);
        let found = finding(Severity::Note, "endpoint-unknown", format!("endpoint {}", endpoint.address), what);
        let addresses = members.iter().copied().collect::<Vec<_>>().join(",");
        findings.push(found.help("the nodes of this cluster", format!("export KV_ENDPOINTS={addresses}")));
    }
    findings
}

/// A cluster that answers, but not with what doctor needs; or that has nothing to serve yet.
fn catalog(picture: &Picture<'_>) -> Option<Finding> {
    let facts = picture.facts;
    if let Some(why) = facts.unanswered.first() {
        let what = format!("the cluster does not say how it is, so the rest of this is incomplete: {why}");
        let found = finding(Severity::Critical, "catalog-unreadable", "cluster", what)
            .help("see which nodes answer", "kvctl health")
            .help("a cluster that has just started needs a moment; look again", "kvctl doctor");
        return Some(found);
    }
    let has_data = facts.keyspaces.iter().any(|keyspace| keyspace.keyspace_id != SYSTEM_KEYSPACE.0);
    if has_data || facts.nodes.is_empty() {
        return None;
    }
    let nodes = human::count(picture.nodes.len(), "node");
    let what = format!(
        "there is no keyspace for data; a new cluster creates one when all its first nodes have joined, and {nodes} have"
    );
    let what = if picture.nodes.len() == 1 { what.replacen(" node have", " node has", 1) } else { what };
    let found = finding(Severity::Warning, "no-keyspace", "cluster", what)
        .help("see who has joined", "kvctl node list")
        .help("or create one", "kvctl keyspace create NAME");
    Some(found)
}

fn actions(picture: &Picture<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for action in &picture.running {
        let age_ms = picture.facts.now_ms.saturating_sub(action.started_ms);
        let waits_for = (action.to_node_id != 0 && !picture.is_alive(action.to_node_id)).then_some(action.to_node_id);
        let why = match waits_for {
            Some(node) => format!("waits for {}, which does not answer", picture.name(node)),
            None if age_ms >= ACTION_SLOW_MS => {
                format!("has been running for {}", human::age(picture.facts.now_ms, action.started_ms))
            }
            None => continue,
        };
        let id = action.action_id;
        let what = format!(
            "action {id} ({} of shard {}) {why}; it stands at {} % ({})",
            crate::actions::kind_name(action.kind()),
            action.shard_id,
            action.percent,
            if action.progress.is_empty() { "no progress reported" } else { &action.progress },
        );
        let found = finding(Severity::Warning, "action-stuck", format!("action {id}"), what)
            .help("watch it", format!("kvctl action wait {id}"))
            .help("give it up", format!("kvctl action cancel {id}"));
        findings.push(found);
    }
    findings
}
