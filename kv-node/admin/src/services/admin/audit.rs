//! Queries and verifies the audit logs of all nodes.
//!
//! Invariants: each node reads only its own files, and verifies them against the hashes that other nodes recorded for
//! its log.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use kv_node_state::cluster::peers::timed;
use kv_node_state::security::audit::chain::{ChainVerifier, Event, Line};
use kv_node_state::security::audit::keyed;
use kv_node_state::unary;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::NodeId;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::access::v1::{
    AuditMark, NodeAudit, NodeMark, QueryAuditRequest, QueryAuditResponse, VerifyAuditRequest, VerifyAuditResponse,
};
use tonic::Status;
use tonic::transport::Channel;

use super::AdminApi;
use super::subjects::changes_keyspace;

/// Timeout for a node to read its log. The full 256 MiB take a few seconds.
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
        let own = self.own_lines(request.clone()).await?;
        if request.only_own {
            return Ok(QueryAuditResponse { lines: own, unreached_node_ids: Vec::new() });
        }
        let asked = QueryAuditRequest { only_own: true, ..request.clone() };
        let ask = |_, channel| {
            let asked = timed(asked.clone(), READ_TIMEOUT);
            async move { Ok(unary::call(channel, asked).await?.lines) }.boxed()
        };
        let (answers, unreached_node_ids) = self.ask_others(ask).await;
        let mut lines: Vec<(u64, String)> =
            answers.into_values().flatten().chain(own).filter_map(|text| Some((time(&text)?, text))).collect();
        lines.sort();
        let surplus = lines.len().saturating_sub(limit(&request));
        let mut lines: Vec<String> = lines.into_iter().skip(surplus).map(|(_, text)| text).collect();
        fit(&mut lines);
        Ok(QueryAuditResponse { lines, unreached_node_ids })
    }

    /// Checks the logs of all nodes for tampering, or only this node's if `only_own` is set.
    pub(in crate::services) async fn verify_audit(
        &self,
        request: VerifyAuditRequest,
    ) -> Result<VerifyAuditResponse, ServiceError> {
        let own = self.own_log(request.marks.clone()).await?;
        if request.only_own {
            return Ok(VerifyAuditResponse { nodes: vec![own], unreached_node_ids: Vec::new() });
        }
        // First collect the hashes that the nodes recorded for each other, then verify each log against them.
        let (reported, _) = self.ask_others(|_, channel| own_audit(channel, Vec::new())).await;
        let mut marks: BTreeMap<u64, Vec<AuditMark>> = BTreeMap::new();
        for NodeMark { node_id, mark } in reported.into_values().chain([own]).flat_map(|node| node.marks) {
            marks.entry(node_id).or_default().extend(mark);
        }
        let own = self.own_log(marks.remove(&self.shared.node().0).unwrap_or_default()).await?;
        let ask = |id, channel| own_audit(channel, marks.get(&id).cloned().unwrap_or_default());
        let (others, unreached_node_ids) = self.ask_others(ask).await;
        let mut nodes: Vec<NodeAudit> = others.into_values().chain([own]).collect();
        nodes.sort_by_key(|node| node.node_id);
        nodes.iter_mut().for_each(|node| node.marks.clear());
        Ok(VerifyAuditResponse { nodes, unreached_node_ids })
    }

    async fn own_lines(&self, request: QueryAuditRequest) -> Result<Vec<String>, ServiceError> {
        let audit = self.shared.audit.clone();
        let secrets = self.shared.keyring.secrets();
        read(move || {
            let Some(reader) = audit.reader() else { return Vec::new() };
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
            let mut lines = std::collections::VecDeque::new();
            for text in reader.lines() {
                // Include modified lines too. Verification identifies them.
                if Line::read(&text).is_none_or(|(line, _)| is_asked(&line.event)) {
                    lines.push_back(text);
                    if lines.len() > limit(&request) {
                        lines.pop_front();
                    }
                }
            }
            let mut lines = Vec::from(lines);
            fit(&mut lines);
            lines
        })
        .await
    }

    async fn own_log(&self, marks: Vec<AuditMark>) -> Result<NodeAudit, ServiceError> {
        let node_id = self.shared.node().0;
        let audit = self.shared.audit.clone();
        read(move || {
            let Some(reader) = audit.reader() else { return NodeAudit { node_id, ..NodeAudit::default() } };
            let known: BTreeMap<u64, &AuditMark> = marks.iter().map(|mark| (mark.number, mark)).collect();
            let mut check = ChainVerifier::default();
            let mut lines = 0;
            let mut noted = BTreeMap::new();
            let mut last = 0;
            for text in reader.lines() {
                lines += 1;
                let Some(line) = check.line(&text) else { continue };
                last = line.number;
                let hash = Line::read(&text).map(|(_, hash)| hash);
                if let Some(mark) = known.get(&line.number)
                    && hash.as_ref() != Some(&mark.hash)
                    && check.wrong.is_none()
                {
                    check.wrong = Some(format!("line {} differs from the hash that other nodes recorded", line.number));
                }
                noted.extend(line.event.mark());
            }
            if let Some(newest) = known.keys().last().filter(|newest| **newest > last)
                && check.wrong.is_none()
            {
                check.wrong = Some(format!("the log ends at line {last}, but other nodes recorded line {newest}"));
            }
            let marks = noted.into_iter().map(|(node_id, mark)| NodeMark { node_id, mark: Some(mark) }).collect();
            NodeAudit { node_id, lines, wrong: check.wrong.unwrap_or_default(), marks }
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

/// Asks a node to verify its own log against `marks`.
fn own_audit(channel: Channel, marks: Vec<AuditMark>) -> BoxFuture<'static, Result<NodeAudit, Status>> {
    let request = timed(VerifyAuditRequest { only_own: true, marks }, READ_TIMEOUT);
    async move { Ok(unary::call(channel, request).await?.nodes.pop().unwrap_or_default()) }.boxed()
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

/// Drops the oldest lines until the rest fit in one response.
fn fit(lines: &mut Vec<String>) {
    let mut bytes = 0;
    let kept = lines.iter().rev().take_while(|line| {
        bytes += line.len();
        bytes <= BYTES_MAX
    });
    let kept = kept.count();
    lines.drain(..lines.len() - kept);
}

fn time(text: &str) -> Option<u64> {
    // A modified line sorts by the time that it claims, or first if it cannot be parsed.
    Some(serde_json::from_str::<Line>(text).map_or(0, |line| line.event.time_ms))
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
