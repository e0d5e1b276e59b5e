//! Authorizes a call, and serves one whose authorization depends on the owners of stored leases.
//!
//! Invariants: neither the entries nor the cursor of a listing name a key that the caller may not read, and a count
//! includes no such key.
//!
//! Not here: the rules (requests, lease_access); deleting the keys of ended leases (leases).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use futures::future::try_join_all;
use kv_node_catalog::CatalogView;
use kv_node_catalog::access::Principal;
use kv_node_state::errors::internal;
use kv_node_state::router::Space;
use kv_node_state::security::access::caller::{Caller, CallerPermissions, NamedKeyspace};
use kv_node_state::security::access::denial::AccessError;
use kv_node_state::security::audit::actor::Actor;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::LeaseId;
use kv_proto::levels::{ETCD_LEASE_PERMISSIONS, LEASE_OWNERS};
use kv_proto::pb::etcd::shard::Refusal;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{GetRequest, RequestHeader, ScanRequest, ScanResponse, ScannedRange};
use tokio::time::Instant;

use super::{Execution, Requester, Server};
use crate::requests::lease_access::{LeaseCheck, attached_keys, permit_operator, permit_user};
use crate::requests::scan::page::counted;
use crate::requests::scan::ranges::Bounds;
use crate::requests::scan::{cursor, entries_max};
use crate::requests::{self, local};

/// Leases that are read concurrently for one write.
const CONCURRENT_READS: usize = 64;

/// A listing reads at least this many entries at a time, because most may belong to other users.
const LISTING_PAGE_MIN: i32 = 2000;

impl Server {
    /// Refuses a call that its caller may not make, before the call is routed. Returns what remains to be checked.
    pub(super) fn permit(
        &self,
        Requester { caller, address, .. }: &Requester,
        view: &CatalogView,
        space: Result<&Space, &ServiceError>,
        request: &mut Request,
    ) -> Result<(CallerPermissions, Option<Box<LeaseCheck>>), AccessError> {
        let check_level = || local::check_level(&self.shared, view, LEASE_OWNERS);
        let permitted = self.shared.authenticate(caller, view).and_then(|permissions| {
            requests::pins::permit(request, caller, &permissions)?;
            if matches!(permissions, CallerPermissions::Free) {
                if matches!(caller, Caller::Operator) {
                    permit_operator(request, &check_level);
                }
                return Ok((permissions, None));
            }
            let space = space.map_err(ServiceError::clone)?;
            let name = view.keyspace_by_id(space.id).map_or("", |keyspace| keyspace.name.as_str());
            let keyspace = NamedKeyspace { id: space.id.0, name };
            let mut check = permit_user(request, &permissions, keyspace, &check_level)?;
            if space.is_etcd
                && let CallerPermissions::Bound(principal) = &permissions
            {
                let allows_unowned = self.shared.host.context().level() >= ETCD_LEASE_PERMISSIONS;
                attached_keys::restrict(request, &mut check, principal, keyspace, allows_unowned);
            }
            Ok((permissions, check))
        });
        if let Err(error) = &permitted {
            self.audit_refusal(&Actor::of(caller, *address, view), request, error.clone());
        }
        permitted
    }

    /// Records in the audit log that a user's request was denied after its admission.
    pub(super) fn audit_user_refusal(
        &self,
        principal: &Principal,
        address: Option<IpAddr>,
        request: &Request,
        error: ServiceError,
    ) {
        let actor = Actor::of_user(principal, address, &self.shared.view.load());
        self.audit_refusal(&actor, request, error.into());
    }

    fn audit_refusal(&self, actor: &Actor, request: &Request, error: AccessError) {
        let view = self.shared.view.load();
        let space = self.shared.routing(&view).space(requests::header(request)).ok();
        let keyspace = space.and_then(|space| view.keyspace_by_id(space.id));
        let name = keyspace.map_or("", |keyspace| keyspace.name.as_str());
        self.shared.audit_keyspace_denial(actor, requests::audit_name(request), name, error);
    }

