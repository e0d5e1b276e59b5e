//! Several streams on one connection, for a node that forwards the calls of many tenants.
//!
//! A stream delivers in order, and the receiver stops reading it at a limit, so a call waits behind the backlog of its
//! stream. A tenant therefore keeps its stream, and a tenant without one takes over the stream with the fewest calls.
//!
//! Invariants: a stream opens only when all earlier ones are busy; the first stream alone decides whether the node is
//! reachable, and carries the calls of a stream that failed to open.
//!
//! Not here: the first stream (`pool`).

use std::sync::{Arc, Weak};
use std::time::Duration;

use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};

use super::{Node, NodeConnection};
use crate::connection::error::CallFailure;
use crate::connection::pipeline::Link;

/// Few, because each stream buffers a message outside the memory account, and batches only its own calls.
const STREAMS: usize = 4;

/// The shortest time before a stream that failed to open is tried again.
const REOPEN_BACKOFF: Duration = Duration::from_secs(1);

/// The backoff is at least this multiple of the time that the failed attempt kept calls waiting.
const REOPEN_BACKOFF_FACTOR: u32 = 10;

/// An open stream, or the time until which no other attempt to open it is made.
type LinkCell = OnceCell<Result<Link, Instant>>;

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
    link: Arc<LinkCell>,
}

impl TenantStreams {
    /// Returns the number of calls in flight on all streams but the first.
    pub(super) fn pending(&self) -> usize {
        self.streams.iter().filter_map(|stream| stream.link.get()?.as_ref().ok()).map(Link::pending).sum()
    }

    /// Returns the position and the link of the stream for a tenant's next call.
    fn choose(&mut self, tenant: u32) -> (usize, Arc<LinkCell>) {
        let streams = self.streams.iter_mut().enumerate();
        let best = streams.min_by_key(|(_, stream)| (stream.tenant != Some(tenant), Arc::strong_count(&stream.link)));
        let Some((position, stream)) = best else { return Default::default() };
        stream.tenant = Some(tenant);
        let reopens = stream.link.get().is_some_and(|opened| match opened {
            Ok(link) => link.closed().is_some(),
            Err(retry_at) => *retry_at <= Instant::now(),
        });
        if reopens {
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
        let first = self.fresh_link(deadline).await?;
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
            own => own.and_then(|opened| opened.as_ref().ok()),
        };
        own.unwrap_or(&first).call(cluster, request, deadline.into(), None).await
    }
}

impl Node {
    /// Opens a further stream on the connection of `first`.
    async fn open_beside<'a>(&self, first: &Link, cell: &'a LinkCell, deadline: Instant) -> Option<&'a Link> {
        let open = async {
            let (address, options, progress) = (self.address.clone(), &self.options, self.progress.clone());
            let opened = Link::open(address, first.channel(), options, progress);
            opened.await.ok().map(|(link, reader)| {
                self.owner.tasks.spawn(self.owner.stop.clone().run_until_cancelled_owned(reader.run()));
                link
            })
        };
        open_once(cell, open, deadline).await
    }
}

/// Opens a stream, or waits for the caller that is opening it. Half of the call's time remains for the first stream,
/// because the connection may be at its limit of streams.
async fn open_once(cell: &LinkCell, open: impl Future<Output = Option<Link>>, deadline: Instant) -> Option<&Link> {
    let began = Instant::now();
    let until = deadline - deadline.saturating_duration_since(began) / 2;
    let retry_at = || Instant::now() + REOPEN_BACKOFF.max(began.elapsed() * REOPEN_BACKOFF_FACTOR);
    let attempt = || async { timeout_at(until, open).await.ok().flatten().ok_or_else(retry_at) };
    timeout_at(until, cell.get_or_init(attempt)).await.ok()?.as_ref().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_that_do_not_overlap_need_one_stream() {
        let mut streams = TenantStreams::default();
        assert!((0..10).all(|tenant| streams.choose(tenant).0 == 0));
    }

    #[tokio::test(start_paused = true)]
    async fn calls_do_not_wait_again_for_a_stream_that_failed_to_open() {
        let mut streams = TenantStreams::default();
        let _busy = streams.choose(0);
        for (pause, wait) in [(0, 1), (0, 0), (9, 0), (1, 1)] {
            tokio::time::advance(Duration::from_secs(pause)).await;
            let (_, cell) = streams.choose(1);
            let began = Instant::now();
            assert!(open_once(&cell, std::future::pending(), began + Duration::from_secs(2)).await.is_none());
            assert_eq!(began.elapsed().as_secs(), wait);
        }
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
