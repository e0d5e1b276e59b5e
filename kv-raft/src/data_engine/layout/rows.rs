//! The value layout of the RocksDB column families. Sizes are in bytes.
//!
//! - latest and history: the version's commit timestamp (8), flags (1), attributes, value
//! - headers: like latest, with the length of the value (4) in place of the value
//! - changes: for each changed key, its length (4) and the key. In an etcd keyspace, `ff ff ff ff` and the revision (8)
//!   come first
//! - meta: the protobuf messages below, to which later feature levels add fields
//!
//! Attributes hold expiry and revisions. If any flag is set, the total length of the attributes (2) comes first,
//! so that a reader can skip them. The attributes (8 each) follow in flag order:
//!
//! | bit | feature level | attribute |
//! |---|---|---|
//! | 0 | 3 | expiry timestamp |
//! | 1 | 7 | deadline of a lease, on the session clock |
//! | 2 | 7 | id of the lease that the key is attached to |
//! | 3 | 11 | id of the user that owns a lease; only with bit 1 |
//! | 4 | 20 | three attributes: etcd's `create_revision`, `mod_revision` and `version` |
//!
//! Bits 0 to 2 are mutually exclusive.
//!
//! Invariants: encoding round-trips, and a row that fails to decode means that the data directory is corrupt.
//!
//! Not here: keys (`keys`); the rows of format 1 (`format1`); session rows (`state_machine::session`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use kv_proto::ids::{LeaseId, ReplicaId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use prost::Message;

use crate::command::{KeyRevisions, Lifetime, NO_OWNER, Versioned};
use crate::data_engine::error::DataError;
use crate::data_engine::etcd::revisions::Revisions;
use crate::data_engine::session_clock::SessionClock;
use crate::types::{LeaderId, LogId, Member, Membership, SplitEntry, SplitOrigin, StoredMembership};

/// The flag of a version with an expiry time.
const EXPIRES: u8 = 1;
/// The flag of a lease.
const LEASE: u8 = 2;
/// The flag of a key that is attached to a lease.
const WITH: u8 = 4;
/// The flags of a lease that belongs to a user.
const OWNED_LEASE: u8 = 8 | LEASE;
/// The flag of a version in an etcd keyspace.
const REVISIONS: u8 = 16;
const VERSION_BYTES: usize = 9;
/// Begins a journal row that has a revision. No key has this length.
const REVISION_MARKER: [u8; 4] = [0xff; 4];
/// Begins a journal row that also has a total of replaced bytes. From feature level 23 on.
const TOTAL_MARKER: [u8; 4] = [0xff, 0xff, 0xff, 0xfe];

/// A version's commit timestamp and attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VersionHeader {
    pub(crate) commit: Timestamp,
    pub(crate) ends: Lifetime,
    pub(crate) revisions: KeyRevisions,
}

impl VersionHeader {
    /// Returns a header without revisions.
    pub(crate) fn new(commit: Timestamp, ends: Lifetime) -> Self {
        Self { commit, ends, revisions: KeyRevisions::NONE }
    }

    pub(crate) fn of(version: &Versioned) -> Self {
        Self { commit: version.commit, ends: version.ends, revisions: version.revisions }
    }

    pub(crate) fn with_value(self, value: Bytes) -> Versioned {
        Versioned { commit: self.commit, value, ends: self.ends, revisions: self.revisions }
    }

    fn flags(self) -> u8 {
        let expiry = match self.ends {
            Lifetime::Never => 0,
            Lifetime::At(_) => EXPIRES,
            Lifetime::Lease { owner: NO_OWNER, .. } => LEASE,
            Lifetime::Lease { .. } => OWNED_LEASE,
            Lifetime::With(_) => WITH,
        };
        if self.revisions.is_some() { expiry | REVISIONS } else { expiry }
    }

    /// Returns whether the version is unexpired at the commit timestamp `at`.
    pub(crate) fn is_alive(self, at: Timestamp) -> bool {
        self.ends.is_alive(at)
    }
}

/// Encodes a version.
pub(crate) fn version(stamp: VersionHeader, value: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(version_bytes(stamp, value));
    write_version(&mut out, stamp, value);
    out
}

pub(crate) fn version_bytes(stamp: VersionHeader, value: &[u8]) -> usize {
    let attributes = match stamp.flags() {
        0 => 0,
        flags => size_of::<u16>() + usize::from(attributes_bytes(flags)),
    };
    VERSION_BYTES + attributes + value.len()
}

