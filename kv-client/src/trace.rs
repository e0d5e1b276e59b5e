//! Attaches a trace id to requests, for `kvctl explain` and for OpenTelemetry spans that join the caller's trace.

use kv_proto::pb::v1::TraceContext;

tokio::task_local! {
    static CURRENT: TraceContext;
}

/// A trace context that identifies a group of requests and all their attempts.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// let trace = kv_client::Trace::new();
/// trace.scope(client.put("greeting", "hello")).await?;
/// println!("kvctl explain {}", trace.id());
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Trace(TraceContext);

impl Trace {
    /// Starts an unsampled trace, for which nodes export no spans.
    #[must_use]
    pub fn new() -> Self {
        Self(TraceContext::new(rand::random(), false))
    }

    /// Continues the caller's trace from a W3C `traceparent` header. Returns `None` if the header is invalid.
    #[must_use]
    pub fn from_traceparent(header: &str) -> Option<Self> {
        TraceContext::from_traceparent(header).map(Self)
    }

    /// Marks the trace as sampled, so that nodes with a collector export its spans.
    #[must_use]
    pub fn sampled(self) -> Self {
        Self(TraceContext { sampled: true, ..self.0 })
    }

    /// Returns the id to pass to `kvctl explain`.
    #[must_use]
    pub fn id(&self) -> String {
        self.0.request_id()
    }

    /// Runs `work` with this trace on all its requests, except those of tasks that it spawns.
    pub async fn scope<W: IntoFuture>(self, work: W) -> W::Output {
        CURRENT.scope(self.0, work.into_future()).await
    }
}

impl Default for Trace {
    fn default() -> Self {
        Self::new()
    }
}

impl From<Trace> for TraceContext {
    fn from(trace: Trace) -> Self {
        trace.0
    }
}

/// Returns the current task's trace context for a request header.
pub(crate) fn current() -> Option<Box<TraceContext>> {
    CURRENT.try_with(|context| Box::new(*context)).ok()
}
