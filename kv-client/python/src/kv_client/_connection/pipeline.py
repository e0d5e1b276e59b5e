"""Multiplexes requests over one Pipeline stream to a node, batching concurrent calls into one message.

Whenever gRPC is ready to send, it takes all queued calls, so a lone call is sent immediately. The number of callers
bounds the queue.

Invariants: a call is tracked until it completes, fails or is cancelled; a call that is cancelled while queued is never
sent; when the stream ends, all its calls fail and it accepts no more. Until its limit, a call does not time out while
bulk data moves on the stream, because it may be waiting behind that data. A call to a leader times out early if the
stream is silent and the shard has another leader.

Not here: when to connect (pool).
"""

import asyncio
import itertools
import queue
import threading
from collections.abc import Callable
from time import monotonic
from typing import NamedTuple

from .._failure import UNIMPLEMENTED, Failure, Retry, Silence, decode, silent
from .._generated import messages as pb
from .._waiting import Cell, Wait, Waker, wake
from .timeouts import SILENCE_TIMEOUT, silence_check_delay, size_allowance
from .wire import MESSAGE_BYTES_MAX

CALLS_MAX = 4096
"""Of one message."""
GATHERED_BYTES_MAX = 1 << 20
"""A message of several calls stays below this: more only delays the first of them."""
PROGRESS_BYTES = 16 << 10
"""A message of this size counts as progress."""
TIMEOUT_MS_MAX = 60_000
LARGE_RESPONSES = ("scan", "batch_get")
LARGE_RESPONSE_BYTES = 2 << 20
"""gRPC hides the progress of an incomplete message, so calls with large responses get the time for a full page."""
WINDOW_LIFETIME = 10.0
"""How long the window of an overloaded node applies, unless another response renews it."""
WINDOW_FULL = Failure(
    "the window of requests that the node allows is full: retry later", "OVERLOADED", retry=Retry.HERE, retry_after=0.05
)
"""The failure of a write that was not sent because it did not fit into the window."""
LEASED_PREFIXES = (b"lease:", b"lock:{", b"consumer:{")
"""The key prefixes of leases, and of the claims of locks and consumer groups."""

type Answer = pb.PipelineReply | Failure
type LeaderCheck = Callable[[], bool]
"""Polled while the stream is silent: whether the call's shard has another leader."""
type CallDeadline = tuple[float, float, float, LeaderCheck | None]
"""The `until`, `extension`, `limit` and `check` of `Pipeline.call`. A plain tuple, because every request builds one."""


class Closed(NamedTuple):
    """Why a stream ended, and whether the node is to blame."""

    why: str
    failed: bool
    at: float


