//! Explains a request's latency by correlating its records with elections and stalls on the nodes of its shards. No
//! I/O.
//!
//! Invariants: a stall is reported only if it lasted for a significant part of the request. Each node contributes only
//! its root cause: a follower that waits for its disk is reported as a slow disk.
//!
//! Not here: collecting the records and events (`services::activity`).

use std::collections::BTreeSet;
use std::time::Duration;

use kv_proto::pb::admin::v1::{Cause, Event, EventKind, ExplainResponse, RequestRecord};

use super::attempts::{CLOCK_SKEW_US, Request, ended_us, is_copy, is_forward};
use super::record::HOLD;

/// How far before a request to search for elections. A client that waits for a dead leader leaves no record until it
/// reaches the new one, at most one attempt timeout later.
const ELECTION_BEFORE_US: u64 = 2_000_000;
/// A stall counts if it lasts at least the slowest attempt's duration divided by this.
const STALL_DIVISOR: u64 = 5;
/// Limits on the attempts and causes shown; more would add no information.
const ATTEMPTS_SHOWN: usize = 20;
const CAUSES_MAX: usize = 8;

/// The events on one node that hosts a shard of the request.
pub struct NodeEvents {
    /// The node's id.
    pub node: u64,
    /// The node's events within [`window`].
    pub events: Vec<Event>,
}

fn span(records: &[RequestRecord]) -> (u64, u64) {
    (records.iter().map(|record| record.began_us).min().unwrap_or(0), records.iter().map(ended_us).max().unwrap_or(0))
}

/// Returns the time range, in microseconds, in which events may have affected the request.
#[must_use]
pub fn window(records: &[RequestRecord]) -> (u64, u64) {
    let (began, ended) = span(records);
    (began.saturating_sub(ELECTION_BEFORE_US), ended.saturating_add(CLOCK_SKEW_US))
}

fn time(micros: u64) -> String {
    kv_proto::words::limit(Duration::from_micros(micros))
}

/// Builds the explanation. `slow` is the `slow_request` threshold.
#[must_use]
pub fn explain(mut records: Vec<RequestRecord>, witnesses: &[NodeEvents], slow: Duration) -> ExplainResponse {
    let requests = Request::all(&records);
    let Some(request) = requests.first() else {
        let summary = format!(
            "No reachable node has a record of this request. It reached no node, its node has restarted, or \
             newer requests evicted the record, which happens quickly if it took less than {slow:?}."
        );
        return ExplainResponse { summary, ..Default::default() };
    };
    let mut causes = elections(&records, witnesses);
    let slowest = request.attempts().max_by_key(|attempt| attempt.took_us).unwrap_or(request.last);
    causes.extend(stalls(served(slowest, &records), witnesses));
    causes.truncate(CAUSES_MAX);
    let mut summary = summary(request, &records);
    let (began, ended) = span(&records);
    summary = match requests.len() {
        1 => format!("This {summary}"),
        count => format!("{count} calls have this id, over {}. The slowest {summary}", time(ended - began)),
    };
    if causes.is_empty() && Duration::from_micros(request.took_us()) >= slow {
        summary += " No election or stall was seen: `kvctl shard top` shows whether the shard is busy.";
    }
    let explained_starts = [request.began_us(), request.last.began_us, served(request.last, &records).began_us];
    records.sort_by_key(|record| std::cmp::Reverse((explained_starts.contains(&record.began_us), record.took_us)));
    records.truncate(ATTEMPTS_SHOWN);
    records.sort_by_key(|record| record.began_us);
    ExplainResponse { summary, causes, requests: records, ..Default::default() }
}

/// Returns the more detailed record from the node that the attempt was forwarded to, or else the attempt itself.
fn served<'a>(attempt: &'a RequestRecord, records: &'a [RequestRecord]) -> &'a RequestRecord {
    let copies = records.iter().filter(|copy| is_copy(copy, attempt) && !is_forward(copy));
    copies.filter(|copy| copy.failure == attempt.failure).max_by_key(|copy| copy.took_us).unwrap_or(attempt)
}

/// Summarizes the request as the client saw it, and then as the node that finally served it did.
fn summary(request: &Request<'_>, records: &[RequestRecord]) -> String {
    let last = request.last;
    let served = served(request.last, records);
    let mut text = format!("{} took {}", last.call, time(request.took_us()));
    if let Some((awaited, waited_us)) = request.longest_wait() {
        let count = request.attempts().count();
        let waited = time(waited_us);
        text += &format!(" in {count} attempts, {waited} of it waiting for {awaited}.");
        text += &format!(" The last attempt took {}", time(last.took_us));
    }
    let held_us = time_held(last, records);
    if held_us > last.took_us / 2 {
        return format!("{text}, {} of it waiting for a leader.", time(held_us));
    }
    if served.node_id != last.node_id {
        text += &format!(". Node {} forwarded it, and it spent {}", last.node_id, time(served.took_us));
    }
    text + &at_node(served)
}

