//! Tests of the planner, with made-up pages.

use kv_proto::ids::{KeyspaceId, LeaseId};
use kv_proto::keys::Layout;
use kv_proto::pb::v1::{KeyValue, ResponseHeader};

use super::*;

fn request() -> DeleteRangeRequest {
    DeleteRangeRequest { prefix: "l".into(), ..DeleteRangeRequest::default() }
}

/// Resumes a deletion in a cluster that has no tombstones yet.
fn resume(request: &DeleteRangeRequest, layout: Layout) -> Result<Deletion<'_>, ServiceError> {
    Deletion::new(request, space(layout), RANGE_TOMBSTONES - 1, |_| 1, 7)
}

fn space(layout: Layout) -> Space {
    Space {
        id: KeyspaceId(2),
        first_generation: 0,
        generation: 0,
        catalog_version: 1,
        tenant_id: 0,
        layout,
        keeps_history: false,
        is_etcd: false,
        is_redis_copy: false,
        tenant: 0,
    }
}

fn page(keys: impl IntoIterator<Item = impl Into<Bytes>>, commit_timestamp: u64) -> ScanResponse {
    let entries = keys.into_iter().map(|key| KeyValue { key: key.into(), commit_timestamp, ..KeyValue::default() });
    ScanResponse { entries: entries.collect(), ..ScanResponse::default() }
}

#[test]
fn a_cursor_yields_the_same_batch_which_keeps_leases() {
    let first = request();
    let mut deletion = resume(&first, Layout::Range).unwrap();
    deletion.listed(page([Bytes::from("la"), LeaseId(1).key()], 1), b"", 1);
    let second = DeleteRangeRequest { cursor: deletion.cursor(), ..request() };
    let batch = resume(&second, Layout::Range).unwrap().batch();
    assert_eq!(batch, deletion.batch());
    assert_eq!((batch.conditions.len(), batch.operations.len()), (3, 1));
    assert!(resume(&DeleteRangeRequest { dry_run: true, ..second }, Layout::Range).is_err());
}

#[test]
fn a_cursor_with_a_key_outside_the_bounds_is_refused() {
    let first = request();
    let mut deletion = resume(&first, Layout::Range).unwrap();
    deletion.listed(page(["other"], 1), b"", 1);
    let forged = DeleteRangeRequest { cursor: deletion.cursor(), ..request() };
    assert_eq!(resume(&forged, Layout::Range).err(), Some(ServiceError::CursorMismatch));
}

#[test]
fn hash_slots_are_listed_until_two_listings_agree_or_atomicity_is_given_up() {
    let request = request();
    for (versions, is_atomic) in [(&[1, 2, 2][..], true), (&[1, 2, 3, 4, 5, 6, 7], false)] {
        let mut deletion = resume(&request, Layout::Hash).unwrap();
        for version in versions {
            assert_eq!(deletion.phase(), Phase::List);
            deletion.listed(page(["la"], *version), b"", 1);
        }
        assert_eq!((deletion.phase(), deletion.is_atomic()), (Phase::Delete, is_atomic));
        assert_eq!(deletion.batch().conditions.len(), usize::from(is_atomic));
    }
}

#[test]
fn an_empty_listing_is_verified_by_a_range_condition() {
    let request = request();
    let mut deletion = resume(&request, Layout::Range).unwrap();
    deletion.listed(ScanResponse::default(), b"", 1);
    let batch = deletion.batch();
    assert_eq!((deletion.phase(), batch.conditions.len(), batch.operations.len()), (Phase::Delete, 1, 0));
}

#[test]
fn one_key_past_a_limit_ends_atomicity() {
    let request = request();
    for (width, most) in [(8, DELETE_RANGE_KEYS_MAX), (1023, 1024)] {
        for (count, next) in [(most, Phase::Done), (most + 1, Phase::List)] {
            let mut deletion = resume(&request, Layout::Range).unwrap();
            deletion.listed(page((0..count).map(|number| format!("l{number:0width$}")), 1), b"", 1);
            let batch_keys = if count == most { most } else { BatchSize::default().keys() };
            assert_eq!((deletion.batch_keys(), deletion.is_atomic()), (batch_keys as u64, count == most));
            deletion.deleted();
            assert_eq!(deletion.phase(), next);
        }
    }
}

