//! What is kept of one request, and what it is called.

use std::fmt;
use std::str::FromStr;
use std::time::Instant;

use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::pb::admin::v1::{RequestRecord, RequestStage};
use kv_proto::pb::v1::TraceContext;
use kv_raft::timeline::{Passage, micros, now_us};

use crate::catalog::CatalogView;

/// Of every request.
#[derive(Clone, Copy, Debug)]
pub struct Record {
    /// When it came.
    pub arrived: Instant,
    /// Until it was answered.
    pub took_us: u32,
    /// 0 if that is not known.
    pub shard: ShardId,
    /// As metrics name it.
    pub call: &'static str,
    /// The reason of its error; empty without one.
    pub failure: &'static str,
}

const _: () = assert!(size_of::<Record>() <= 64);

/// Of a request that somebody may ask for.
#[derive(Clone, Copy, Debug)]
pub struct Detailed {
    /// Counts the records of its node.
    pub number: u64,
    /// What every request has.
    pub record: Record,
    /// When it came, by the wall clock.
    pub began_us: u64,
    /// Its name.
    pub trace: Option<TraceContext>,
    /// Where its time went.
    pub stages: Stages,
    /// Another node sent it on, and has a record of it too.
    pub is_copy: bool,
}

/// Where the time of a request went.
#[derive(Clone, Copy, Debug)]
pub enum Stages {
    /// Nobody looked, or it failed.
    Unknown,
    /// All into this one.
    One(&'static str),
    /// Through the log, in this entry.
    Written(Passage),
}

impl Detailed {
    /// With no more than its record says.
    #[must_use]
    pub fn new(number: u64, record: Record) -> Self {
        let began_us = now_us().saturating_sub(micros(record.arrived.elapsed()));
        Self { number, record, began_us, trace: None, stages: Stages::Unknown, is_copy: false }
    }

    /// When it was answered, by the wall clock.
    #[must_use]
    pub fn ended_us(&self) -> u64 {
        self.began_us.saturating_add(self.record.took_us.into())
    }

    /// Names with their microseconds, one after the other.
    #[must_use]
    pub fn stages(&self) -> Vec<(&'static str, u64)> {
        let took = u64::from(self.record.took_us);
        match self.stages {
            Stages::Unknown => Vec::new(),
            Stages::One(name) => vec![(name, took)],
            Stages::Written(Passage { proposed, committed, applied, .. }) => {
                let [proposed, committed, applied] =
                    [proposed, committed, applied].map(|at| micros(at - self.record.arrived).min(took));
                vec![
                    ("queue", proposed),
                    ("commit", committed - proposed),
                    ("apply", applied - committed),
                    ("answer", took - applied),
                ]
            }
        }
    }

    /// The name of its keyspace, while its shard exists.
    #[must_use]
    pub fn keyspace<'v>(&self, view: &'v CatalogView) -> &'v str {
        let keyspace = view.shard(self.record.shard).and_then(|shard| view.keyspace_by_id(shard.keyspace()));
        keyspace.map_or("", |keyspace| &keyspace.name)
    }

    /// As it crosses the wire.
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

/// What a request is asked for by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestId {
    /// Given by its caller: all attempts have it, on all nodes.
    Trace(u128),
    /// Given by the node that answered.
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
