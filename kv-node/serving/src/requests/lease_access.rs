//! Authorizes a request by the caller's grants and, for the keys of leases, by ownership. Pure.
//!
//! | the caller's grants on `lease:ID` | reads | writes |
//! |---|---|---|
//! | none, but it may write some key of the keyspace | its own leases | its own leases, and only as leases |
//! | a prefix that includes the key | all | renews all; ends those that have no owner, or whose owner may write no more than the caller |
//! | the whole keyspace | all | all |
//!
//! Grants are checked here, by the node that the client asked. Owners are stored with the leases, so a write carries a
//! [`LeaseCaller`] that becomes conditions of its command, and a read leaves a [`LeaseCheck`] for its response.
//!
//! Invariants: a user cannot supply its own [`LeaseCaller`]; the owner is checked atomically with a write, unless a
//! grant lets the caller act for the owner that was read just before.
//!
//! Not here: the reads that a [`LeaseCheck`] needs (serve, lease_access); locks and consumer groups (access, caller).

pub mod attached_keys;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kv_node_catalog::access::{Access, Principal};
use kv_node_state::security::access::caller::{CallerPermissions, KeyScope, NamedKeyspace};
use kv_node_state::security::access::denial::AccessError;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{CONSUMER_PREFIX, LEASE_PREFIX, LOCK_PREFIX, LeaseId};
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use kv_proto::limits::LEASE_VALUE_BYTES_MAX;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::{KeyValue, LeaseCaller};
use kv_raft::command::{Condition, Expected, Expiry, NO_OWNER, Operation};

use super::key_writes::{KeyWrite, only_renews};
use super::scan::ranges::below;
use super::{Changes, header_mut, is_write, key_writes, kind};

/// The owner of leases that were created with the cluster secret. Ids of users count up from 1, or have the highest bit
/// set.
const OPERATOR: u64 = 1 << 62;

/// Fails while the cluster's feature level has no owners of leases.
pub type CheckLevel<'a> = &'a dyn Fn() -> Result<(), ServiceError>;

/// The part of a request's authorization that needs stored leases.
#[derive(Debug)]
pub struct LeaseCheck {
    /// The caller.
    pub principal: Arc<Principal>,
    /// The name of the request's keyspace.
    pub keyspace: String,
    keyspace_id: u32,
    /// Whether the request lists all leases, locks or consumer groups, of which the caller gets those that it may read.
    pub is_listing: bool,
    /// The keys that the request attaches to each lease which the caller has no grant to read.
    pub attachments: BTreeMap<LeaseId, Vec<Bytes>>,
    /// The leases that the request may end by a grant, which depends on their owners.
    revocations: BTreeSet<LeaseId>,
    /// In an etcd keyspace: the leases whose keys must all be writable for the caller.
    pub written_leases: BTreeSet<LeaseId>,
}

impl LeaseCheck {
    /// Whether leases have to be read before the request is served.
    #[must_use]
    pub fn reads_leases(&self) -> bool {
        !self.attachments.is_empty() || !self.revocations.is_empty() || !self.written_leases.is_empty()
    }

    /// The leases to read before the request is served.
    #[must_use]
    pub fn leases(&self) -> BTreeSet<LeaseId> {
        self.attachments.keys().chain(&self.revocations).chain(&self.written_leases).copied().collect()
    }

    /// Whether [`LeaseCheck::check_owners`] needs the owner of a lease.
    #[must_use]
    pub fn needs_owner(&self, lease: LeaseId) -> bool {
        self.attachments.contains_key(&lease) || self.revocations.contains(&lease)
    }

    /// Checks the request's attachments, and drops its conditions on the owners of leases that the caller may end like
    /// its own. `owners` omits leases that do not exist.
    pub fn check_owners(
        &self,
        request: &mut Request,
        owners: &BTreeMap<LeaseId, u64>,
        access: &Access,
    ) -> Result<(), ServiceError> {
        for lease in self.attachments.keys() {
            self.check_attachment(*lease, owners.get(lease).copied(), access)?;
        }
        if let Some(caller) = &mut header_mut(request).lease_caller {
            let owner_of = |lease: &u64| access.user(*owners.get(&LeaseId(*lease))?);
            caller.own_or_unowned.retain(|lease| !owner_of(lease).is_some_and(|owner| self.writes_all_keys_of(owner)));
        }
        Ok(())
    }

    /// Whether the caller may write every key that `owner` can attach to a lease.
    fn writes_all_keys_of(&self, owner: &Principal) -> bool {
        let is_allowed = |range| self.principal.rights.allow_range(Verb::Write, self.keyspace_id, range);
        owner.rights.ranges(Verb::Write, self.keyspace_id).iter().all(is_allowed)
    }

    fn permissions(&self) -> CallerPermissions {
        CallerPermissions::Bound(Arc::clone(&self.principal))
    }

    /// Whether the caller may see an entry.
    #[must_use]
    pub fn shows(&self, entry: &KeyValue) -> bool {
        entry.lease_owner == Some(self.principal.user.user_id)
            || KeyScope::Key(&entry.key).is_granted(&self.principal.rights, Verb::Read, self.keyspace_id)
    }