/// Each flag stands for one attribute, except [`REVISIONS`] for three.
fn attributes_bytes(flags: u8) -> u16 {
    8 * (flags.count_ones() as u16 + if flags & REVISIONS == 0 { 0 } else { 2 })
}

pub(crate) fn write_version(out: &mut Vec<u8>, stamp: VersionHeader, value: &[u8]) {
    let flags = stamp.flags();
    out.extend_from_slice(&stamp.commit.0.to_be_bytes());
    out.push(flags);
    if flags != 0 {
        out.extend_from_slice(&attributes_bytes(flags).to_be_bytes());
        let mut write = |attributes: &[u64]| out.extend(attributes.iter().flat_map(|one| one.to_be_bytes()));
        match stamp.ends {
            Lifetime::Never => {}
            Lifetime::At(at) => write(&[at.0]),
            Lifetime::Lease { until, owner: NO_OWNER } => write(&[until]),
            Lifetime::Lease { until, owner } => write(&[until, owner]),
            Lifetime::With(lease) => write(&[lease.0]),
        }
        if stamp.revisions.is_some() {
            let KeyRevisions { created, modified, version } = stamp.revisions;
            write(&[created, modified, version].map(i64::cast_unsigned));
        }
    }
    out.extend_from_slice(value);
}

/// Decodes a version into its header and value.
pub(crate) fn read_version(bytes: &[u8]) -> Result<(VersionHeader, &[u8]), DataError> {
    let short = || damaged("version");
    let (commit, rest) = bytes.split_first_chunk::<8>().ok_or_else(short)?;
    let (flags, rest) = rest.split_first().ok_or_else(short)?;
    let commit = Timestamp(u64::from_be_bytes(*commit));
    if *flags == 0 {
        return Ok((VersionHeader::new(commit, Lifetime::Never), rest));
    }
    let mut rest = rest.get(size_of::<u16>()..).ok_or_else(short)?;
    let mut next = || rest.try_get_u64().map_err(|_| short());
    let ends = match flags & !REVISIONS {
        0 => Lifetime::Never,
        EXPIRES => Lifetime::At(Timestamp(next()?)),
        LEASE => Lifetime::Lease { until: next()?, owner: NO_OWNER },
        OWNED_LEASE => Lifetime::Lease { until: next()?, owner: next()? },
        WITH => Lifetime::With(LeaseId(next()?)),
        _ => return Err(damaged("version's flags")),
    };
    let mut stamp = VersionHeader::new(commit, ends);
    if flags & REVISIONS != 0 {
        let [created, modified, version] = [next()?, next()?, next()?].map(u64::cast_signed);
        stamp.revisions = KeyRevisions { created, modified, version };
    }
    Ok((stamp, rest))
}

pub(crate) fn to_versioned(bytes: &[u8]) -> Result<Versioned, DataError> {
    let (stamp, value) = read_version(bytes)?;
    Ok(stamp.with_value(Bytes::copy_from_slice(value)))
}

/// As [`to_versioned`], without a copy of the value.
pub(crate) fn to_shared(mut row: Bytes) -> Result<Versioned, DataError> {
    let (stamp, value) = read_version(&row)?;
    row.advance(row.len() - value.len());
    Ok(stamp.with_value(row))
}

/// Returns the journal row of an etcd keyspace, given the counters after its command and the changed keys.
pub(crate) fn with_journal_revision(revisions: &Revisions, keys: &[u8]) -> Vec<u8> {
    let revision = revisions.current.to_be_bytes();
    match &revisions.sizes {
        Some(sizes) => [&TOTAL_MARKER[..], &revision, &sizes.replaced_bytes.to_be_bytes(), keys].concat(),
        None => [&REVISION_MARKER[..], &revision, keys].concat(),
    }
}

/// Returns a journal row's revision, its total of replaced bytes and its keys, or `None` outside etcd keyspaces.
pub(crate) fn read_journal_revision(row: &[u8]) -> Option<(i64, Option<i64>, &[u8])> {
    let (marker, mut rest) = row.split_first_chunk()?;
    match *marker {
        REVISION_MARKER => Some((rest.try_get_i64().ok()?, None, rest)),
        TOTAL_MARKER => Some((rest.try_get_i64().ok()?, Some(rest.try_get_i64().ok()?), rest)),
        _ => None,
    }
}

