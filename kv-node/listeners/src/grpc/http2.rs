//! Runs HTTP/2 on the connections of a gRPC port. Unlike tonic's server, it sets the ping interval per connection and
//! paces new connections and the GOAWAY frames of a shutdown.
//!
//! Not here: accepting connections (`connections`); the `grpc-timeout` header (`overdue`).

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kv_memory::{Account, Class, Owner};
use kv_net::pacer::Pacer;
use kv_net::tls::authority::Holder;
use kv_net::watchdog::{Watchdog, ping_timeout};
use kv_node_base::config::Config;
use kv_node_base::log;
use kv_node_state::connections::Connection;
use kv_node_state::connections::keepalive::Keepalive;
use kv_raft::transport::ArrivalProgress;
use kv_raft::transport::STREAM_WINDOW_BYTES;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::service::Routes;
use tonic::transport::server::Connected as _;

use super::authority::AuthorityRepair;
use crate::partial_messages;
use crate::receipts::{self, Receipts};

/// The path of the stream on which another node sends Raft messages.
const RAFT_EXCHANGE: &str = "/kv.raft.v1.TransportService/Exchange";

/// HTTP/2 flow-control window of a connection. It exceeds the stream window, so that one stalled stream does not block
/// the others. Multiplied by [`Config::connection_limit`], it bounds the unread data that clients can make a node
/// buffer.
const CONNECTION_WINDOW: u32 = STREAM_WINDOW_BYTES + (4 << 20);

/// Maximum size of an incoming HTTP/2 frame, large enough for a batch of log entries. The default of 16 KiB costs a
/// socket write and a reader wakeup per frame. Until a connection is found dead, h2 buffers this much of an incomplete
/// frame, and six times as much of an incomplete header.
const FRAME_BYTES_MAX: u32 = 128 << 10;

/// The same on a connection that cannot be a node's. h2's read buffer keeps the size of the largest frame.
const CLIENT_FRAME_BYTES_MAX: u32 = 16 << 10;

/// Bounds the memory of a request's headers. No legitimate headers are longer.
const HEADER_LIST_BYTES_MAX: u32 = 16 << 10;

/// Number of streams that a client may open and reset at once before its connection is closed (HTTP/2 Rapid Reset
/// attack).
const PENDING_RESETS_MAX: usize = 64;

/// The number of connections that start or get a GOAWAY per scheduler round.
const CONNECTIONS_PER_ROUND: usize = 16;

/// A connection with this many unanswered calls combines their responses.
const BUSY_CALLS_MIN: usize = 3;

/// The HTTP/2 server of the gRPC port or an etcd port. Dropping it closes its connections.
pub struct Http2Server {
    routes: Routes,
    builder: Builder<TokioExecutor>,
    keepalive: Keepalive,
    connections: JoinSet<()>,
    closing: CancellationToken,
    pacer: Arc<Pacer>,
    memory: Account,
}

impl Http2Server {
    /// Creates a server without connections.
    pub fn new(routes: Routes, config: &Config, memory: Account) -> Self {
        let keepalive = Keepalive::new(config);
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(config.connection_requests_max)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_timeout(ping_timeout(keepalive.timeout))
            .max_header_list_size(HEADER_LIST_BYTES_MAX)
            .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
            // This limit counts over a connection's whole life, which may be months.
            .max_local_error_reset_streams(None);
        Self {
            routes: routes.prepare(),
            builder,
            keepalive,
            connections: JoinSet::new(),
            closing: CancellationToken::new(),
            pacer: Arc::new(Pacer::new(CONNECTIONS_PER_ROUND)),
            memory,
        }
    }