    /// Refuses a read that found a lease of another user.
    pub fn check_entries(&self, entries: &[KeyValue]) -> Result<(), ServiceError> {
        let hidden = entries.iter().find(|entry| !self.shows(entry));
        hidden.map_or(Ok(()), |entry| {
            Err(not_owner(self.permissions().name(), LeaseId::of_key(&entry.key).unwrap_or_default()))
        })
    }

    /// Refuses to attach keys to a lease whose owner could then delete keys that it may not write.
    fn check_attachment(&self, lease: LeaseId, owner: Option<u64>, access: &Access) -> Result<(), ServiceError> {
        let owner = owner.unwrap_or(NO_OWNER);
        let mut keys = self.attachments.get(&lease).into_iter().flatten();
        let writes_keys =
            |owner: &Arc<Principal>| keys.all(|key| owner.rights.allow_key(Verb::Write, self.keyspace_id, key));
        if [NO_OWNER, OPERATOR, self.principal.user.user_id].contains(&owner)
            || access.user(owner).is_some_and(writes_keys)
        {
            return Ok(());
        }
        Err(not_owner(self.permissions().name(), lease))
    }
}

/// The error for a caller that named a lease which is not its own.
#[must_use]
pub fn not_owner(who: String, lease: LeaseId) -> ServiceError {
    ServiceError::PermissionDenied {
        who,
        what: format!("use lease {lease}, which it does not own: create a lease as this user"),
    }
}

/// Makes the operator the owner of the leases that its request creates.
pub fn permit_operator(request: &mut Request, check_level: CheckLevel<'_>) {
    super::etcd::set_user(request, OPERATOR, |_| false);
    let has_owner = creates_lease(request) && check_level().is_ok();
    header_mut(request).lease_caller =
        has_owner.then(|| Box::new(LeaseCaller { user: OPERATOR, ..LeaseCaller::default() }));
}

/// Refuses a request that a user may not make. Returns what remains to be checked, if the request depends on the owner
/// of a lease.
pub fn permit_user(
    request: &mut Request,
    permissions: &CallerPermissions,
    keyspace: NamedKeyspace<'_>,
    check_level: CheckLevel<'_>,
) -> Result<Option<Box<LeaseCheck>>, AccessError> {
    let CallerPermissions::Bound(principal) = permissions else { return Ok(None) };
    // Without required authentication, a user can claim to forward a request.
    header_mut(request).lease_caller = None;
    let is_limited = |verb| !principal.rights.allow_range(verb, keyspace.id, &KeyRange::all());
    super::etcd::set_user(request, principal.user.user_id, is_limited);
    let grants = Grants { permissions, principal, keyspace, check_level, is_scan: matches!(request, Request::Scan(_)) };
    let needs = RefCell::new(OwnershipChecks::default());
    kind(request).check_access(&|verb, reach| grants.permit(verb, &reach, &mut needs.borrow_mut()))?;
    let mut needs = needs.into_inner();
    for write in key_writes(request) {
        grants.permit_content(&write, &mut needs)?;
    }
    let OwnershipChecks { own, mut own_or_unowned, is_listing, attachments } = needs;
    let needs_owner = !own.is_empty() || !own_or_unowned.is_empty();
    if only_renews(request) {
        // The state machine does not let one user shorten the lease of another, so a renewal deletes no key.
        own_or_unowned.clear();
    }
    let mut revocations: BTreeSet<LeaseId> = own_or_unowned.iter().copied().map(LeaseId).collect();
    for lease in created_leases(request) {
        revocations.remove(&lease);
    }
    if is_write(request) {
        if needs_owner || (creates_lease(request) && check_level().is_ok()) {
            header_mut(request).lease_caller = Some(Box::new(LeaseCaller {
                user: principal.user.user_id,
                name: permissions.name(),
                own: own.into_iter().collect(),
                own_or_unowned: own_or_unowned.into_iter().collect(),
            }));
        }
    } else if (needs_owner || is_listing) && !matches!(request, Request::TakeTurn(_)) {
        // A reservation would delay the renewals of other users.
        header_mut(request).reserve = 0;
    }
    Ok((needs_owner || is_listing || !attachments.is_empty()).then(|| {
        Box::new(LeaseCheck {
            principal: Arc::clone(principal),
            keyspace: keyspace.name.to_owned(),
            keyspace_id: keyspace.id,
            is_listing,
            attachments,
            revocations,
            written_leases: BTreeSet::new(),
        })
    }))
}

/// The ownership checks that grants leave open. The sets are those of [`LeaseCaller`], the rest as in [`LeaseCheck`].
#[derive(Default)]
struct OwnershipChecks {
    own: BTreeSet<u64>,
    own_or_unowned: BTreeSet<u64>,
    is_listing: bool,
    attachments: BTreeMap<LeaseId, Vec<Bytes>>,
}

/// A user's grants in the keyspace of one request.
struct Grants<'a> {
    permissions: &'a CallerPermissions,
    principal: &'a Principal,
    keyspace: NamedKeyspace<'a>,
    check_level: CheckLevel<'a>,
    is_scan: bool,
}

