//! The bincode metadata rows of data directory format 1, as written by commit 583d185.
//!
//! They are read when such a directory is migrated. They also remain in use in snapshots for nodes of that build, and
//! in checksums, which all replicas must compute identically. Sessions, which are numerous, still use this encoding.
//!
//! Invariants: these definitions are frozen.
//!
//! Not here: the current rows (`rows`); the migration (`migrate`).

use std::collections::{BTreeMap, BTreeSet};

use bincode::{Decode, Encode};
use kv_proto::timestamp::Timestamp;

use super::rows::{self, damaged};
use crate::admin_command::bincode_config;
use crate::data_engine::error::DataError;
use crate::data_engine::session_clock::SessionClock;

pub(crate) fn encode<T: Encode>(row: &T) -> Vec<u8> {
    bincode::encode_to_vec(row, bincode_config()).expect("encoding into a Vec cannot fail")
}

pub(crate) fn decode<T: Decode<()>>(bytes: &[u8], what: &str) -> Result<T, DataError> {
    match bincode::decode_from_slice(bytes, bincode_config()) {
        Ok((row, read)) if read == bytes.len() => Ok(row),
        Ok(_) | Err(_) => Err(damaged(what)),
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct RecordRow {
    pub(crate) replica: u64,
    pub(crate) extent: u64,
    pub(crate) start: Vec<u8>,
    pub(crate) end: Vec<u8>,
    pub(crate) retention_ms: u64,
}

/// Term, replica and index of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct LogIdRow(u64, u64, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct AppliedRow {
    applied: Option<LogIdRow>,
    last_commit: Timestamp,
    safepoint: Timestamp,
    session_clock: SessionClock,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct MembershipRow {
    log_id: Option<LogIdRow>,
    configs: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, u64>,
}

/// A snapshot's metadata.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SummaryRow {
    state: AppliedRow,
    membership: MembershipRow,
    start: Vec<u8>,
    end: Vec<u8>,
}

impl From<&RecordRow> for rows::RecordRow {
    fn from(row: &RecordRow) -> Self {
        Self {
            replica: row.replica,
            start: row.start.clone(),
            end: row.end.clone(),
            retention_ms: row.retention_ms,
            areas: vec![rows::AreaRow { first: Vec::new(), extent: row.extent }],
            // Format 1 stored sessions and changes under the extent's id.
            journal: row.extent,
            range_epoch: 0,
            frozen: false,
            split_origin: None,
            inherited: Vec::new(),
            retention_epoch: 0,
            last_split: None,
        }
    }
}

impl From<LogIdRow> for rows::LogIdRow {
    fn from(LogIdRow(term, replica, index): LogIdRow) -> Self {
        Self { term, replica, index }
    }
}

impl From<&rows::LogIdRow> for LogIdRow {
    fn from(row: &rows::LogIdRow) -> Self {
        Self(row.term, row.replica, row.index)
    }
}

impl From<&AppliedRow> for rows::AppliedRow {
    fn from(row: &AppliedRow) -> Self {
        Self {
            applied: row.applied.map(rows::LogIdRow::from),
            last_commit: row.last_commit.0,
            safepoint: row.safepoint.0,
            session_time: row.session_clock.now().0,
            session_stamp: row.session_clock.last_stamp(),
            pins: Vec::new(),
            joined_at: None,
            merges: Vec::new(),
            idle_periods: [].into(),
            revisions: None,
            last_change: None,
            frozen_at: None,
        }
    }
}

impl From<&rows::AppliedRow> for AppliedRow {
    fn from(row: &rows::AppliedRow) -> Self {
        Self {
            applied: row.applied.as_ref().map(LogIdRow::from),
            last_commit: Timestamp(row.last_commit),
            safepoint: Timestamp(row.safepoint),
            session_clock: row.session_clock(),
        }
    }
}

impl From<MembershipRow> for rows::MembershipRow {
    fn from(row: MembershipRow) -> Self {
        let config = |replicas: BTreeSet<u64>| rows::ConfigRow { replicas: replicas.into_iter().collect() };
        Self {
            log_id: row.log_id.map(rows::LogIdRow::from),
            configs: row.configs.into_iter().map(config).collect(),
            nodes: row.nodes,
        }
    }
}

impl From<&rows::MembershipRow> for MembershipRow {
    fn from(row: &rows::MembershipRow) -> Self {
        Self {
            log_id: row.log_id.as_ref().map(LogIdRow::from),
            configs: row.configs.iter().map(|config| config.replicas.iter().copied().collect()).collect(),
            nodes: row.nodes.clone(),
        }
    }
}

impl From<&rows::SummaryRow> for SummaryRow {
    fn from(row: &rows::SummaryRow) -> Self {
        Self {
            state: AppliedRow::from(&row.state.clone().unwrap_or_default()),
            membership: MembershipRow::from(&row.membership.clone().unwrap_or_default()),
            start: row.start.clone(),
            end: row.end.clone(),
        }
    }
}

impl From<SummaryRow> for rows::SummaryRow {
    fn from(row: SummaryRow) -> Self {
        Self {
            state: Some(rows::AppliedRow::from(&row.state)),
            membership: Some(row.membership.into()),
            start: row.start,
            end: row.end,
            range_epoch: 0,
            frozen: false,
            retention_ms: None,
            retention_epoch: 0,
            last_split: None,
        }
    }
}