/// Appends a key to the keys of one commit.
pub(crate) fn write_changed_key(out: &mut Vec<u8>, key: &[u8]) {
    let length = u32::try_from(key.len()).expect("a key is bounded far below u32");
    out.reserve(size_of_val(&length) + key.len());
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(key);
}

/// Decodes the keys that one commit changed.
pub(crate) fn read_changed_keys(row: &[u8]) -> Result<Vec<&[u8]>, DataError> {
    let mut row = read_journal_revision(row).map_or(row, |(_, _, keys)| keys);
    let mut keys = Vec::new();
    while let Some((length, rest)) = row.split_first_chunk() {
        let key = rest.split_at_checked(u32::from_be_bytes(*length) as usize);
        let (key, rest) = key.ok_or_else(|| damaged("list of changed keys"))?;
        keys.push(key);
        row = rest;
    }
    if row.is_empty() { Ok(keys) } else { Err(damaged("list of changed keys")) }
}

pub(crate) fn damaged(what: &str) -> DataError {
    DataError::Failed(format!("cannot decode a stored {what}: the data directory is damaged"))
}

pub(crate) fn encode<T: Message>(row: &T) -> Vec<u8> {
    row.encode_to_vec()
}

pub(crate) fn decode<T: Message + Default>(bytes: &[u8], what: &str) -> Result<T, DataError> {
    T::decode(bytes).map_err(|_| damaged(what))
}

/// A replica's identity, range and storage location.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct RecordRow {
    #[prost(uint64, tag = "1")]
    pub(crate) replica: u64,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) start: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) end: Vec<u8>,
    #[prost(uint64, tag = "4")]
    pub(crate) retention_ms: u64,
    /// The extents in key order. Shards share extents after a split, and have several after a merge.
    #[prost(message, repeated, tag = "5")]
    pub(crate) areas: Vec<AreaRow>,
    /// See [`JournalId`](kv_proto::ids::JournalId).
    #[prost(uint64, tag = "6")]
    pub(crate) journal: u64,
    #[prost(uint64, tag = "7")]
    pub(crate) range_epoch: u64,
    #[prost(message, optional, tag = "8")]
    pub(crate) split_origin: Option<BirthRow>,
    /// Whether a merge is moving the shard's keys.
    #[prost(bool, tag = "9")]
    pub(crate) frozen: bool,
    /// The journals inherited through splits. Used from feature level 7 on.
    #[prost(message, repeated, tag = "10")]
    pub(crate) inherited: Vec<InheritedJournalRow>,
    /// The keyspace epoch of the last retention change.
    #[prost(uint64, tag = "11")]
    pub(crate) retention_epoch: u64,
    /// The last split of this shard. Older builds drop the field.
    #[prost(message, optional, tag = "12")]
    pub(crate) last_split: Option<SplitEntryRow>,
}

/// The stored form of [`SplitEntry`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct SplitEntryRow {
    #[prost(message, required, tag = "1")]
    log_id: LogIdRow,
    #[prost(uint64, tag = "2")]
    child: u64,
}

impl From<SplitEntry> for SplitEntryRow {
    fn from(SplitEntry { log_id, child }: SplitEntry) -> Self {
        Self { log_id: log_id.into(), child: child.0 }
    }
}

impl From<SplitEntryRow> for SplitEntry {
    fn from(SplitEntryRow { log_id, child }: SplitEntryRow) -> Self {
        Self { log_id: log_id.into(), child: ShardId(child) }
    }
}

/// An ancestor shard's journal, inherited up to a position.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct InheritedJournalRow {
    #[prost(uint64, tag = "1")]
    pub(crate) journal: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) until: u64,
}

/// The stored form of [`SplitOrigin`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct BirthRow {
    #[prost(uint64, tag = "1")]
    parent: u64,
    #[prost(uint64, tag = "2")]
    range_epoch: u64,
    #[prost(uint64, tag = "3")]
    leader: u64,
}

impl From<SplitOrigin> for BirthRow {
    fn from(SplitOrigin { parent, range_epoch, leader }: SplitOrigin) -> Self {
        Self { parent: parent.0, range_epoch, leader: leader.0 }
    }
}

impl From<BirthRow> for SplitOrigin {
    fn from(BirthRow { parent, range_epoch, leader }: BirthRow) -> Self {
        Self { parent: ShardId(parent), range_epoch, leader: ReplicaId(leader) }
    }
}

