"""A connection that stands: its pipeline, and the calls beside it, each with who the client is.

Not here: when to connect (pool).
"""

import threading
from time import monotonic

from .._failure import Failure, Silence, silent
from .._generated import messages as pb
from .._waiting import BLOCKING, Cell, Mailbox, Wait, run
from .credentials import Credentials
from .pipeline import Answer, Closed, Pipeline
from .wire import Stream, Wire

DENIED_SECONDS = 1.0
"""Who was not let in tries again after this."""
MESSAGES_AHEAD = 2
"""Of a watch. What is not read stays with the node, and costs nobody anything."""


class Feed:
    """What a node tells of one watch. It is the request half as well: the node goes on for as long as that is open."""

    def __init__(self, request: bytes) -> None:
        self.messages: Mailbox[bytes] = Mailbox(MESSAGES_AHEAD)
        self.failure = silent(Silence.LOST, "the node ended the watch")
        self.stream: Stream | None = None
        self._request = [request]
        self._stopped = threading.Event()

    def pull(self) -> bytes | None:
        if self._request:
            return self._request.pop()
        self._stopped.wait()
        return None

    def stop(self) -> None:
        self._stopped.set()

    def close(self) -> None:
        self.messages.closed.set(True)
        if self.stream is not None:
            self.stream.cancel()


class Link:
    """See the module. `denied` is why the login failed, which is no fault of the node: each call says it."""

    def __init__(self, wire: Wire, stream: Stream, pipeline: Pipeline, credentials: Credentials) -> None:
        self.pipeline = pipeline
        self.denied: Failure | None = None
        self._wire = wire
        self._stream = stream
        self._credentials = credentials
        self._opened = monotonic()
        self._is_confirmed = False

    def closed(self) -> Closed | None:
        if self.denied is not None and monotonic() - self._opened > DENIED_SECONDS:
            self.close(self.denied.message)
        return self.pipeline.closed

    def close(self, why: str) -> None:
        self.pipeline.close(why, failed=False)
        self._stream.cancel()

    async def call(
        self, wait: Wait, message: pb.PipelineRequest, header: pb.RequestHeader, cluster: str, until: float
    ) -> Answer:
        """Calls name their cluster until the node has served one that did: a stream leads to one node to its end."""
        if self.denied is not None:
            return self.denied
        named = header.cluster_id = "" if self._is_confirmed else cluster
        answer = await self.pipeline.call(wait, message, until)
        if isinstance(answer, Failure):
            return self.refused(answer)
        if named:
            self._is_confirmed = True
        return answer

    def refused(self, failure: Failure) -> Failure:
        """If the node does not believe the client and another login may help, the connection ends for it."""
        if failure.reason != "UNAUTHENTICATED" or self.denied or not self._credentials.renew(self._opened):
            return failure
        self.close("the client logs in again")
        return silent(Silence.LOST, "the client logs in again")

    async def list_routes(self, wait: Wait, request: pb.ListRoutesRequest, until: float) -> bytes | Failure:
        answer: Cell[bytes | Failure] = Cell()
        wire, encoded = self._wire, request.SerializeToString()

        def ask() -> None:
            said = self.denied or self._credentials.authorize(wire)
            method = "/kv.v1.KvService/ListRoutes"
            answer.set(said if isinstance(said, Failure) else wire.unary(method, encoded, said, until))

        if not wire.spawn(ask):
            return wire.lost()
        await wait(until, answer)
        if answer.value is None:
            return silent(Silence.TIMED_OUT, "no answer in time")
        return self.refused(answer.value) if isinstance(answer.value, Failure) else answer.value

    def watch(self, request: pb.WatchRequest) -> Feed:
        feed = Feed(request.SerializeToString())
        if not self._wire.spawn(lambda: self._feed(feed)):
            feed.failure = self._wire.lost()
            feed.close()
        return feed

    def _feed(self, feed: Feed) -> None:
        try:
            said = self.denied or self._credentials.authorize(self._wire)
            if isinstance(said, Failure):
                feed.failure = said
                return
            with self._wire.stream("/kv.v1.KvService/Watch", feed, said) as stream:
                feed.stream = stream
                while not feed.messages.closed.value and (message := stream.read()) is not None:
                    if not run(feed.messages.put(BLOCKING, message, self._wire.why_cut)):
                        break
                feed.failure = stream.failure or feed.failure
        finally:
            feed.messages.closed.set(True)
