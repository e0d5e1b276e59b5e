//! The entry points of the etcd frontend into the request path.
//!
//! Not here: the calls themselves (`requests::etcd`); retries (kv-etcd).

use std::time::Duration;

use kv_etcd::node::PinChange;
use kv_node_catalog::view::serves;
use kv_node_state::errors::internal;
use kv_node_state::router::Space;
use kv_node_state::timeouts::GrpcTimeout;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::limits::TIMEOUT_MS_MAX;
use kv_proto::pb::etcd::shard::{Call, Refusal, Reply};
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{
    EtcdRequest, EtcdResponse, ReleaseSnapshotRequest, RequestHeader, Session, SnapshotPin, TakeSnapshotRequest,
};
use tokio::time::Instant;

use super::queries::Sender;
use super::{Requester, Server};

impl Server {
    /// Serves the first call of a client's request, with authorization, quotas, auditing and admission.
    pub async fn etcd_call(
        &self,
        requester: &Requester,
        keyspace: &str,
        call: Call,
        session: Option<Session>,
        timeout: Duration,
    ) -> Result<Reply, ServiceError> {
        let served = self.call(requester, request(keyspace, call, session, timeout), GrpcTimeout::Absent).await;
        reply(served.map_err(|explained| explained.error)?.0)
    }

    /// Audits the denial of another user's lease. Only the shard knows a lease's owner, so the denial is a reply.
    pub(super) fn audit_lease_denial(&self, sender: &Sender, request: &Request, response: &EtcdResponse) {
        if let (Some(principal), Some(reply)) = (&sender.user, &response.reply)
            && reply.refusal() == Refusal::LeaseDenied
        {
            let (who, what) = (format!("user {:?}", principal.user.name), "use another user's lease".to_owned());
            self.audit_user_refusal(principal, sender.address, request, ServiceError::PermissionDenied { who, what });
        }
    }

    /// Serves a read that continues a request which [`Server::etcd_call`] has authorized, or polls for events.
    pub async fn etcd_follow_up(
        &self,
        keyspace: &str,
        store_id: u32,
        call: Call,
        timeout: Duration,
    ) -> Result<Reply, ServiceError> {
        self.execute_etcd(keyspace, &self.resolve_store(keyspace, store_id)?, call, timeout).await
    }

    /// Finds the keyspace that holds the store in which a request or stream began. A restore may have replaced the
    /// first.
    fn resolve_store(&self, name: &str, store_id: u32) -> Result<Space, ServiceError> {
        let view = self.shared.view.load();
        let keyspace = view.keyspace(name).filter(|keyspace| serves(keyspace) && keyspace.store_id() == store_id);
        let keyspace = keyspace.ok_or_else(|| ServiceError::KeyspaceNotFound { name: name.to_owned() })?;
        Ok(Space::of(keyspace, &view))
    }

    /// Executes a call that needs no admission.
    pub(super) async fn execute_etcd(
        &self,
        keyspace: &str,
        space: &Space,
        call: Call,
        timeout: Duration,
    ) -> Result<Reply, ServiceError> {
        let deadline = Instant::now() + Duration::from_millis(timeout_ms(timeout).into());
        reply(self.execute(&request(keyspace, call, None, timeout), space, deadline).await?)
    }

    /// Changes the pin of a snapshot that [`Server::etcd_call`] has authorized.
    pub(crate) async fn etcd_pin(
        &self,
        keyspace: &str,
        store_id: u32,
        id: u64,
        change: PinChange,
        timeout: Duration,
    ) -> Result<(), ServiceError> {
        let header = Some(header(keyspace, timeout));
        let request = match change {
            PinChange::Keep { since, ttl_ms } => {
                let pin = SnapshotPin { id, purpose: "etcd snapshot".to_owned(), ..Default::default() };
                Request::TakeSnapshot(TakeSnapshotRequest { header, keep_ms: ttl_ms, since, pin: Some(Box::new(pin)) })
            }
            PinChange::Release => {
                Request::ReleaseSnapshot(ReleaseSnapshotRequest { header, pin_id: id, ..Default::default() })
            }
        };
        self.execute(&request, &self.resolve_store(keyspace, store_id)?, Instant::now() + timeout).await.map(drop)
    }
}

fn header(keyspace: &str, timeout: Duration) -> RequestHeader {
    RequestHeader { keyspace: keyspace.to_owned(), timeout_ms: timeout_ms(timeout), ..Default::default() }
}

fn timeout_ms(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).clamp(1, TIMEOUT_MS_MAX)
}

fn request(keyspace: &str, call: Call, session: Option<Session>, timeout: Duration) -> Request {
    let header = Some(RequestHeader { session, ..header(keyspace, timeout) });
    Request::Etcd(EtcdRequest { header, call: Some(Box::new(call)) })
}

fn reply(response: Response) -> Result<Reply, ServiceError> {
    let Response::Etcd(EtcdResponse { reply: Some(reply), .. }) = response else {
        return Err(internal("an etcd call had a response of another kind", Outcome::Unknown));
    };
    Ok(*reply)
}