/// The extent that stores the rows from a start key on.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct AreaRow {
    /// The encoded start key. Empty for the start of the replica's range.
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) first: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(crate) extent: u64,
}

impl RecordRow {
    pub(crate) fn range(&self) -> Result<KeyRange, DataError> {
        KeyRange::new(self.start.clone(), self.end.clone()).ok_or_else(|| damaged("key range"))
    }
}

/// Term, replica and index of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct LogIdRow {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) replica: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) index: u64,
}

impl From<LogId> for LogIdRow {
    fn from(id: LogId) -> Self {
        Self { term: id.leader_id.term, replica: id.leader_id.node_id, index: id.index }
    }
}

impl From<LogIdRow> for LogId {
    fn from(LogIdRow { term, replica, index }: LogIdRow) -> Self {
        Self { leader_id: LeaderId { term, node_id: replica }, index }
    }
}

/// The applied state, which every chunk of entries updates.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct AppliedRow {
    #[prost(message, optional, tag = "1")]
    pub(crate) applied: Option<LogIdRow>,
    #[prost(uint64, tag = "2")]
    pub(crate) last_commit: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) safepoint: u64,
    /// Both parts of the [`SessionClock`].
    #[prost(uint64, tag = "4")]
    pub(crate) session_time: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) session_stamp: u64,
    #[prost(message, repeated, tag = "6")]
    pub(crate) pins: Vec<PinnedSnapshotRow>,
    /// The journal may lack changes up to this timestamp, because a merge did not carry them over. Older builds omit
    /// the field, and their whole journal counts as incomplete.
    #[prost(uint64, optional, tag = "7")]
    pub(crate) joined_at: Option<u64>,
    /// The timestamps under which merges stored the journal entries that they carried over. From feature level 12 on.
    #[prost(uint64, repeated, tag = "8")]
    pub(crate) merges: Vec<u64>,
    /// The start and end of long periods without a change. Older builds drop the field.
    #[prost(btree_map = "uint64, uint64", tag = "9")]
    pub(crate) idle_periods: BTreeMap<u64, u64>,
    /// Present in an etcd keyspace. From feature level 20 on.
    #[prost(message, optional, tag = "10")]
    pub(crate) revisions: Option<Revisions>,
    /// The last commit that changed a key. Older builds drop the field.
    #[prost(uint64, optional, tag = "11")]
    pub(crate) last_change: Option<u64>,
    /// In a frozen shard, the last commit before the freeze. Older builds drop the field.
    #[prost(uint64, optional, tag = "12")]
    pub(crate) frozen_at: Option<u64>,
}

/// A pinned snapshot: `at` stays readable until `until`.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct PinnedSnapshotRow {
    #[prost(uint64, tag = "1")]
    pub(crate) at: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) until: u64,
    /// This field and the next two are the pin's holder. From feature level 22 on.
    #[prost(uint64, tag = "3")]
    pub(crate) user: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) number: u64,
    #[prost(string, tag = "5")]
    pub(crate) holder: String,
}

impl AppliedRow {
    /// Returns a timestamp after which no key has changed.
    pub(crate) fn unchanged_since(&self) -> Timestamp {
        Timestamp(self.last_change.unwrap_or(self.last_commit))
    }

    /// Returns the timestamp after which the journal is complete, subject to the safepoint.
    pub(crate) fn journal_complete_since(&self) -> Timestamp {
        Timestamp(self.joined_at.unwrap_or(self.last_commit))
    }

    pub(crate) fn merge_timestamps(&self) -> Arc<[Timestamp]> {
        self.merges.iter().copied().map(Timestamp).collect()
    }

    pub(crate) fn session_clock(&self) -> SessionClock {
        SessionClock::new(self.session_time, self.session_stamp)
    }
}

/// The membership last applied.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct MembershipRow {
    #[prost(message, optional, tag = "1")]
    pub(crate) log_id: Option<LogIdRow>,
    /// The voter sets. There are two during joint consensus.
    #[prost(message, repeated, tag = "2")]
    pub(crate) configs: Vec<ConfigRow>,
    /// The node of each replica.
    #[prost(btree_map = "uint64, uint64", tag = "3")]
    pub(crate) nodes: BTreeMap<u64, u64>,
}

/// Voters.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ConfigRow {
    #[prost(uint64, repeated, tag = "1")]
    pub(crate) replicas: Vec<u64>,
}

