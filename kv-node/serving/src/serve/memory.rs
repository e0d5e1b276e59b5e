//! Charges requests and their responses to the node's memory account.
//!
//! The size of a response is known only once it exists. If it does not fit, and its request changed nothing, it is
//! dropped. The request then waits in order for that much memory, and runs again.
//!
//! Invariants: a waiting request holds no response; the result of an applied write is always returned.
//!
//! Not here: the memory of running disk reads (kv-node-state, `disk_reads`); how long a response keeps its charge
//! (kv-node-listeners, `unsent`).

use kv_memory::{Charge, Class, Owner};
use kv_node_state::admission::{OVERHEAD_BYTES, Permit};
use kv_node_state::errors::overloaded;
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::pipeline_reply::Response;
use tokio::time::timeout_at;

use super::{AdmittedRequest, RequestFuture, Requester, Server};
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
            admission.admit(Class::Queries, bytes, || Owner { tenant, client: requester.connection.unwrap_or(0) })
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
    pub(super) fn response_memory(&self) -> Charge {
        self.shared.admission.memory().charge(Class::Responses, Owner::default())
    }

    /// Resizes `memory` for a response. Fails with the size to wait for if the response must be dropped.
    #[inline]
    pub(super) fn charge_response(
        &self,
        call: &AdmittedRequest,
        response: &Response,
        memory: &mut Charge,
    ) -> Result<(), usize> {
        let Some(client) = call.admission.sender.connection else { return Ok(()) };
        let bytes = requests::response_bytes(response) + OVERHEAD_BYTES;
        if !memory.try_small(bytes) {
            memory.set_owner(Owner { tenant: call.admission.space.tenant, client });
            if !is_repeatable(call.admission.properties, response) {
                memory.set(bytes);
            } else if !memory.try_overdraw(bytes) {
                return Err(bytes);
            }
        }
        Ok(())
    }

    /// Waits until `memory` has `bytes` for a response that was dropped, and runs the request again.
    pub(super) fn repeat(&self, mut call: AdmittedRequest, mut memory: Charge, mut bytes: usize) -> RequestFuture<'_> {
        call.admission.permit.leave_place();
        Box::pin(async move {
            while timeout_at(call.admission.deadline, memory.resize(bytes)).await.is_ok() {
                bytes = match self.attempt(&mut call, Vec::new()).await {
                    Ok(response) => match self.charge_response(&call, &response, &mut memory) {
                        Ok(()) => return self.served(call, response, memory),
                        Err(bytes) => bytes,
                    },
                    // The condition now holds, but the session has recorded the refusal. The client handles that when
                    // it retries, and would not expect it from its first attempt.
                    Err(ServiceError::Yielded { .. } | ServiceError::SessionStale { .. }) => break,
                    Err(error) => return self.failed(&call, error),
                };
            }
            self.failed(&call, overloaded("the node's budget of unread responses"))
        })
    }
}

/// Returns whether a request changed nothing. A write whose condition failed returns the current value.
fn is_repeatable(properties: Properties, response: &Response) -> bool {
    matches!(response, Response::CompareAndSet(set) if !set.succeeded)
        || matches!(response, Response::BatchWrite(batch) if !batch.succeeded)
        || !properties.is_write
}
