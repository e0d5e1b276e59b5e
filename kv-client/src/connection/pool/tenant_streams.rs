//! Several streams on one connection, for a node that forwards the calls of many tenants.
//!
//! A stream delivers in order, and the receiver stops reading it at a limit, so a call waits behind the backlog of its
//! stream. A tenant therefore keeps its stream, and a tenant without one takes over the stream with the fewest calls.
//!
//! Invariants: a stream opens only when all earlier ones are busy; the first stream alone decides whether the node is
//! reachable.
//!
//! Not here: the first stream (`pool`).

use std::sync::{Arc, Weak};

use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};

use super::{Node, NodeConnection};
use crate::connection::error::CallFailure;
use crate::connection::pipeline::Link;

/// Few, because each stream buffers a message outside the memory account, and batches only its own calls.
const STREAMS: usize = 4;

/// The streams of one connection.
#[derive(Default)]
pub(super) struct TenantStreams {
    first: Weak<Link>,
    streams: [TenantStream; STREAMS],
}

#[derive(Default)]
struct TenantStream {
    tenant: Option<u32>,
    /// Each call in flight holds a reference. The cell of the first stream stays empty.
    link: Arc<OnceCell<Link>>,
}

impl TenantStreams {
    /// Returns the position and the link of the stream for a tenant's next call.
    fn choose(&mut self, tenant: u32) -> (usize, Arc<OnceCell<Link>>) {
        let streams = self.streams.iter_mut().enumerate();
        let best = streams.min_by_key(|(_, stream)| (stream.tenant != Some(tenant), Arc::strong_count(&stream.link)));
        let Some((position, stream)) = best else { return Default::default() };
        stream.tenant = Some(tenant);
        if stream.link.get().is_some_and(|link| link.closed().is_some()) {
            stream.link = Arc::default();
        }
        (position, Arc::clone(&stream.link))
    }
}

impl NodeConnection {
    /// Like [`Self::call_latest`], but the call does not wait behind the backlog of another tenant.
    ///
    /// # Errors
    /// If the node returns an error or does not respond.
    #[doc(hidden)] // Public for kv-node.
    pub async fn call_for_tenant(
        &self,
        tenant: u32,
        cluster: &str,
        request: impl FnOnce(String) -> Request,
        deadline: Instant,
    ) -> Result<Response, CallFailure> {
        let first = self.link(deadline).await?;
        let (position, cell) = {
            let mut streams = self.0.tenant_streams.lock();
            if streams.first.as_ptr() != Arc::as_ptr(&first) {
                *streams = TenantStreams { first: Arc::downgrade(&first), ..Default::default() };
            }
            streams.choose(tenant)
        };
        let own = match cell.get() {
            // Boxed, so that this rare path does not enlarge the future of every call.
            None if position > 0 => Box::pin(self.0.open_beside(&first, &cell, deadline)).await,
            own => own,
        };
        own.unwrap_or(&first).call(cluster, request, deadline.into()).await
    }
}

impl Node {
    /// Opens a further stream on the connection of `first`, or waits for the caller that is opening it. Half of the
    /// call's time remains for the first stream, because the connection may be at its limit of streams.
    async fn open_beside<'a>(&self, first: &Link, cell: &'a OnceCell<Link>, deadline: Instant) -> Option<&'a Link> {
        let open = || async {
            let (address, options, progress) = (self.address.clone(), &self.options, self.progress.clone());
            let opened = Link::open(address, first.channel(), &options.credentials, options.compression, progress);
            opened.await.map(|(link, reader)| {
                self.owner.tasks.spawn(self.owner.stop.clone().run_until_cancelled_owned(reader.run()));
                link
            })
        };
        let until = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        timeout_at(until, cell.get_or_try_init(open)).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_that_do_not_overlap_need_one_stream() {
        let mut streams = TenantStreams::default();
        assert!((0..10).all(|tenant| streams.choose(tenant).0 == 0));
    }

    #[test]
    fn many_quiet_tenants_avoid_the_streams_with_a_backlog() {
        let mut streams = TenantStreams::default();
        let backlog = Vec::from_iter((0..200).map(|call| streams.choose(call % 2)));
        assert!(backlog.iter().enumerate().all(|(call, (position, _))| *position == call % 2));
        let quiet = Vec::from_iter((2..50).map(|tenant| streams.choose(tenant)));
        assert!(quiet.iter().all(|(position, _)| *position >= 2));
        assert_eq!((streams.choose(0).0, streams.choose(1).0), (0, 1));
    }
}
