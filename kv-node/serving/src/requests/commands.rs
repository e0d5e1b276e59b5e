//! Encodes a write as a Raft command, with the additions that its header, its keyspace and the feature level call for.
//!
//! Not here: the conditions and operations of each kind of write (its own file); proposing (`local`).

use kv_proto::errors::ServiceError;
use kv_proto::keys::Layout;
use kv_proto::levels::{INGESTION, PATCHES, RETAINED_SNAPSHOT_PINS, SNAPSHOT_RELEASE};
use kv_proto::pb::v1::pipeline_call::Request;
use kv_raft::command::{Command, EncodedCommand, LeaseStatus, Operation};

use super::local::Call;
use super::{
    Changes, Keys, PageEncoding, attachments, batch_write, changes, etcd, header, lease_access, page_patches, pins,
    take_snapshot, validate,
};

/// How a write is encoded, which depends on the replies to its earlier proposals.
#[derive(Clone, Copy, Debug)]
pub struct Encoding {
    /// Whether pages may be sent as patches.
    pub pages: PageEncoding,
    /// The state of the leases to which the write attaches keys.
    pub leases: LeaseStatus,
}

impl Encoding {
    /// The encoding of a first proposal.
    pub const FIRST: Self = Self { pages: PageEncoding::Patches, leases: LeaseStatus::UNREAD };
}

/// Encodes a write as a Raft command that the cluster's feature level allows.
pub fn command(
    call: &Call<'_>,
    request: &Request,
    keys: &Keys,
    encoding: Encoding,
) -> Result<EncodedCommand, ServiceError> {
    if let Request::Etcd(etcd) = request {
        return etcd::command(etcd, call);
    }
    encode(call, request, keys, encoding, changes(request, keys)?)
}

/// Like [`command`], with changes that the caller has completed.
#[inline]
pub(super) fn encode(
    call: &Call<'_>,
    request: &Request,
    keys: &Keys,
    encoding: Encoding,
    changes: Changes<'_>,
) -> Result<EncodedCommand, ServiceError> {
    let context = call.shared.host.context();
    let layout = call.space.layout;
    let is_batch = matches!(request, Request::BatchWrite(_));
    let mut deltas = Vec::new();
    let session = validate::session_tag(header(request));
    let holder = pins::holder(request).filter(|_| context.level() >= SNAPSHOT_RELEASE);
    // The new binding may borrow from `holder` and `deltas`.
    let mut changes: Changes<'_> = changes;
    if let Some(holder) = &holder {
        changes.1.push(Operation::HeldBy { id: holder.id, name: &holder.name });
    }
    if matches!(request, Request::TakeSnapshot(_) | Request::Participate(_))
        && context.level() >= RETAINED_SNAPSHOT_PINS
    {
        take_snapshot::extend_if_readable(&mut changes.1);
    }
    if let Some(caller) = &header(request).lease_caller {
        lease_access::enforce(caller, layout, keys.as_slice(), &mut changes);
    }
    if header(request).ingest && is_batch && context.level() >= INGESTION {
        batch_write::mark_for_ingestion(&mut changes);
    }
    if call.space.is_etcd
        && let Request::BatchWrite(batch) = request
    {
        batch_write::mark_etcd_copy(batch, call, &mut changes.1)?;
    }
    if is_batch
        && encoding.pages == PageEncoding::Patches
        && layout == Layout::Hash
        && context.level() >= PATCHES
        && page_patches::is_patchable(&changes)
        // Two ciphertexts have nothing in common.
        && matches!(call.shared.cipher_for(&call.space), Ok(None))
        && let Ok(view) = context.data().view(call.shard.id())
    {
        page_patches::replace_puts(&mut changes.1, |key| view.get_recent(key), &mut deltas);
    }
    let (conditions, mut operations) = changes;
    call.replica.mark_renewals(&mut operations);
    if operations.iter().any(|operation| operation.attachment().is_some())
        // The batch of an etcd copy ends with a marker of its own.
        && !matches!(operations.last(), Some(Operation::Etcd(_)))
        && !attachments::leases_to_check(call, request).is_empty()
    {
        operations.push(Operation::CheckLeases(encoding.leases));
    }
    Ok(EncodedCommand::new(&Command { session, conditions, operations }))
}