/// Lists 16 keys from `first` on, as a page that its shard cut short.
fn list_short_page(deletion: &mut Deletion<'_>, first: usize) {
    let key = |number| format!("l{number:05}");
    let next = deletion.space.encode(key(first + 16).as_bytes());
    let cursor = cursor::encode(deletion.scan_fingerprint, &next);
    deletion.listed(ScanResponse { cursor, ..page((first..first + 16).map(key), 1) }, b"", 1);
}

#[test]
fn beyond_the_atomic_limits_a_batch_ends_where_a_page_was_cut_short() {
    let request = request();
    let mut deletion = resume(&request, Layout::Range).unwrap();
    for first in (0..DELETE_RANGE_KEYS_MAX).step_by(16) {
        assert_eq!((deletion.phase(), deletion.is_atomic()), (Phase::List, true));
        list_short_page(&mut deletion, first);
    }
    for first in [16, 32] {
        assert_eq!((deletion.phase(), deletion.batch_keys()), (Phase::Delete, 16));
        assert!(deletion.batch().header.unwrap().maintenance);
        deletion.deleted();
        let next = cursor::decode(deletion.scan_fingerprint, &deletion.scan().cursor).unwrap();
        assert_eq!(next, deletion.space.encode(format!("l{first:05}").as_bytes()));
        list_short_page(&mut deletion, first);
    }
}

fn with_tombstones(request: &DeleteRangeRequest, space: Space) -> Deletion<'_> {
    Deletion::new(request, space, RANGE_TOMBSTONES, |_| 1, 7).unwrap()
}

/// Starts a deletion, and lists one key more than it could delete atomically.
fn too_large(request: &DeleteRangeRequest, space: Space) -> Deletion<'_> {
    let mut deletion = with_tombstones(request, space);
    let prefix = str::from_utf8(&request.prefix).unwrap();
    deletion.listed(page((0..=DELETE_RANGE_KEYS_MAX).map(|number| format!("{prefix}a{number:05}")), 1), b"", 1);
    deletion
}

/// Returns a deletion whose first tombstone was committed at timestamp 10.
fn after_a_tombstone(request: &DeleteRangeRequest) -> Deletion<'_> {
    let mut deletion = too_large(request, space(Layout::Range));
    deletion.committed(10);
    deletion
}

fn tombstone_bounds(deletion: &Deletion<'_>) -> [Bytes; 2] {
    assert_eq!(deletion.phase(), Phase::Tombstone);
    let tombstone = deletion.tombstone().unwrap();
    [tombstone.start, tombstone.end]
}

#[test]
fn only_a_large_deletion_of_contiguous_keys_without_retention_uses_tombstones() {
    let (plain, tagged) = (request(), DeleteRangeRequest { prefix: "{tag}".into(), ..request() });
    assert_eq!(tombstone_bounds(&too_large(&plain, space(Layout::Range))), ["la00000", "lease:"]);
    assert_eq!(tombstone_bounds(&too_large(&tagged, space(Layout::Hash))), ["{tag}a00000", "{tag~"]);

    let dry_run = DeleteRangeRequest { dry_run: true, ..request() };
    let retained = Space { keeps_history: true, ..space(Layout::Range) };
    for (request, space) in [(&plain, space(Layout::Hash)), (&plain, retained), (&dry_run, space(Layout::Range))] {
        assert_eq!(too_large(request, space).phase(), Phase::Delete);
    }
    let mut small = with_tombstones(&plain, space(Layout::Range));
    small.listed(page(["la"], 1), b"", 1);
    assert_eq!((small.phase(), small.is_atomic()), (Phase::Delete, true));
}

#[test]
fn a_cursor_yields_the_same_tombstone_although_the_keyspace_has_gained_retention() {
    let first = request();
    let deletion = too_large(&first, space(Layout::Range));
    let second = DeleteRangeRequest { cursor: deletion.cursor(), ..request() };
    let resumed = with_tombstones(&second, Space { keeps_history: true, ..space(Layout::Range) });
    assert_eq!((resumed.phase(), resumed.tombstone()), (Phase::Tombstone, deletion.tombstone()));
    assert!(resumed.tombstone().unwrap().header.unwrap().maintenance);
}

