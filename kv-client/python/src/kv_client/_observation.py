"""The client's logger, and the reporting of one request to its hooks.

Invariants: a failing hook does not affect the request; a request's keys and values are not passed to hooks.
"""

import logging
import re
from collections.abc import Callable, Sequence
from time import monotonic

from ._generated import messages as pb
from .errors import KvError
from .hooks import Hook, RequestInfo

LOGGER = logging.getLogger("kv_client")
LOGGER.addHandler(logging.NullHandler())

_TRACEPARENT = re.compile(r"[0-9a-f]{2}-(?!0{32})([0-9a-f]{16})([0-9a-f]{16})-([0-9a-f]{16})-([0-9a-f]{2})(?:-.*)?")


class Observation:
    """Calls the hooks for one request."""

    def __init__(self, hooks: Sequence[Hook], operation: str, keyspace: str, header: pb.RequestHeader) -> None:
        """Reports the start, and copies a hook's trace context into the header."""
        self._hooks = hooks
        self._request = RequestInfo(operation, keyspace)
        self._started = monotonic()
        self._report(0, "", lambda hook: hook.on_start(self._request))
        if parsed := _TRACEPARENT.fullmatch(str(self._request.traceparent)):
            high, low, span, flags = (int(field, 16) for field in parsed.groups())
            header.trace.CopyFrom(
                pb.TraceContext(trace_high=high, trace_low=low, span_id=span, sampled=bool(flags & 1))
            )

    def retry(self, attempts: int, address: str, error: KvError) -> None:
        self._report(attempts, address, lambda hook: hook.on_retry(self._request, error))

    def end(self, attempts: int, address: str, error: BaseException | None) -> None:
        self._report(attempts, address, lambda hook: hook.on_end(self._request, error))

    def _report(self, attempts: int, address: str, call: Callable[[Hook], None]) -> None:
        self._request.attempts = attempts
        self._request.address = address
        self._request.duration = monotonic() - self._started
        for hook in self._hooks:
            try:
                call(hook)
            except Exception:
                LOGGER.exception("the hook %s failed", type(hook).__name__)
