//! Queries and verifies the audit logs of all nodes, and the copies of the logs of former nodes.
//!
//! Invariants: each node reads only its own files, and verifies them against the hashes that other nodes recorded; a
//! response names every present or former node whose events it lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use kv_node_catalog::CatalogView;
use kv_node_state::cluster::peers::timed;
use kv_node_state::node::audit_handover;
use kv_node_state::security::access::caller::Caller;
use kv_node_state::security::audit::chain::{Event, Line};
use kv_node_state::security::audit::change::OpenIntents;
use kv_node_state::security::audit::copies::StoredLogs;
use kv_node_state::security::audit::keyed;
use kv_node_state::security::audit::trail::Trail;
use kv_node_state::security::audit::verify::verify;
use kv_node_state::unary;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::NodeId;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::access::v1::{
    AuditCopy, AuditMark, NodeAudit, NodeMark, QueryAuditRequest, QueryAuditResponse, VerifyAuditRequest,
    VerifyAuditResponse,
};
use kv_proto::pb::admin::v1::{NodeState, RemoveNodeRequest, RemoveNodeResponse};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::AdminApi;
use super::at_leader::{Decide, until};
use super::audit_gaps::{gaps, has_left, one_per_node};
use super::subjects::changes_keyspace;

/// Timeout for a node to read its log. A full trail of 256 MiB takes a few seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Default and maximum number of lines in a response.
const LINES: u32 = 1000;
const LINES_MAX: u32 = 10_000;

/// Maximum total size of the lines in a response. Older lines are omitted.
const BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2;

impl AdminApi {
    /// Returns the matching lines of all nodes, or of this node if `only_own` is set.
    pub(in crate::services) async fn query_audit(
        &self,
        request: QueryAuditRequest,
    ) -> Result<QueryAuditResponse, ServiceError> {
        if request.only_own {
            return self.own_lines(request).await;
        }
        let asked = QueryAuditRequest { only_own: true, with_copies: true, ..request };
        let ask = |_, channel| unary::call(channel, timed(asked.clone(), READ_TIMEOUT)).boxed();
        let (own, (answers, unreached_node_ids)) = tokio::join!(self.own_lines(asked.clone()), self.ask_others(ask));
        let mut newest = NewestLines::new(limit(&asked));
        let mut copies = Vec::new();
        for answer in answers.into_values().chain([own?]) {
            answer.lines.into_iter().for_each(|text| newest.add(claimed_order(&text), text));
            copies.extend(answer.copies);
        }
        let gaps = gaps(&self.shared.view.load().catalog().nodes, &copies);
        Ok(QueryAuditResponse { lines: newest.into_lines(), gaps, copies: Vec::new(), unreached_node_ids })
    }

    /// Checks the logs of all nodes for tampering, or only this node's if `only_own` is set.
    pub(in crate::services) async fn verify_audit(
        &self,
        request: VerifyAuditRequest,
    ) -> Result<VerifyAuditResponse, ServiceError> {
        if request.only_own {
            return Ok(VerifyAuditResponse { nodes: self.own_verdicts(request).await?, ..Default::default() });
        }
        // First collect the hashes that the nodes recorded for each other, then verify each log against them.
        let (reported, _) = self.all_verdicts(&[], false).await?;
        let marks: Vec<NodeMark> = reported.into_iter().flat_map(|node| node.marks).collect();
        let (mut nodes, unreached_node_ids) = self.all_verdicts(&marks, true).await?;
        nodes.iter_mut().for_each(|node| node.marks.clear());
        let copies: Vec<AuditCopy> = nodes.iter().filter_map(|node| node.copy).collect();
        let gaps = gaps(&self.shared.view.load().catalog().nodes, &copies);
        Ok(VerifyAuditResponse { nodes: one_per_node(nodes), gaps, unreached_node_ids })
    }

    /// Commits the removal of a node, and then waits for other nodes to finish their copies of its audit log.
    pub(super) async fn remove_keeping_audit_log(
        &self,
        request: Request<RemoveNodeRequest>,
        decide: impl Decide<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        let (node_id, deadline) = (request.get_ref().node_id, until(&request));
        // A forwarding node asks for the copies itself, once its own log has the removal.
        let waits = !self.is_dry(&request)? && request.extensions().get::<Caller>() != Some(&Caller::Node);
        let mut response = self.commit_or_dry_run(request, decide).await?;
        if waits && response.get_ref().node.as_ref().is_some_and(|node| node.state() == NodeState::Removed) {
            let within = deadline.saturating_duration_since(Instant::now()) / 2;
            response.get_mut().audit_keeper_ids = audit_handover::finish(&self.shared, node_id, within).await;
        }
        Ok(response)
    }