    /// Serves a request like [`Server::execute`], with the rest of its authorization.
    pub(super) async fn execute_with_check(
        &self,
        check: &LeaseCheck,
        request: &Request,
        space: &Space,
        deadline: Instant,
        execution: &mut Execution<'_>,
    ) -> Result<Response, ServiceError> {
        if let Request::Scan(scan) = request {
            let page = self.list(check, scan, space, deadline).await?;
            return Ok(Response::Scan(if scan.count_only { counted(page) } else { page }));
        }
        let mut request = Cow::Borrowed(request);
        if check.reads_leases() {
            let owners = self.read_leases(check, space, deadline).await?;
            check.check_owners(request.to_mut(), &owners, self.shared.view.load().access())?;
        }
        let response = self.execute_in(execution, &request, space, deadline).await?;
        if let Response::Get(get) = &response {
            check.check_entries(get.entry.as_slice())?;
        } else if let Response::BatchGet(batch) = &response {
            check.check_entries(&batch.entries)?;
        }
        Ok(response)
    }

    /// Reads the leases that a check depends on, and returns the owners that it needs.
    async fn read_leases(
        &self,
        check: &LeaseCheck,
        space: &Space,
        deadline: Instant,
    ) -> Result<BTreeMap<LeaseId, u64>, ServiceError> {
        let leases: Vec<LeaseId> = check.leases().into_iter().collect();
        let mut owners = BTreeMap::new();
        for leases in leases.chunks(CONCURRENT_READS) {
            let reads: Vec<_> = leases.iter().map(|lease| self.read_lease(check, *lease, space, deadline)).collect();
            let found = try_join_all(reads).await?;
            owners.extend(leases.iter().zip(found).filter_map(|(lease, owner)| Some((*lease, owner?))));
        }
        Ok(owners)
    }

    /// Refuses a lease of an etcd keyspace that has a key which the caller may not write. Returns the owner if the lease
    /// exists and the check needs it.
    async fn read_lease(
        &self,
        check: &LeaseCheck,
        lease: LeaseId,
        space: &Space,
        deadline: Instant,
    ) -> Result<Option<u64>, ServiceError> {
        if check.written_leases.contains(&lease) {
            let timeout = deadline.saturating_duration_since(Instant::now());
            let reply = self.execute_etcd(&check.keyspace, space, check.probe(lease), timeout).await?;
            if reply.refusal() == Refusal::LeaseDenied {
                return Err(check.probe_denial(lease));
            }
        }
        if !check.needs_owner(lease) {
            return Ok(None);
        }
        let header = RequestHeader { keyspace: check.keyspace.clone(), ..RequestHeader::default() };
        let request = Request::Get(GetRequest { header: Some(header), key: lease.key(), read: None });
        let Response::Get(found) = self.execute(&request, space, deadline).await? else {
            return Err(mismatched());
        };
        Ok(found.entry.and_then(|entry| entry.lease_owner))
    }

    /// Reads on until a page has an entry for the caller, or the scan ends. A shard's cursor names the next key, which
    /// may be another user's, so the caller's cursor and covered range end just behind its last entry.
    async fn list(
        &self,
        check: &LeaseCheck,
        scan: &ScanRequest,
        space: &Space,
        deadline: Instant,
    ) -> Result<ScanResponse, ServiceError> {
        let wanted = entries_max(scan);
        let mut next =
            ScanRequest { page_size: scan.page_size.max(LISTING_PAGE_MIN), count_only: false, ..scan.clone() };
        let mut first_covered = None;
        loop {
            let request = Request::Scan(next.clone());
            let Response::Scan(mut page) = self.execute(&request, space, deadline).await? else {
                return Err(mismatched());
            };
            page.entries.retain(|entry| check.shows(entry));
            let first = first_covered.get_or_insert_with(|| page.covered.clone()).clone();
            page.covered = first.zip(page.covered.take()).map(|(first, last)| {
                let (low, high) = if scan.reverse { (last, first) } else { (first, last) };
                Box::new(ScannedRange { start: low.start, end: high.end })
            });
            if page.cursor.is_empty() && page.entries.len() <= wanted {
                return Ok(page);
            }
            page.entries.truncate(wanted);
            if let Some(last) = page.entries.last() {
                let bounds = Bounds::new(space.id, space.layout, scan);
                let position = bounds.position_past(&space.encode(&last.key));
                page.cursor = cursor::encode(bounds.fingerprint(), &position);
                match &mut page.covered {
                    Some(covered) if scan.reverse => covered.start = position,
                    Some(covered) => covered.end = position,
                    None => {}
                }
                return Ok(page);
            }
            next.cursor = page.cursor;
        }
    }
}

fn mismatched() -> ServiceError {
    internal("a read had a response of another kind", Outcome::NotApplied)
}