#[test]
fn listings_continue_from_the_last_tombstone_until_one_is_empty() {
    let request = request();
    let mut deletion = after_a_tombstone(&request);
    let next = cursor::decode(deletion.scan_fingerprint, &deletion.scan().cursor).unwrap();
    assert_eq!((deletion.phase(), next), (Phase::List, deletion.space.encode(b"la00000")));
    let mut listed = page([LeaseId(1).key(), "lock:{a}".into(), "lz".into()], 1);
    listed.entries[1].ttl_ms = Some(1000);
    deletion.listed(listed, b"", 1);
    assert_eq!(tombstone_bounds(&deletion), ["lz", "m"]);
    deletion.committed(11);
    deletion.listed(ScanResponse::default(), b"", 1);
    assert_eq!((deletion.phase(), deletion.is_atomic()), (Phase::Done, false));
}

#[test]
fn an_ordinary_key_among_the_leases_is_deleted_by_a_batch() {
    let request = request();
    let mut deletion = after_a_tombstone(&request);
    deletion.listed(page([LeaseId(1).key(), "lease:car".into()], 1), b"", 1);
    assert_eq!((deletion.phase(), deletion.batch_keys()), (Phase::Delete, 1));
}

/// A key with a later version may have been overwritten, and so have existed throughout the deletion.
#[test]
fn keys_that_were_written_after_the_last_commit_are_deleted_without_prolonging_the_deletion() {
    let request = request();
    let with_old_key = |key: &'static str| {
        let mut deletion = after_a_tombstone(&request);
        let entries = [page(["la"], 11).entries, page([key], 1).entries].concat();
        deletion.listed(ScanResponse { entries, ..ScanResponse::default() }, b"", 1);
        deletion
    };
    assert_eq!(tombstone_bounds(&with_old_key("lb")), ["la", "lease:"]);

    let mut in_two_shards = after_a_tombstone(&request);
    let shard_end = in_two_shards.space.encode(b"lb");
    let header = |shard_id| Some(ResponseHeader { shard_id, ..ResponseHeader::default() });
    let cursor = cursor::encode(in_two_shards.scan_fingerprint, &shard_end);
    in_two_shards.listed(ScanResponse { header: header(1), cursor, ..page(["la"], 11) }, &shard_end, 1);
    in_two_shards.listed(ScanResponse { header: header(2), ..page(["lb"], 1) }, b"", 1);
    for mut deletion in [with_old_key("lz"), in_two_shards] {
        assert_eq!((deletion.phase(), deletion.batch_keys()), (Phase::Delete, 2));
        deletion.committed(12);
        assert_eq!(deletion.phase(), Phase::Done);
    }
}

#[test]
fn a_forged_cursor_yields_no_tombstone_for_other_keys_or_for_a_dry_run() {
    for (key, dry_run, layout) in [
        ("other", false, Layout::Range),
        ("lock:{a}", false, Layout::Range),
        ("lease:", false, Layout::Range),
        ("la", true, Layout::Range),
        ("la", false, Layout::Hash),
    ] {
        let first = DeleteRangeRequest { dry_run, ..request() };
        let mut deletion = with_tombstones(&first, space(layout));
        deletion.progress.keys = vec![ListedKey { key: key.into(), version: 0, is_lookalike: true }];
        deletion.progress.set_phase(Phase::Tombstone);
        let forged = DeleteRangeRequest { cursor: deletion.cursor(), ..first.clone() };
        let tombstone = resume(&forged, layout).and_then(|deletion| deletion.tombstone());
        assert_eq!(tombstone, Err(ServiceError::CursorMismatch), "{key}");
    }
}

#[test]
fn a_cursor_of_an_older_build_deletes_no_lock_and_a_forged_one_no_lease() {
    let request = request();
    let mut deletion = resume(&request, Layout::Range).unwrap();
    deletion.listed(page(["lock:{7}:battery"], 1), b"", 1);
    deletion.progress.keys.push(ListedKey { key: "lock:{a}".into(), version: 1, is_lookalike: false });
    deletion.progress.keys.push(ListedKey { key: LeaseId(1).key(), version: 1, is_lookalike: true });
    let next = DeleteRangeRequest { cursor: deletion.cursor(), ..request.clone() };
    let deleted: Vec<Bytes> = resume(&next, Layout::Range).unwrap().keys_to_delete().cloned().collect();
    assert_eq!(deleted, ["lock:{7}:battery"]);
}