    /// Makes all nodes verify their files against `marks`. Also returns the nodes that did not respond.
    async fn all_verdicts(
        &self,
        marks: &[NodeMark],
        with_copies: bool,
    ) -> Result<(Vec<NodeAudit>, Vec<u64>), ServiceError> {
        let view = self.shared.view.load_full();
        let copy_marks: Vec<NodeMark> = marks.iter().filter(|mark| is_former(&view, mark.node_id)).cloned().collect();
        let request = |node: u64| VerifyAuditRequest {
            only_own: true,
            marks: marks_of(marks, node),
            with_copies,
            copy_marks: copy_marks.clone(),
        };
        let ask = |node, channel| unary::call(channel, timed(request(node), READ_TIMEOUT)).boxed();
        let (own, (others, unreached)) =
            tokio::join!(self.own_verdicts(request(self.shared.node().0)), self.ask_others(ask));
        Ok((others.into_values().flat_map(|answer| answer.nodes).chain(own?).collect(), unreached))
    }

    async fn own_lines(&self, request: QueryAuditRequest) -> Result<QueryAuditResponse, ServiceError> {
        let Some(logs) = self.shared.audit.logs() else { return Ok(QueryAuditResponse::default()) };
        let (node_id, view) = (self.shared.node().0, self.shared.view.load_full());
        let secrets = self.shared.keyring.secrets();
        read(move || {
            let secrets = secrets.iter().map(Some).chain([None]);
            let keys: Vec<String> = secrets.map(|secret| keyed(secret, &request.key)).collect();
            let is_asked = |event: &Event| {
                let texts = [&event.who, &event.does, &event.on, &event.from, &event.outcome, &event.keyspace];
                event.mark().is_none()
                    && event.time_ms >= request.since_ms
                    && (request.until_ms == 0 || event.time_ms < request.until_ms)
                    && (request.keyspace.is_empty()
                        || event.keyspace == request.keyspace
                        || changes_keyspace(event, &request.keyspace))
                    && (request.key.is_empty() || keys.iter().any(|key| event.keys.contains(key)))
                    && (request.text.is_empty() || texts.iter().any(|text| has_match(text, &request.text)))
            };
            let copies = if request.with_copies { former_copies(&logs, &view) } else { Vec::new() };
            let mut newest = NewestLines::new(limit(&request));
            for reader in copies.iter().map(|copy| copy.node_id).chain([node_id]).map(|node| logs.reader(node)) {
                let listing = reader.list();
                let trails = listing.trails().into_iter().filter(|trail| *trail != Trail::Checkpoints);
                let mut intents = OpenIntents::default();
                for text in trails.flat_map(|trail| listing.lines(trail)) {
                    let settled = match Line::read(&text) {
                        Some((line, _)) => {
                            intents.next_line(&line.event, is_asked(&line.event).then(|| (LineOrder::of(&line), text)))
                        }
                        // Include modified lines too. Verification identifies them.
                        None => Some((claimed_order(&text), text)),
                    };
                    if let Some((order, text)) = settled {
                        newest.add(order, text);
                    }
                }
                intents.into_lines().for_each(|(order, text)| newest.add(order, text));
            }
            QueryAuditResponse { lines: newest.into_lines(), copies, ..Default::default() }
        })
        .await
    }

    async fn own_verdicts(&self, request: VerifyAuditRequest) -> Result<Vec<NodeAudit>, ServiceError> {
        let (node_id, view) = (self.shared.node().0, self.shared.view.load_full());
        let Some(logs) = self.shared.audit.logs() else { return Ok(vec![NodeAudit { node_id, ..Default::default() }]) };
        read(move || {
            let mut verdicts = vec![verify(&logs.reader(node_id), node_id, &request.marks, false)];
            let copies = if request.with_copies { former_copies(&logs, &view) } else { Vec::new() };
            for copy in copies {
                let marks = marks_of(&request.copy_marks, copy.node_id);
                let mut verdict = verify(&logs.reader(copy.node_id), copy.node_id, &marks, !copy.is_complete);
                if !verdict.wrong.is_empty() {
                    verdict.wrong = format!("the copy on node {node_id}: {}", verdict.wrong);
                }
                verdicts.push(NodeAudit { copy: Some(copy), ..verdict });
            }
            verdicts
        })
        .await
    }

