"""OpenTelemetry spans and metrics. Only this module needs `opentelemetry-api`, which the extra `otel` installs."""

from opentelemetry import metrics, trace

from . import __version__
from .errors import KvError
from .hooks import Hook, RequestInfo

_DURATION_BUCKETS = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0)


class OpenTelemetryHook(Hook):
    """Records a client span and the duration of each request, and sends the span's context to the node."""

    def __init__(
        self, tracer_provider: trace.TracerProvider | None = None, meter_provider: metrics.MeterProvider | None = None
    ) -> None:
        """Uses the global providers by default."""
        self._tracer = trace.get_tracer("kv_client", __version__, tracer_provider)
        meter = metrics.get_meter("kv_client", __version__, meter_provider)
        self._durations = meter.create_histogram(
            "db.client.operation.duration",
            "s",
            "Duration of requests, including retries",
            explicit_bucket_boundaries_advisory=_DURATION_BUCKETS,
        )
        self._retries = meter.create_counter("kv.client.retries", "{retry}", "Attempts after a request's first")
        self._spans: dict[RequestInfo, trace.Span] = {}

    def on_start(self, request: RequestInfo) -> None:
        name = f"{request.operation} {request.keyspace}"
        span = self._tracer.start_span(name, kind=trace.SpanKind.CLIENT, attributes=_attributes(request, None))
        self._spans[request] = span
        if (context := span.get_span_context()).is_valid:
            request.traceparent = f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"

    def on_retry(self, request: RequestInfo, error: KvError) -> None:
        attributes = _attributes(request, error)
        self._spans[request].add_event("retry", attributes)
        self._retries.add(1, attributes)

    def on_end(self, request: RequestInfo, error: BaseException | None) -> None:
        attributes = _attributes(request, error)
        span = self._spans.pop(request)
        span.set_attributes(attributes | {"kv.attempts": request.attempts})
        if error is not None:
            span.set_status(trace.StatusCode.ERROR)
        span.end()
        self._durations.record(request.duration, attributes)


def _attributes(request: RequestInfo, error: BaseException | None) -> dict[str, str | int]:
    """Omits the error's message, which may name a key."""
    attributes: dict[str, str | int] = {
        "db.system.name": "kv",
        "db.namespace": request.keyspace,
        "db.operation.name": request.operation,
    }
    if request.address:
        host, _, port = request.address.rpartition(":")
        attributes |= {"server.address": host.strip("[]"), "server.port": int(port)}
    if error is not None:
        attributes["error.type"] = error.reason if isinstance(error, KvError) and error.reason else type(error).__name__
    return attributes
