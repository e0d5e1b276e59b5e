//! Charges requests and their responses to the node's memory account.
//!
//! The size of a response is known only once it exists. If it does not fit, and its request changed nothing, it is
//! dropped. The request then waits in order for that much memory, and runs again. A forwarded request does the same
//! if the other node reports that its response exceeds the reservation (`response_limit`).
//!
//! Invariants: a waiting request holds no response; the result of an applied write is always returned.
//!
//! Not here: the memory of running disk reads (kv-node-state, `disk_reads`); how long a response keeps its charge
//! (kv-node-listeners, `unsent`).

use std::time::Duration;

use kv_memory::{Charge, Class, Owner};
use kv_node_base::refusals::not_ready;
use kv_node_state::admission::{OVERHEAD_BYTES, Permit};
use kv_node_state::cluster::locator::LeaderSearch;
use kv_node_state::errors::overloaded;
use kv_node_state::router::Space;
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::OversizedResponse;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use tokio::time::{Instant, timeout_at};

use super::queries::Sender;
use super::response_limit::{ResponseLimit, next_reservation};
use super::{Admission, AdmittedRequest, Execution, RequestFuture, Requester, Server};
use crate::requests::{self, Origin, Properties};

/// A quiet tenant's larger requests have no priority, because they could take the overdraft from administrators.
const QUIET_BYTES_MAX: usize = 4 << 10;

impl Server {
    /// Admits a request. One that its class refuses may still have priority.
    #[inline]
    pub(super) fn charge_request(
        &self,
        requester: &Requester,
        origin: Origin,
        tenant: u32,
        properties: Properties,
        is_administrator: impl FnOnce() -> bool,
    ) -> Result<Permit, ServiceError> {
        let admission = &self.shared.admission;
        let bytes = if origin == Origin::EtcdFrontend { 0 } else { properties.cost as usize };
        let admitted = if properties.is_write {
            admission.admit(Class::Requests, bytes, || Owner { tenant, client: 0 })
        } else {
            admission.admit(Class::Queries, bytes, || reader(origin, requester.connection, tenant))
        };
        admitted.or_else(|refused| {
            let owner = Owner { tenant, client: 0 };
            if is_administrator() {
                admission.admit(Class::Priority, bytes, Owner::default)
            } else if properties.is_renewal
                || (bytes <= QUIET_BYTES_MAX && self.shared.disk_reads.work().is_quiet(owner.tenant))
            {
                let mut permit = admission.admit(Class::Priority, bytes, || owner)?;
                // The places beyond `requests_max` stay free for administrators.
                permit.leave_place();
                Ok(permit)
            } else {
                Err(refused)
            }
        })
    }

    /// Returns an empty charge for a response.
    #[inline]
    pub(super) fn response_memory(&self, sender: &Sender) -> Charge {
        let class = match sender.connection {
            Some(_) if sender.origin == Origin::Forwarded => Class::ForwardedResponses,
            Some(_) => Class::Responses,
            None => Class::RemoteReads,
        };
        self.shared.admission.memory().charge(class, Owner::default())
    }

    /// Resizes `memory` for a response, which it replaces if the forwarding node has reserved too little. Fails with the
    /// size to wait for if the response must be dropped.
    #[inline]
    pub(super) fn charge_response(
        &self,
        call: &AdmittedRequest,
        response: &mut Response,
        memory: &mut Charge,
    ) -> Result<(), usize> {
        let Admission { sender, properties, .. } = &call.admission;
        let mut bytes = response_memory_bytes(response);
        if sender.origin == Origin::Forwarded {
            let bytes_max = requests::header(&call.request).response_bytes_max as usize;
            if bytes_max != 0 && bytes > bytes_max && is_repeatable(*properties, response) {
                *response = Response::Oversized(OversizedResponse { bytes: bytes as u64 });
                bytes = OVERHEAD_BYTES;
            }
        } else if matches!(response, Response::Oversized(_)) {
            memory.set_owner(call.reader());
            return Err(next_reservation(bytes, memory.bytes()));
        }
        if sender.connection.is_some() && !memory.try_small(bytes) {
            memory.set_owner(call.reader());
            if !is_repeatable(*properties, response) {
                memory.set(bytes);
            } else if !memory.try_overdraw(bytes) {
                return Err(bytes);
            }
        }
        Ok(())
    }

