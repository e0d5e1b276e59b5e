"""Hooks, which observe a client's requests for metrics and tracing.

Not here: calling the hooks (observation), the hook for OpenTelemetry (otel).
"""

from dataclasses import dataclass

from .errors import KvError


@dataclass(eq=False)
class RequestInfo:
    """One request with all its attempts. Every callback gets the same object, so it can be a dictionary key."""

    operation: str
    """The request's name in the protocol, such as `get`, `batch_write` or `scan`."""
    keyspace: str
    attempts: int = 0
    """The number of attempts so far."""
    address: str = ""
    """The node of the last attempt. Empty if no node was chosen."""
    duration: float = 0.0
    """Seconds since the request started."""
    traceparent: str | None = None
    """A W3C `traceparent` that `on_start` may set. It is sent with every attempt, unless it is invalid."""


class Hook:
    """Override any of the callbacks. They may run in any thread and must not block. Their exceptions are logged."""

    def on_start(self, request: RequestInfo) -> None:
        """Called before the first attempt, in the caller's context."""

    def on_retry(self, request: RequestInfo, error: KvError) -> None:
        """Called before each further attempt, with the error of the previous one."""

    def on_end(self, request: RequestInfo, error: BaseException | None) -> None:
        """Called once, when the request has succeeded, failed or been cancelled."""