    /// Queries all other nodes in parallel. Returns their responses, and the nodes that did not respond.
    async fn ask_others<T>(
        &self,
        ask: impl Fn(u64, Channel) -> BoxFuture<'static, Result<T, Status>>,
    ) -> (BTreeMap<u64, T>, Vec<u64>) {
        let view = self.shared.view.load_full();
        let others = view.members().map(|node| node.node_id).filter(|node| *node != self.shared.node().0);
        let others: Vec<u64> = others.collect();
        let mut asked = Vec::new();
        for id in &others {
            let Ok(address) = self.shared.peers.address(NodeId(*id)) else { continue };
            let Ok(channel) = self.shared.peers.channel(&address, CONNECT_TIMEOUT).await else { continue };
            asked.push(ask(*id, channel).map(|answer| answer.ok().map(|answer| (*id, answer))));
        }
        let answers: BTreeMap<u64, T> = join_all(asked).await.into_iter().flatten().collect();
        let unreachable = others.into_iter().filter(|id| !answers.contains_key(id)).collect();
        (answers, unreachable)
    }
}

fn is_former(view: &CatalogView, node: u64) -> bool {
    view.node(NodeId(node)).is_some_and(has_left)
}

/// Returns the copies of the nodes that no longer answer for their own logs.
fn former_copies(logs: &StoredLogs, view: &CatalogView) -> Vec<AuditCopy> {
    logs.copies().into_iter().filter(|copy| is_former(view, copy.node_id)).collect()
}

fn marks_of(marks: &[NodeMark], node: u64) -> Vec<AuditMark> {
    marks.iter().filter(|mark| mark.node_id == node).filter_map(|mark| mark.mark.clone()).collect()
}

async fn read<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ServiceError> {
    let done = kv_raft::blocking::spawn_blocking(work).await;
    done.map_err(|error| ServiceError::Internal { why: error.to_string(), outcome: Outcome::NotApplied })
}

/// Returns whether `text` contains `query`. A query in double quotes also matches without them, but only as a whole
/// word, so that `"u1"` finds neither `u10` nor `u1-test`.
fn has_match(text: &str, query: &str) -> bool {
    let is_name_character = |character: char| character.is_alphanumeric() || "-_.@".contains(character);
    let has_word = |word: &str| {
        text.char_indices().any(|(start, _)| {
            let (before, rest) = text.split_at(start);
            let ends_there = |after: &str| !after.starts_with(is_name_character);
            !before.ends_with(is_name_character) && rest.strip_prefix(word).is_some_and(ends_there)
        })
    };
    let word = query.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).filter(|word| !word.is_empty());
    text.contains(query) || word.is_some_and(has_word)
}

fn limit(request: &QueryAuditRequest) -> usize {
    let limit = if request.limit == 0 { LINES } else { request.limit.min(LINES_MAX) };
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// The position of a line in a response.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct LineOrder {
    time_ms: u64,
    number: u64,
}

impl LineOrder {
    fn of(line: &Line) -> Self {
        Self { time_ms: line.event.time_ms, number: line.number }
    }
}

/// A modified line sorts by the time that it claims, or first if it cannot be parsed.
fn claimed_order(text: &str) -> LineOrder {
    serde_json::from_str::<Line>(text).map(|line| LineOrder::of(&line)).unwrap_or_default()
}

/// The newest lines that fit in one response. A line that several copies have counts once.
struct NewestLines {
    lines: BTreeSet<(LineOrder, String)>,
    bytes: usize,
    limit: usize,
}

impl NewestLines {
    fn new(limit: usize) -> Self {
        Self { lines: BTreeSet::new(), bytes: 0, limit }
    }

    fn add(&mut self, order: LineOrder, text: String) {
        let bytes = text.len();
        if bytes <= BYTES_MAX && self.lines.insert((order, text)) {
            self.bytes += bytes;
        }
        while self.lines.len() > self.limit || self.bytes > BYTES_MAX {
            self.bytes -= self.lines.pop_first().map_or(0, |(_, oldest)| oldest.len());
        }
    }

    fn into_lines(self) -> Vec<String> {
        self.lines.into_iter().map(|(_, text)| text).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_query_matches_whole_words_and_any_other_a_substring() {
        for text in ["user u1", "name=\"u1\" create=true", "u10 and u1", "read:u1:é"] {
            assert!(has_match(text, "u1") && has_match(text, "\"u1\""), "{text}");
        }
        for text in ["user u10", "name=\"u1-test\"", "éu1", "u1@example.org"] {
            assert!(has_match(text, "u1") && !has_match(text, "\"u1\""), "{text}");
        }
        assert!(has_match("10.0.0.1", "\"10.0.0.1\"") && !has_match("10.0.0.12", "\"10.0.0.1\""));
        assert!(has_match("user u1", "\"user u1\"") && !has_match("user u1", "\"\""));
    }
}