    /// Executes a request for this node's own use. If it is forwarded, it waits for the memory of a large response.
    pub(super) async fn execute(
        &self,
        request: &Request,
        space: &Space,
        deadline: Instant,
    ) -> Result<Response, ServiceError> {
        let properties = Properties::of(request);
        let owner = Owner { tenant: space.tenant, client: 0 };
        let mut memory = self.shared.admission.memory().charge(Class::RemoteReads, owner);
        loop {
            let limit =
                if properties.is_write { ResponseLimit::Fixed(0) } else { ResponseLimit::Reserved(&mut memory, owner) };
            let mut execution = Execution { search: LeaderSearch::new(deadline, Vec::new()), properties, limit };
            let bytes = match self.execute_in(&mut execution, request, space, deadline).await? {
                response if !matches!(response, Response::Oversized(_)) => return Ok(response),
                oversized => next_reservation(response_memory_bytes(&oversized), memory.bytes()),
            };
            if !reserve_again(&mut memory, bytes, deadline).await {
                return Err(overloaded("the node's budget of forwarded reads"));
            }
        }
    }

    /// Waits until `memory` has `bytes` for a response that was dropped, and runs the request again.
    pub(super) fn repeat(&self, mut call: AdmittedRequest, mut memory: Charge, mut bytes: usize) -> RequestFuture<'_> {
        call.admission.permit.leave_place();
        Box::pin(async move {
            while reserve_again(&mut memory, bytes, call.admission.deadline).await {
                bytes = match self.attempt(&mut call, Vec::new(), &mut memory).await {
                    Ok(mut response) => match self.charge_response(&call, &mut response, &mut memory) {
                        Ok(()) => return self.served(call, response, memory),
                        Err(bytes) => bytes,
                    },
                    // The condition now holds, but the session has recorded the refusal. The client handles that when
                    // it retries, and would not expect it from its first attempt.
                    Err(ServiceError::Yielded { .. } | ServiceError::SessionStale { .. }) => {
                        let why = "the write's condition changed while the node fetched the current value";
                        return self.failed(&call, not_ready(why, Duration::ZERO));
                    }
                    Err(error) => return self.failed(&call, error),
                };
            }
            self.failed(&call, overloaded("the node's budget of unread responses"))
        })
    }
}

/// Replaces a reservation that was too small, and returns false at the deadline. The charge waits empty, because one that
/// grows would pass its client's other waiters.
async fn reserve_again(memory: &mut Charge, bytes: usize, deadline: Instant) -> bool {
    memory.set(0);
    timeout_at(deadline, memory.resize(bytes)).await.is_ok()
}

impl AdmittedRequest {
    /// Returns the owner of the memory for the response.
    #[inline]
    fn reader(&self) -> Owner {
        reader(self.admission.sender.origin, self.admission.sender.connection, self.admission.space.tenant)
    }

    /// Returns the limit of the response if the request is forwarded. `memory` is its reservation.
    #[inline]
    pub(super) fn response_limit<'m>(&self, memory: &'m mut Charge) -> ResponseLimit<'m> {
        let Admission { sender, properties, .. } = &self.admission;
        if sender.origin == Origin::Forwarded {
            // Only the first node reserves memory, or nodes that forward to each other could wait for each other.
            ResponseLimit::Fixed(requests::header(&self.request).response_bytes_max)
        } else if sender.connection.is_none() && properties.is_write {
            ResponseLimit::Fixed(0)
        } else {
            ResponseLimit::Reserved(memory, self.reader())
        }
    }
}

#[inline]
fn reader(origin: Origin, connection: Option<u32>, tenant: u32) -> Owner {
    let client = connection.unwrap_or(0);
    Owner { tenant, client: if origin == Origin::Forwarded { forwarded_client(client, tenant) } else { client } }
}

/// Returns the client in the memory account for one tenant's work that arrives on another node's connection. As one
/// client, all tenants of that node would share a limit and a queue.
#[inline]
pub(crate) fn forwarded_client(connection: u32, tenant: u32) -> u32 {
    (connection ^ tenant.wrapping_mul(0x85eb_ca6b)).max(1)
}

/// Returns the memory that a response takes, or that the response which it replaces would take.
#[inline]
pub(super) fn response_memory_bytes(response: &Response) -> usize {
    if let Response::Oversized(oversized) = response {
        return usize::try_from(oversized.bytes).unwrap_or(usize::MAX);
    }
    requests::response_bytes(response) + OVERHEAD_BYTES
}

/// Returns whether a request changed nothing. A write whose condition failed returns the current value.
fn is_repeatable(properties: Properties, response: &Response) -> bool {
    matches!(response, Response::Oversized(_))
        || matches!(response, Response::CompareAndSet(set) if !set.succeeded)
        || matches!(response, Response::BatchWrite(batch) if !batch.succeeded)
        || !properties.is_write
}
