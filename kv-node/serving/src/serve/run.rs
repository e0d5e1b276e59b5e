//! Executes a request on the local replica when it cannot take the fast path: waits for flow control and locks,
//! reserves disk space for deletions, and proposes a write again after a reply that asks for it.
//!
//! Not here: routing (`serve`); one proposal (`requests`).

use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_raft::command::LeaseStatus;
use kv_raft::replica::ProposeResults;
use tokio::time::Instant;

use super::txn::wait::{Waiter, is_locked_out};
use super::{LocalTarget, Server, pacing};
use crate::requests::attachments::leases_to_check;
use crate::requests::{self, Encoding, Keys, PageEncoding, check_write, proposal_response, propose, renewals, reserve};

impl Server {
    /// Executes a request on the local replica, once no transaction blocks it.
    pub(super) async fn run(
        &self,
        target: &LocalTarget,
        request: &Request,
        keys: &Keys,
        deadline: Instant,
    ) -> Result<Response, ServiceError> {
        let call = self.local(target, deadline);
        if !target.properties.is_write {
            return requests::read(request, keys, &call).await;
        }
        if let Some(response) = self.accept_heartbeat(request) {
            return Ok(response);
        }
        renewals::hold(&call, request, keys);
        if pacing::is_paced(target, request) {
            Box::pin(self.pace(target, request, deadline)).await?;
        }
        let _disk_space = match reserve::bulk_deletion(request) {
            Some(deletion) => {
                check_write(&call, request)?;
                Some(Box::pin(reserve::reserve_deletion(&call, deletion)).await?)
            }
            None => None,
        };
        let mut waiter = Waiter::default();
        let mut encoding = Encoding::FIRST;
        let mut reservation = None;
        loop {
            self.wait(target, request, keys, deadline, &mut waiter).await?;
            let result = if target.properties.has_adds {
                Box::pin(self.add_to_counters(target.clone(), request, keys.clone(), encoding.leases, deadline)).await
            } else {
                let answers = ProposeResults::default();
                propose(&call, request, keys, encoding, answers.slot(0))?;
                proposal_response(&call, request, answers.only().await)
            };
            match result {
                // Another transaction locked a key after the wait, another write outdated a patch, or the write
                // takes a key over for a lease.
                Err(ServiceError::Locked { .. }) if Instant::now() < deadline => {
                    encoding.pages = PageEncoding::Whole;
                    let leases = leases_to_check(&call, request);
                    if !leases.is_empty() && !is_locked_out(target, request, keys) {
                        if encoding.leases != LeaseStatus::UNREAD {
                            // Another write has outdated the last read. New ones wait, or this write could starve.
                            let owner = *reservation.get_or_insert_with(rand::random);
                            keys.as_slice().iter().for_each(|key| self.contention.reservations.hold(key, owner));
                        }
                        encoding.leases = Box::pin(self.lease_status(&call, &leases)).await?;
                    }
                    tokio::task::yield_now().await;
                }
                answer => {
                    self.release_reservations(request, keys);
                    reservation.into_iter().for_each(|owner| self.contention.reservations.release(keys.iter(), owner));
                    return answer;
                }
            }
        }
    }
}