/// Returns the time for which an attempt waited for a leader, on all nodes that it passed.
fn time_held(attempt: &RequestRecord, records: &[RequestRecord]) -> u64 {
    let copies = records.iter().filter(|copy| is_copy(copy, attempt));
    let stages = copies.chain([attempt]).flat_map(|record| &record.stages);
    let held_us = stages.filter(|stage| stage.name == HOLD).map(|stage| stage.took_us).fold(0, u64::saturating_add);
    // A node that gives up on a forwarded request has waited at the same time as the other node.
    held_us.min(attempt.took_us)
}

fn at_node(record: &RequestRecord) -> String {
    let RequestRecord { node_id, shard_id, keyspace, failure, .. } = record;
    let mut text = format!(" on node {node_id}");
    if *shard_id != 0 {
        text += &format!(" (shard {shard_id} of {keyspace})");
    }
    if !failure.is_empty() {
        text += &format!(" and failed with {failure}");
    }
    if let Some(stage) = record.stages.iter().max_by_key(|stage| stage.took_us) {
        let doing = match stage.name.as_str() {
            HOLD => "waiting for a leader",
            "queue" => "waiting behind earlier writes or locks",
            "commit" => "waiting for the disks of a majority",
            "apply" => "being applied",
            "answer" => "waiting for the response to be sent",
            "forward" => "at the node that it was forwarded to",
            "transaction" => "waiting for its shards to prepare",
            _ => "confirming the leader and reading",
        };
        let part = if record.stages.len() == 1 { String::new() } else { format!("{} of it ", time(stage.took_us)) };
        text += &format!(", {part}{doing}");
    }
    text + "."
}

fn seen(witnesses: &[NodeEvents]) -> impl Iterator<Item = (u64, &Event)> {
    witnesses.iter().flat_map(|witness| witness.events.iter().map(|event| (witness.node, event)))
}

fn elections(records: &[RequestRecord], witnesses: &[NodeEvents]) -> Vec<Cause> {
    let (began, _) = span(records);
    let is_ours = |event: &Event| {
        event.kind() == EventKind::Election && records.iter().any(|record| record.shard_id == event.subject)
    };
    let cause = |(node_id, event): (u64, &Event)| {
        let when = if event.ended_us < began {
            "before the request first reached a node: the client may have waited for the former leader until \
             then"
        } else {
            "after the request first reached a node"
        };
        let shard = event.subject;
        let apart = time(event.ended_us.abs_diff(began));
        let what = format!("shard {shard} held an election, which node {node_id} won {apart} {when}");
        Cause { kind: "election".to_owned(), node_id, what }
    };
    seen(witnesses).filter(|(_, event)| is_ours(event)).map(cause).collect()
}

