//! The timing record of one request, and the request id by which `kvctl slow` lists it.

use std::fmt;
use std::str::FromStr;
use std::time::Instant;

use kv_node_catalog::CatalogView;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::pb::admin::v1::{RequestRecord, RequestStage};
use kv_proto::pb::v1::TraceContext;
use kv_raft::timeline::{EntryTiming, micros, now_us};

/// The stage in which a request waits for its shard to have a leader.
pub(super) const HOLD: &str = "hold";

/// The short record that is kept of every request.
#[derive(Clone, Copy, Debug)]
pub struct Record {
    /// When the request arrived.
    pub arrived: Instant,
    /// The time until the response, in microseconds.
    pub took_us: u32,
    /// The request's shard; 0 if unknown.
    pub shard: ShardId,
    /// The RPC's label in metrics.
    pub call: &'static str,
    /// The error reason; empty on success.
    pub failure: &'static str,
}

const _: () = assert!(size_of::<Record>() <= 64);

/// The detailed record of a slow or traced request.
#[derive(Clone, Copy, Debug)]
pub struct DetailedRecord {
    /// The record's sequence number on its node.
    pub number: u64,
    /// The short record.
    pub record: Record,
    /// The arrival time in microseconds since the Unix epoch.
    pub began_us: u64,
    /// The request's trace context.
    pub trace: Option<TraceContext>,
    /// The breakdown of the request's latency.
    pub stages: Stages,
    /// The part of the first stage in which the request waited for a leader, in microseconds.
    pub held_us: u64,
    /// Whether another node forwarded the request, and so has a record of it too.
    pub is_copy: bool,
}

/// The breakdown of a request's latency.
#[derive(Clone, Copy, Debug)]
pub enum Stages {
    /// The stages were not measured, or the request failed.
    Unknown,
    /// All time was spent in the named stage.
    One(&'static str),
    /// The request was a write, with these times of its Raft log entry.
    Written(EntryTiming),
}

impl DetailedRecord {
    /// Wraps a short record, without trace context or stages.
    #[must_use]
    pub fn new(number: u64, record: Record) -> Self {
        let began_us = now_us().saturating_sub(micros(record.arrived.elapsed()));
        Self { number, record, began_us, trace: None, stages: Stages::Unknown, held_us: 0, is_copy: false }
    }

    /// Returns the response time in microseconds since the Unix epoch.
    #[must_use]
    pub fn ended_us(&self) -> u64 {
        self.began_us.saturating_add(self.record.took_us.into())
    }

    /// Returns each stage's name and duration in microseconds, in order.
    #[must_use]
    pub fn stages(&self) -> Vec<(&'static str, u64)> {
        let took = u64::from(self.record.took_us);
        let mut stages = match self.stages {
            Stages::Unknown => Vec::new(),
            Stages::One(name) => vec![(name, took)],
            Stages::Written(EntryTiming { proposed, committed, applied, .. }) => {
                let [proposed, committed, applied] =
                    [proposed, committed, applied].map(|at| micros(at - self.record.arrived).min(took));
                vec![
                    ("queue", proposed),
                    ("commit", committed - proposed),
                    ("apply", applied - committed),
                    ("answer", took - applied),
                ]
            }
        };
        if let Some((_, first)) = stages.first_mut().filter(|_| self.held_us > 0) {
            let held = self.held_us.min(*first);
            *first -= held;
            stages.insert(0, (HOLD, held));
        }
        stages
    }

    /// Returns the keyspace's name; empty if the shard no longer exists.
    #[must_use]
    pub fn keyspace<'v>(&self, view: &'v CatalogView) -> &'v str {
        let keyspace = view.shard(self.record.shard).and_then(|shard| view.keyspace_by_id(shard.keyspace()));
        keyspace.map_or("", |keyspace| &keyspace.name)
    }

    /// Converts the record to its wire format.
    #[must_use]
    pub fn to_pb(&self, node: NodeId, view: &CatalogView) -> RequestRecord {
        let id = self.trace.map_or(RequestId::Numbered(node, self.number), |trace| RequestId::Trace(trace.id()));
        let stage = |(name, took_us): (&str, u64)| RequestStage { name: name.to_owned(), took_us };
        RequestRecord {
            id: id.to_string(),
            node_id: node.0,
            call: self.record.call.to_owned(),
            keyspace: self.keyspace(view).to_owned(),
            shard_id: self.record.shard.0,
            began_us: self.began_us,
            took_us: self.record.took_us.into(),
            failure: self.record.failure.to_owned(),
            stages: self.stages().into_iter().map(stage).collect(),
        }
    }
}

/// The id by which a request is looked up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestId {
    /// The client's trace id, which all attempts on all nodes share.
    Trace(u128),
    /// The responding node and its record number.
    Numbered(NodeId, u64),
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Trace(id) => write!(f, "{id:032x}"),
            Self::Numbered(node, number) => write!(f, "{node}-{number:x}"),
        }
    }
}

impl FromStr for RequestId {
    type Err = ServiceError;

    fn from_str(text: &str) -> Result<Self, ServiceError> {
        let text = text.trim();
        let numbered = |(node, number): (&str, &str)| {
            Some(Self::Numbered(NodeId(node.parse().ok()?), u64::from_str_radix(number, 16).ok()?))
        };
        let trace = u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32);
        let trace = trace.or_else(|| Some(TraceContext::from_traceparent(text)?.id()));
        trace.map(Self::Trace).or_else(|| text.split_once('-').and_then(numbered)).ok_or_else(|| {
            ServiceError::invalid("id", "is neither 32 hexadecimal digits nor NODE-NUMBER as `kvctl slow` shows it")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_is_taken_out_of_the_first_stage() {
        let record = Record { arrived: Instant::now(), took_us: 900, shard: ShardId(2), call: "get", failure: "" };
        let stages = |stages, held_us| DetailedRecord { stages, held_us, ..DetailedRecord::new(1, record) }.stages();
        assert_eq!(stages(Stages::One("read"), 0), [("read", 900)]);
        assert_eq!(stages(Stages::One("forward"), 800), [("hold", 800), ("forward", 100)]);
        assert!(stages(Stages::Unknown, 800).is_empty());
    }
}