class Pipeline:
    """The unanswered calls of one stream."""

    def __init__(self) -> None:
        self.closed: Closed | None = None
        self._ids = itertools.count(1)
        self._lock = threading.Lock()
        self._unsent: dict[int, tuple[bytes, Cell[Answer], float]] = {}
        self._sent: dict[int, Cell[Answer]] = {}
        self._bell: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._is_idle = False
        self._progress = 0
        """Grows while bulk data moves, in either direction."""
        self._window = 0
        """The number of unanswered calls from which writes are held back, until `_window_end`. 0 is no limit."""
        self._window_end = 0.0
        self._checks: dict[int, tuple[LeaderCheck, Cell[Answer]]] = {}
        self._silent_since: float | None = None
        """Since when the node has owed a response without sending any."""

    def pending(self) -> int:
        return len(self._unsent) + len(self._sent)

    async def call(
        self,
        wait: Wait,
        message: pb.PipelineRequest,
        until: float,
        extension: float = 0.0,
        limit: float = 0.0,
        check: LeaderCheck | None = None,
    ) -> Answer:
        """Sends the one call of the message.

        Such messages, one after the other, are one message with all their calls. The call gains `extension` whenever
        it is due and the stream has made progress, but it ends by `limit` or `until`, whichever is later.
        """
        number = message.calls[0].id = next(self._ids)
        encoded = message.SerializeToString()
        if len(encoded) > MESSAGE_BYTES_MAX:
            why = f"invalid request: it has {len(encoded)} bytes, at most {MESSAGE_BYTES_MAX} are allowed"
            return Failure(why, "INVALID_REQUEST")
        limit = max(limit, until)
        if extra := min(size_allowance(len(encoded)), limit - until):
            until += extra
            header = _header(message)
            header.timeout_ms = min(header.timeout_ms + int(extra * 1000), TIMEOUT_MS_MAX)
            encoded = message.SerializeToString()
        answer: Cell[Answer] = Cell()
        progress = self._progress
        try:
            with self._lock:
                if self.closed is not None:
                    return silent(Silence.LOST, self.closed.why)
                if self._window and self._holds_back(message):
                    return WINDOW_FULL
                self._unsent[number] = encoded, answer, limit
                self._silent_since = self._silent_since or monotonic()
                if check:
                    self._checks[number] = check, answer
                if self._is_idle:
                    self._bell.put(None)
                    self._is_idle = False
            await wait(until, answer)
            if answer.value is None and _kind(message) in LARGE_RESPONSES:
                allowance = size_allowance(LARGE_RESPONSE_BYTES)
                extension += allowance
                await wait(min(until + allowance, limit), answer)
            while answer.value is None and progress != self._progress and monotonic() < limit:
                progress = self._progress
                await wait(min(monotonic() + extension, limit), answer)
        finally:
            self._checks.pop(number, None)
            result = answer.value or self._time_out(number, answer)
        return result

    def _time_out(self, number: int, answer: Cell[Answer]) -> Answer:
        """Ends a call. Responses are delivered under the lock, so a concurrent response is kept."""
        with self._lock:
            self._unsent.pop(number, None)
            is_sent = self._sent.pop(number, None) is not None
            result = answer.value or silent(Silence.TIMED_OUT, "no response in time", sent=is_sent)
            answer.set(result)
        return result

    async def monitor_silence(self) -> None:
        """Times out the calls of a silent stream whose shards have other leaders."""
        while True:
            since = self._silent_since
            silence = monotonic() - since if since else 0.0
            if silence >= SILENCE_TIMEOUT:
                for number, (has_successor, answer) in self._checks.copy().items():
                    if has_successor():
                        self._time_out(number, answer)
            await asyncio.sleep(silence_check_delay(silence))

    def _holds_back(self, message: pb.PipelineRequest) -> bool:
        """Whether the message is a write that does not fit into the window. The caller holds the lock."""
        is_full = self.pending() >= self._window and monotonic() < self._window_end
        return is_full and _header(message).HasField("session") and not _renews_or_releases(message.calls[0])

    def pull(self) -> bytes | None:
        while True:
            with self._lock:
                if self.closed is not None:
                    return None
                if gathered := self._gather():
                    return gathered
                self._is_idle = not self._unsent
                if not self._is_idle:
                    continue
            self._bell.get()

    def _gather(self) -> bytes:
        parts: list[bytes] = []
        size, now = 0, monotonic()
        for number, (encoded, answer, limit) in list(itertools.islice(self._unsent.items(), CALLS_MAX)):
            if parts and size + len(encoded) > GATHERED_BYTES_MAX:
                break
            del self._unsent[number]
            if limit > now:
                self._sent[number] = answer
                parts.append(encoded)
                size += len(encoded)
        return b"".join(parts)

    def complete(self, encoded: bytes) -> None:
        response = pb.PipelineResponse.FromString(encoded)
        replies = [(reply.id, _answer(reply)) for reply in response.replies]
        # A message without replies is a receipt: the node is receiving this client's requests.
        if not replies or len(encoded) >= PROGRESS_BYTES:
            self._progress += 1
        wakers: list[Waker] = []
        with self._lock:
            if replies:
                self._window = response.calls_max
                if self._window:
                    self._window_end = monotonic() + WINDOW_LIFETIME
            for number, told in replies:
                if (answer := self._sent.pop(number, None)) is not None:
                    answer.value = told
                    wakers += answer.wakers.copy()
            self._silent_since = monotonic() if self.pending() else None
        wake(wakers)

    def close(self, why: str, *, failed: bool) -> None:
        with self._lock:
            if self.closed is not None:
                return
            self.closed = Closed(why, failed, monotonic())
            self._bell.put(None)
            for _, answer, _ in self._unsent.values():
                answer.set(silent(Silence.LOST, why))
            for answer in self._sent.values():
                answer.set(silent(Silence.LOST, why, sent=True))
            self._unsent.clear()
            self._sent.clear()

    def stop(self) -> None:
        self.close("the stream has ended", failed=True)


def _kind(message: pb.PipelineRequest) -> str:
    return message.calls[0].WhichOneof("request") or ""


def _header(message: pb.PipelineRequest) -> pb.RequestHeader:
    header: pb.RequestHeader = getattr(message.calls[0], _kind(message)).header
    return header


def _renews_or_releases(call: pb.PipelineCall) -> bool:
    """Whether the call renews or releases a lease or a lock, which the window never holds back.

    A renewal that competed with the client's other writes could let its lease expire, and a late release blocks others.
    """
    operations = call.batch_write.operations
    if len(operations) == 1:
        return operations[0].expire.expiry.HasField("lease_ms")
    return call.delete.key.startswith(LEASED_PREFIXES)


def _answer(reply: pb.PipelineReply) -> Answer:
    kind = reply.WhichOneof("response")
    if kind == "failure":
        return decode(reply.failure)
    if kind is None:
        return decode(pb.Failure(code=UNIMPLEMENTED, message="the node's reply has an unknown type"))
    return reply