fn stalls(request: &RequestRecord, witnesses: &[NodeEvents]) -> Vec<Cause> {
    let matters = |event: &Event| {
        let is_meanwhile =
            event.ended_us.saturating_add(CLOCK_SKEW_US) >= request.began_us && event.began_us <= ended_us(request);
        is_meanwhile && event.longest_us >= request.took_us / STALL_DIVISOR && request.took_us >= CLOCK_SKEW_US
    };
    let mut found: Vec<_> = seen(witnesses).filter(|(_, event)| matters(event)).collect();
    // Rank each node's root cause first: applying and acknowledging both wait for the disk.
    found.sort_by_key(|(_, event)| {
        let weight = if event.kind() == EventKind::SlowDisk { STALL_DIVISOR } else { 1 };
        std::cmp::Reverse(event.longest_us.saturating_mul(weight))
    });
    let is_written_here = request.stages.iter().any(|stage| stage.name == "commit");
    let cause = |(node, event): (u64, &Event)| {
        let long = time(event.longest_us);
        let is_here = node == request.node_id;
        let other = event.subject;
        let role = if !is_written_here {
            ""
        } else if is_here {
            ", the leader,"
        } else {
            ", a follower,"
        };
        let (kind, node_id, what) = match event.kind() {
            EventKind::SlowDisk => {
                ("slow-disk", node, format!("the disk of node {node}{role} took up to {long} to sync its log"))
            }
            EventKind::SlowFollower if is_here && witnesses.iter().any(|witness| witness.node == other) => (
                "slow-follower",
                other,
                format!("node {other} took up to {long} to acknowledge entries: it is busy, or the network is"),
            ),
            EventKind::SlowApply if is_here => {
                ("slow-apply", node, format!("node {node} took up to {long} to apply entries of shard {other}"))
            }
            EventKind::Snapshot => ("snapshot", node, format!("node {node} took {long} to install a snapshot")),
            EventKind::SlowFollower | EventKind::SlowApply | EventKind::Election | EventKind::Unspecified => {
                return None;
            }
        };
        Some(Cause { kind: kind.to_owned(), node_id, what })
    };
    let mut named = BTreeSet::new();
    found.into_iter().filter_map(cause).filter(|cause| named.insert(cause.node_id)).collect()
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::RequestStage;

    use super::*;

    /// Of a request for shard 7 that took node 1 from 5,000 to 5,100 ms; an event is its node, kind, subject, begin and
    /// length.
    fn causes(events: &[(u64, EventKind, u64, u64, u64)]) -> Vec<String> {
        let record =
            RequestRecord { node_id: 1, shard_id: 7, began_us: 5_000_000, took_us: 100_000, ..Default::default() };
        let mut witnesses = [1, 2, 3].map(|node| NodeEvents { node, events: Vec::new() });
        for &(node, kind, subject, began, long) in events {
            let (began_us, longest_us) = (began * 1000, long * 1000);
            witnesses[node as usize - 1].events.push(Event {
                kind: kind.into(),
                subject,
                began_us,
                ended_us: began_us + longest_us,
                longest_us,
            });
        }
        explain(vec![record], &witnesses, Duration::ZERO)
            .causes
            .iter()
            .map(|cause| format!("{} {}", cause.kind, cause.node_id))
            .collect()
    }

    /// Of puts, each with its node, begin and length in milliseconds, failure and stage.
    fn said(records: &[(u64, u64, u64, &str, &str)]) -> String {
        let record = |&(node_id, began, took, failure, stage): &(u64, u64, u64, &str, &str)| RequestRecord {
            node_id,
            call: "put".to_owned(),
            began_us: began * 1000,
            took_us: took * 1000,
            failure: failure.to_owned(),
            stages: Vec::from_iter(
                (!stage.is_empty()).then(|| RequestStage { name: stage.to_owned(), took_us: took * 1000 }),
            ),
            ..Default::default()
        };
        explain(records.iter().map(record).collect(), &[], Duration::MAX).summary
    }

    #[test]
    fn the_summary_begins_with_the_outcome_that_the_caller_saw() {
        let forwarded = [(2, 790, 20, "", "forward"), (1, 789, 18, "", "apply")];
        let end = "took 20ms. Node 2 forwarded it, and it spent 18ms on node 1, being applied.";
        assert_eq!(said(&forwarded), format!("This put {end}"));
        let failed = [(2, 0, 4, "NO_LEADER", ""), (3, 1, 1, "NOT_LEADER", ""), (3, 400, 1, "NO_LEADER", "")];
        assert_eq!(
            said(&[&failed[..], &forwarded].concat()),
            format!("This put took 810ms in 3 attempts, 790ms of it waiting for a leader. The last attempt {end}")
        );
        assert_eq!(
            said(&[(1, 0, 2, "", ""), (1, 5, 3, "", "")]),
            "2 calls have this id, over 8ms. The slowest put took 3ms on node 1."
        );
    }

    #[test]
    fn only_a_recorded_hold_is_a_wait_for_a_leader() {
        let record = |node_id, stages: &[(&str, u64)]| RequestRecord {
            node_id,
            call: "put".to_owned(),
            took_us: stages.iter().map(|(_, ms)| ms * 1000).sum(),
            stages: stages.iter().map(|(name, ms)| RequestStage { name: (*name).into(), took_us: ms * 1000 }).collect(),
            ..Default::default()
        };
        let election = Event { kind: EventKind::Election.into(), ended_us: 90_000, ..Default::default() };
        let witnesses = [NodeEvents { node: 1, events: vec![election] }];
        let summary = |records| explain(records, &witnesses, Duration::MAX).summary;
        let relayed = vec![record(2, &[("hold", 40), ("forward", 60)]), record(1, &[("hold", 30), ("commit", 25)])];
        assert_eq!(summary(relayed), "This put took 100ms, 70ms of it waiting for a leader.");
        assert_eq!(summary(vec![record(1, &[("apply", 100)])]), "This put took 100ms on node 1, being applied.");
    }

    #[test]
    fn a_follower_that_waits_for_its_disk_is_a_slow_disk() {
        let late = (1, EventKind::SlowFollower, 2, 5000, 99);
        assert_eq!(causes(&[late]), ["slow-follower 2"]);
        assert_eq!(causes(&[late, (2, EventKind::SlowDisk, 0, 5001, 90)]), ["slow-disk 2"]);
    }

    #[test]
    fn brief_or_earlier_events_and_events_of_other_shards_are_not_causes() {
        let others = [
            (2, EventKind::SlowDisk, 0, 5001, 11),
            (2, EventKind::SlowDisk, 0, 4000, 500),
            (1, EventKind::SlowFollower, 9, 5000, 99),
            (3, EventKind::SlowApply, 7, 5000, 99),
            (2, EventKind::Election, 8, 5050, 0),
            (3, EventKind::Election, 7, 5050, 0),
        ];
        assert_eq!(causes(&others), ["election 3"]);
    }
}