    /// Serves connections until `incoming` ends. Then sends GOAWAY, and waits for the connections to close.
    pub fn serve(
        mut self,
        mut incoming: BoxStream<'static, io::Result<Connection>>,
    ) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            loop {
                tokio::select! {
                    biased;
                    Some(_) = self.connections.join_next() => {}
                    accepted = incoming.next() => match accepted {
                        Some(connection) => self.spawn(connection?),
                        None => break,
                    },
                }
            }
            self.closing.cancel();
            while self.connections.join_next().await.is_some() {}
            Ok(())
        })
    }

    fn spawn(&mut self, connection: Connection) {
        let peer = connection.connect_info();
        let is_node = peer.proven == Some(Holder::Node);
        // An overflow connection may belong to a node, which must identify itself before it is evicted.
        let is_paced = !is_node && !peer.permit.is_overflow();
        let ping_interval =
            if is_node { self.keepalive.interval } else { self.keepalive.ping_interval(self.connections.len() as u64) };
        let frame_bytes_max = if is_node || !peer.is_asked { FRAME_BYTES_MAX } else { CLIENT_FRAME_BYTES_MAX };
        let routes = self.routes.clone();
        let memory = self.memory.clone();
        let is_starting = Arc::new(AtomicBool::new(is_paced));
        let awaits_request = Arc::clone(&is_starting);
        let receipts = Arc::new(Receipts::default());
        let sender = Arc::clone(&receipts);
        let progress = ArrivalProgress::default();
        let counter = progress.clone();
        let on_progress = move || {
            counter.advance();
            sender.send();
        };
        let connection = Watchdog::new(connection, ping_interval, self.keepalive.timeout, on_progress);
        // Counts the calls that have no response yet.
        let calls = Arc::new(());
        let open_calls = Arc::downgrade(&calls);
        let service = service_fn(move |mut request: Request<Incoming>| {
            awaits_request.store(false, Ordering::Relaxed);
            request.extensions_mut().insert(peer.clone());
            if request.headers().contains_key(receipts::METADATA) {
                request.extensions_mut().insert(Arc::clone(&receipts));
            } else if request.uri().path() == RAFT_EXCHANGE {
                request.extensions_mut().insert(progress.clone());
            }
            let uri = request.uri().clone();
            // A node without a certificate is metered, because a client can claim to be one.
            let charge = if peer.counts_as_node(&request) {
                memory.charge(Class::Forwarded, Owner::default())
            } else {
                memory.charge(Class::Uploads, Owner { tenant: 0, client: peer.client() })
            };
            // The JSON gateway limits its own bodies, which have no gRPC framing.
            let is_exempt = is_node || kv_etcd::gateway::is_gateway_path(uri.path());
            let meter = |body| {
                if is_exempt { Body::new(body) } else { Body::new(partial_messages::meter(charge, uri, body)) }
            };
            let call = Arc::clone(&calls);
            routes.clone().call(request.map(meter)).inspect(move |_| drop(call))
        });
        let builder = self.builder.keep_alive_interval(ping_interval).max_frame_size(frame_bytes_max).clone();
        // A token of its own, because every poll locks the token.
        let closing = self.closing.child_token();
        let pacer = Arc::clone(&self.pacer);
        self.connections.spawn(async move {
            if is_paced {
                pacer.wait().await;
            }
            let mut served =
                Box::pin(builder.serve_connection(TokioIo::new(AuthorityRepair::new(connection)), service));
            let running = async {
                // The steps up to the first request allocate the connection's memory, which is slow.
                let mut start = poll_fn(|context| match served.as_mut().poll(context) {
                    Poll::Pending if !is_starting.load(Ordering::Relaxed) => Poll::Ready(None),
                    Poll::Pending => Poll::Pending,
                    Poll::Ready(ended) => Poll::Ready(Some(ended)),
                });
                let ended = pacer.pace(&mut start).await;
                let is_busy = || open_calls.strong_count() > BUSY_CALLS_MIN;
                if let Some(ended) = ended { ended } else { after_other_tasks(served.as_mut(), is_busy).await }
            };
            let ended = tokio::select! {
                biased;
                ended = running => ended,
                () = async { closing.cancelled().await; pacer.wait().await } => {
                    served.as_mut().graceful_shutdown();
                    served.await
                }
            };
            if let Err(error) = ended {
                log::debug!(%error, "a gRPC connection failed");
            }
        });
    }
}

/// Polls a connection, but while it is busy only after the other runnable tasks. Calls finish together, with their log
/// entry or read round. tokio would run the connection right after each, at the cost of a system call per response.
async fn after_other_tasks<F: Future + Unpin>(mut connection: F, is_busy: impl Fn() -> bool) -> F::Output {
    let mut has_yielded = false;
    poll_fn(|context| {
        has_yielded = !has_yielded && is_busy();
        if has_yielded {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        connection.poll_unpin(context)
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;
    use std::task::{Context, Wake, Waker};

    use super::*;

    #[derive(Default)]
    struct WakeFlag(AtomicBool);

    impl Wake for WakeFlag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_busy_connection_yields_once_before_each_poll_and_a_quiet_one_never() {
        for (is_busy, expected_polls) in [(false, [true; 4]), (true, [false, true, false, true])] {
            let was_polled = Cell::new(false);
            let connection = poll_fn(|_| {
                was_polled.set(true);
                Poll::<()>::Pending
            });
            let mut task = pin!(after_other_tasks(connection, || is_busy));
            let flag = Arc::new(WakeFlag::default());
            let waker = Waker::from(Arc::clone(&flag));
            for expects_poll in expected_polls {
                assert!(task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
                assert_eq!(was_polled.take(), expects_poll);
                assert_eq!(flag.0.swap(false, Ordering::Relaxed), !expects_poll, "only a yield reschedules the task");
            }
        }
    }
}
