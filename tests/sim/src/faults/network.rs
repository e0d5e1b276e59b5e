//! Resets or silences gRPC connections and obstructs new ones, as a proxy or a firewall does. turmoil has no such fault.
//!
//! A reset fails the end that opened the connection. That end drops its socket, which closes the other end. A silenced
//! connection never carries anything again, not even its close.
//!
//! Not here: choosing the connections (resets, course); partitions, delays and losses (turmoil).

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use kv_net::simulated::{Dialer, Stream};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use turmoil::net::TcpStream;

use crate::node::name;
use crate::world::World;

/// How long a refusal takes to arrive.
const REFUSAL_DELAY: Duration = Duration::from_millis(1);
/// How often an unanswered attempt to connect is repeated.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(50);

/// The connections that one party opens to a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    /// A machine, or `None` for all clients.
    pub(super) from: Option<usize>,
    pub(super) to: usize,
}

/// The time after a reset in which no connection can be opened.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outage {
    /// In simulated milliseconds.
    pub(super) until: u64,
    /// Whether attempts are refused. Otherwise they get no answer.
    pub(super) refuses: bool,
}

#[derive(Default)]
struct RouteState {
    /// Shared by the connections that were opened since the last reset.
    reset: CancellationToken,
    /// Shared by the connections that were opened since the route was last reset or silenced.
    is_silenced: Arc<AtomicBool>,
    outage: Option<Outage>,
}

/// The state of all routes. Clones share it.
#[derive(Clone)]
pub(super) struct Network {
    world: World,
    routes: Arc<Mutex<BTreeMap<Route, RouteState>>>,
}

impl Network {
    /// Creates the network, and makes kv-net connect through it.
    pub(super) fn install(world: &World) -> Self {
        let network = Self { world: world.clone(), routes: Arc::default() };
        kv_net::simulated::begin(Box::new(network.clone()));
        network
    }

    /// Closes the connections of a route. The outage replaces an earlier one.
    pub(super) fn reset(&self, route: Route, outage: Outage) {
        let next = RouteState { outage: Some(outage), ..RouteState::default() };
        let previous = self.routes.lock().insert(route, next);
        if let Some(previous) = previous {
            previous.reset.cancel();
        }
    }

    /// Silences the connections of a route, and leaves new ones unanswered until this time.
    pub(super) fn silence(&self, route: Route, until: u64) {
        let mut routes = self.routes.lock();
        let state = routes.entry(route).or_default();
        std::mem::take(&mut state.is_silenced).store(true, Ordering::Relaxed);
        state.outage = Some(Outage { until, refuses: false });
    }

    /// Ends all outages.
    pub(super) fn heal(&self) {
        self.routes.lock().values_mut().for_each(|route| route.outage = None);
    }

    fn outage(&self, route: Route) -> Option<Outage> {
        let now = self.world.state.lock().now;
        self.routes.lock().get(&route)?.outage.filter(|outage| now < outage.until)
    }

    async fn open(&self, host: String, port: u16) -> io::Result<Box<dyn Stream>> {
        let from = self.world.state.lock().node();
        // A node reaches itself through its loopback address.
        let to = (0..=self.world.plan.nodes).find(|machine| name(*machine) == host);
        let to = if host == "127.0.0.1" { from } else { to };
        let route = Route { from, to: to.ok_or(io::ErrorKind::HostUnreachable)? };
        while let Some(outage) = self.outage(route) {
            if outage.refuses {
                sleep(REFUSAL_DELAY).await;
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            sleep(RETRANSMIT_INTERVAL).await;
        }
        let reset = self.routes.lock().entry(route).or_default().reset.clone();
        let is_silenced = Arc::clone(&self.routes.lock().entry(route).or_default().is_silenced);
        let socket = TcpStream::connect((host, port)).await?;
        Ok(Box::new(ResettableStream { socket: Some(socket), reset: Box::pin(reset.cancelled_owned()), is_silenced }))
    }
}

impl Dialer for Network {
    fn connect(&self, host: String, port: u16) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(self.open(host, port))
    }
}

/// The reader and the writer must be the same task, as in an HTTP/2 connection.
struct ResettableStream {
    /// `None` after the reset.
    socket: Option<TcpStream>,
    reset: Pin<Box<WaitForCancellationFutureOwned>>,
    is_silenced: Arc<AtomicBool>,
}

impl ResettableStream {
    /// Returns the socket, or `None` if it was silenced. Fails if it was reset. A later reset wakes the task.
    fn socket(&mut self, context: &mut Context<'_>) -> io::Result<Option<Pin<&mut TcpStream>>> {
        if self.socket.is_some() && self.reset.as_mut().poll(context).is_ready() {
            self.socket = None;
        }
        let socket = self.socket.as_mut().ok_or(io::ErrorKind::ConnectionReset)?;
        Ok((!self.is_silenced.load(Ordering::Relaxed)).then_some(Pin::new(socket)))
    }
}

impl Drop for ResettableStream {
    fn drop(&mut self) {
        if self.is_silenced.load(Ordering::Relaxed) {
            // Dropping the socket would close the other end.
            std::mem::forget(self.socket.take());
        }
    }
}

impl Stream for ResettableStream {}

impl AsyncRead for ResettableStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().socket(context)?.map_or(Poll::Pending, |socket| socket.poll_read(context, buffer))
    }
}

impl AsyncWrite for ResettableStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().socket(context)?.map_or(Poll::Ready(Ok(bytes.len())), |socket| socket.poll_write(context, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().socket(context)?.map_or(Poll::Ready(Ok(())), |socket| socket.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().socket(context)?.map_or(Poll::Ready(Ok(())), |socket| socket.poll_shutdown(context))
    }
}