impl Grants<'_> {
    fn allow_key(&self, verb: Verb, key: &[u8]) -> bool {
        self.principal.rights.allow_key(verb, self.keyspace.id, key)
    }

    fn allow_some(&self, verb: Verb) -> bool {
        self.principal.rights.allow_some(verb, self.keyspace.id)
    }

    fn permit(&self, verb: Verb, reach: &KeyScope<'_>, needs: &mut OwnershipChecks) -> Result<(), AccessError> {
        let granted = self.permissions.may_touch(verb, self.keyspace, reach);
        match reach {
            KeyScope::Key(key) => match LeaseId::of_key(key) {
                Some(lease) => self.permit_lease(verb, lease, granted, needs),
                None => granted,
            },
            KeyScope::Range(range) if granted.is_err() && self.is_scan && self.may_list(range) => {
                needs.is_listing = true;
                Ok(())
            }
            KeyScope::Range(_) | KeyScope::Some | KeyScope::NodesOnly => granted,
        }
    }

    fn permit_lease(
        &self,
        verb: Verb,
        lease: LeaseId,
        granted: Result<(), AccessError>,
        needs: &mut OwnershipChecks,
    ) -> Result<(), AccessError> {
        if granted.is_ok() {
            let writes_all = || self.principal.rights.allow_range(Verb::Write, self.keyspace.id, &KeyRange::all());
            if verb == Verb::Write && !writes_all() && (self.check_level)().is_ok() {
                needs.own_or_unowned.insert(lease.0);
            }
        } else if self.allow_some(Verb::Write) {
            (self.check_level)()?;
            needs.own.insert(lease.0);
        } else {
            return granted;
        }
        Ok(())
    }

    /// Whether a scan is the listing of all leases, locks or consumer groups, and the user can have some.
    fn may_list(&self, range: &KeyRange) -> bool {
        let lists = |prefix: &'static str| below(Bytes::from(prefix)) == (range.start().clone(), range.end().clone());
        (lists(LEASE_PREFIX) && self.allow_some(Verb::Write))
            || ((lists(LOCK_PREFIX) || lists(CONSUMER_PREFIX)) && self.allow_some(Verb::Read))
    }

    /// Checks what is written to a key that [`Grants::permit`] has allowed.
    fn permit_content(&self, write: &KeyWrite<'_>, needs: &mut OwnershipChecks) -> Result<(), ServiceError> {
        if let Some(lease) = LeaseId::of_key(write.key).filter(|_| !self.allow_key(Verb::Write, write.key)) {
            if !write.is_lease() {
                let what = format!("write the key of lease {lease} without lease_ms");
                return Err(ServiceError::PermissionDenied { who: self.permissions.name(), what });
            }
            if let Some(bytes) = write.value_bytes.filter(|bytes| *bytes > LEASE_VALUE_BYTES_MAX) {
                let why = format!("is {bytes} bytes; at most {LEASE_VALUE_BYTES_MAX} for a lease");
                return Err(ServiceError::invalid("value", why));
            }
        }
        if let Some(When::LeaseId(id)) = write.when
            && !self.allow_key(Verb::Read, &LeaseId(*id).key())
        {
            needs.attachments.entry(LeaseId(*id)).or_default().push(write.key.clone());
        }
        Ok(())
    }
}

/// The leases whose key a request puts with `lease_ms`.
fn created_leases(request: &Request) -> impl Iterator<Item = LeaseId> {
    let puts = key_writes(request).filter(|write| write.is_lease() && write.value_bytes.is_some());
    puts.filter_map(|put| LeaseId::of_key(put.key))
}

fn creates_lease(request: &Request) -> bool {
    created_leases(request).next().is_some()
}

/// Adds to a command what its [`LeaseCaller`] demands: conditions on the owners of leases, and the owner of new ones.
/// The conditions come last, so those of the client keep their positions.
pub(super) fn enforce<'k>(caller: &LeaseCaller, layout: Layout, encoded: &'k [Bytes], changes: &mut Changes<'k>) {
    let lease_of = |key: &'k Bytes| Some((&key[..], LeaseId::of_key(&keys::decode(layout, key)?)?));
    let leases: BTreeMap<&[u8], LeaseId> = encoded.iter().filter_map(lease_of).collect();
    let lenient = caller.own_or_unowned.iter().map(|lease| (*lease, true));
    // Of a lease in both lists, the later and stricter entry remains.
    let mut required: BTreeMap<u64, bool> = lenient.collect();
    required.extend(caller.own.iter().map(|lease| (*lease, false)));
    let (conditions, operations) = changes;
    for (&key, lease) in &leases {
        if let Some(&or_unowned) = required.get(&lease.0) {
            conditions.push(Condition { key, expected: Expected::OwnedBy { user: caller.user, or_unowned } });
        }
    }
    for operation in operations {
        if let Operation::PutUntil { key, expiry, .. } | Operation::Expire { key, expiry: Some(expiry) } = operation
            && let Expiry::Lease(ms) = *expiry
            && leases.contains_key(*key)
        {
            *expiry = Expiry::OwnedLease { ms, owner: caller.user };
        }
    }
}

#[cfg(test)]
mod tests;
