//! Names requests, so that `kvctl explain` finds them and the spans of nodes join those of the caller.

use kv_proto::pb::v1::TraceContext;

tokio::task_local! {
    static CURRENT: TraceContext;
}

/// A name for the requests of a piece of work, the same in all their attempts.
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
    /// A new one, of which nodes send no spans.
    #[must_use]
    pub fn new() -> Self {
        Self(TraceContext::new(rand::random(), false))
    }

    /// Below a span of the caller, as any OpenTelemetry library writes it for the W3C header; None if the text is no such header.
    #[must_use]
    pub fn from_traceparent(header: &str) -> Option<Self> {
        TraceContext::from_traceparent(header).map(Self)
    }

    /// Has nodes send spans to their collector, if they have one.
    #[must_use]
    pub fn sampled(self) -> Self {
        Self(TraceContext { sampled: true, ..self.0 })
    }

    /// For `kvctl explain`.
    #[must_use]
    pub fn id(&self) -> String {
        self.0.request_id()
    }

    /// Does the work with all its reads and writes under this name, but for those of tasks that it spawns.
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

/// For the header of a request.
pub(crate) fn current() -> Option<Box<TraceContext>> {
    CURRENT.try_with(|context| Box::new(*context)).ok()
}