impl From<&StoredMembership> for MembershipRow {
    fn from(stored: &StoredMembership) -> Self {
        let configs = stored.membership().get_joint_config().iter();
        Self {
            log_id: stored.log_id().map(LogIdRow::from),
            configs: configs.map(|voters| ConfigRow { replicas: voters.iter().copied().collect() }).collect(),
            nodes: stored.nodes().map(|(replica, member)| (*replica, member.node)).collect(),
        }
    }
}

impl MembershipRow {
    pub(crate) fn restore(self) -> Result<StoredMembership, DataError> {
        if self.configs.is_empty() {
            return Ok(StoredMembership::default());
        }
        let nodes: BTreeMap<u64, Member> = self.nodes.into_iter().map(|(id, node)| (id, Member { node })).collect();
        let configs = self.configs.into_iter().map(|config| config.replicas.into_iter().collect()).collect();
        let membership = Membership::new(configs, nodes).map_err(|_| damaged("membership"))?;
        Ok(StoredMembership::new(self.log_id.map(LogId::from), membership))
    }
}

/// A snapshot's metadata.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct SummaryRow {
    #[prost(message, optional, tag = "1")]
    pub(crate) state: Option<AppliedRow>,
    #[prost(message, optional, tag = "2")]
    pub(crate) membership: Option<MembershipRow>,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) start: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) end: Vec<u8>,
    #[prost(uint64, tag = "5")]
    pub(crate) range_epoch: u64,
    #[prost(bool, tag = "6")]
    pub(crate) frozen: bool,
    /// How long old versions stay readable. Builds that cannot change the retention omit it.
    #[prost(uint64, optional, tag = "7")]
    pub(crate) retention_ms: Option<u64>,
    /// The keyspace epoch of the last retention change.
    #[prost(uint64, tag = "8")]
    pub(crate) retention_epoch: u64,
    /// The last split of this shard. Older builds drop the field.
    #[prost(message, optional, tag = "9")]
    pub(crate) last_split: Option<SplitEntryRow>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joint_membership_with_learners_is_restored_as_it_was() {
        let nodes: BTreeMap<u64, Member> = (1..=4).map(|id| (id, Member { node: id + 10 })).collect();
        let membership = Membership::new(vec![[1, 2].into(), [2, 3].into()], nodes).unwrap();
        let log_id = LogId { leader_id: LeaderId { term: 3, node_id: 2 }, index: 9 };
        let stored = StoredMembership::new(Some(log_id), membership);
        let bytes = encode(&MembershipRow::from(&stored));
        assert_eq!(decode::<MembershipRow>(&bytes, "membership").unwrap().restore().unwrap(), stored);
        let none = encode(&MembershipRow::from(&StoredMembership::default()));
        assert_eq!(
            decode::<MembershipRow>(&none, "membership").unwrap().restore().unwrap(),
            StoredMembership::default()
        );
    }

    #[test]
    fn only_a_lease_with_an_owner_is_stored_in_a_new_form() {
        let stamp = |owner| VersionHeader::new(Timestamp(1), Lifetime::Lease { until: 5, owner });
        assert_eq!(version(stamp(NO_OWNER), b"v"), b"\0\0\0\0\0\0\0\x01\x02\0\x08\0\0\0\0\0\0\0\x05v");
        for owner in [NO_OWNER, 7, u64::MAX] {
            let row = version(stamp(owner), b"v");
            assert_eq!(row.len(), version_bytes(stamp(owner), b"v"));
            assert_eq!(read_version(&row).unwrap(), (stamp(owner), &b"v"[..]));
            assert!(read_version(&row[..row.len() - 2]).is_err());
        }
    }

    #[test]
    fn a_truncated_row_or_one_with_trailing_bytes_is_refused() {
        let row = AppliedRow { last_commit: 70_000, safepoint: 1, ..AppliedRow::default() };
        let mut bytes = encode(&row);
        assert_eq!(decode::<AppliedRow>(&bytes, "row").unwrap(), row);
        bytes.push(0);
        assert!(decode::<AppliedRow>(&bytes, "row").is_err());
        bytes.truncate(3);
        assert!(decode::<AppliedRow>(&bytes, "row").is_err());
        assert!(read_version(&[0; 8]).is_err());
        assert!(read_version(&[1; 9]).is_err());
    }
}
