//! What all connections of a node share.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use kv_proto::pb::redis::v1::{Publication, RelayRequest, RelayResponse};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::node::{Caller, Node};

/// Which clients a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Any key on any node.
    Ordinary,
    /// Those that route by slots.
    Cluster,
}

/// A connection, in the clear or secured.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// One for each node, also for one that listens on no Redis port: `Execute` publishes through it.
pub struct Door;

impl Door {
    /// Its tasks run on `tasks`. After `stop` connections end once they have answered what they were asked, and so do the tasks.
    #[must_use]
    pub fn new(_node: Arc<dyn Node>, _tasks: TaskTracker, _stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self)
    }

    /// Serves a connection until it ends; `addresses` are the client's and the one that it connected to.
    pub fn serve(
        self: Arc<Self>,
        _stream: Box<dyn Stream>,
        (_port, _addresses): (Port, (SocketAddr, SocketAddr)),
        _caller: Arc<dyn Caller>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    /// Sends messages to their subscribers on all nodes, in order, without waiting for that.
    pub fn publish(&self, _publications: Vec<Publication>) {}

    /// Answers another node's door.
    #[must_use]
    pub fn relayed(&self, _request: RelayRequest) -> RelayResponse {
        RelayResponse::default()
    }
}
