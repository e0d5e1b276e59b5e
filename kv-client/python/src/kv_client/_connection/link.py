"""An established connection to a node: its pipeline and its other calls, all sent with the client's credentials.

Not here: when to connect (pool).
"""

import asyncio
from dataclasses import replace
from time import monotonic

from google.protobuf.message import Message

from .._failure import Failure, Silence, silent
from .._generated import messages as pb
from .._waiting import Cell, Wait
from ..errors import Outcome
from .credentials import Credentials
from .pipeline import Answer, CallDeadline, Closed, Pipeline
from .watch_stream import Feed, Receiver, WatchStream
from .wire import Stream, Wire

DENIED_SECONDS = 1.0
"""Who was not let in tries again after this."""
IDLE_POLL_SECONDS = 1.0
"""How often a retired connection is checked for calls and watches."""


class Link:
    """See the module. `denied` is why the login failed, which is no fault of the node: each call says it."""

    def __init__(self, wire: Wire, stream: Stream, pipeline: Pipeline, credentials: Credentials, token: str) -> None:
        """`token` is that of a token file or provider, for all calls on this connection."""
        self.pipeline = pipeline
        self.denied: Failure | None = None
        self._wire = wire
        self._stream = stream
        self._credentials = credentials
        self._source = credentials.source
        self._token = token
        self._user_id = stream.header("kv-user-id")
        self._opened = monotonic()
        self._is_confirmed = False
        self._watch_streams: list[WatchStream] = []

    def closed(self) -> Closed | None:
        if self.denied is not None and monotonic() - self._opened > DENIED_SECONDS:
            self.close(self.denied.message)
        return self.pipeline.closed

    def close(self, why: str) -> None:
        self.pipeline.close(why, failed=False)
        self._stream.cancel()

    def is_outdated(self) -> bool:
        """Whether the token file or provider has a newer token than this connection."""
        return self._source is not None and self._source.current() != self._token

    def has_same_user(self, other: Link) -> bool:
        """Whether a write that may have been applied over this connection can be repeated over `other`.

        Nodes keep sessions per user, so they would apply the write again for another user.
        """
        return self._token == other._token or (self._user_id != "" and self._user_id == other._user_id)

    async def retire(self) -> None:
        """Closes a connection that gets no new calls, once its calls and watches have ended."""
        while self.pipeline.closed is None:
            await asyncio.sleep(IDLE_POLL_SECONDS)
            if not (self.pipeline.pending() or self._wire.is_busy()):
                self.close("the client has a new token")

    def accepted(self) -> None:
        """Notes that the node has accepted this connection's token."""
        if self._source is not None:
            self._source.accepted()

    async def call(
        self, wait: Wait, message: pb.PipelineRequest, header: pb.RequestHeader, cluster: str, deadline: CallDeadline
    ) -> Answer:
        """Calls name their cluster until the node has served one that did: a stream leads to one node to its end."""
        if self.denied is not None:
            return self.denied
        named = header.cluster_id = "" if self._is_confirmed else cluster
        answer = await self.pipeline.call(wait, message, *deadline)
        if isinstance(answer, Failure):
            return await self.refused(wait, deadline[0], answer)
        if self._source is not None:
            self._source.accepted()
        if named:
            self._is_confirmed = True
        return answer

    async def refused(self, wait: Wait, until: float, failure: Failure) -> Failure:
        """If a new token or another login may help, the request is to be sent again over a new connection."""
        if failure.reason != "UNAUTHENTICATED" or self.denied:
            return failure
        if self._source is not None:
            return await self._source.refused(wait, until, self._wire.why_cut, self._token, failure)
        if not self._credentials.renew(self._opened):
            return failure
        self.close("the client is logging in again")
        return silent(Silence.LOST, "the client is logging in again")

    async def list_routes(self, wait: Wait, request: pb.ListRoutesRequest, until: float) -> bytes | Failure:
        return await self.unary(wait, "/kv.v1.KvService/ListRoutes", request, until)

    async def unary(self, wait: Wait, method: str, request: Message, until: float) -> bytes | Failure:
        """Makes a call beside the pipeline. If the call gets no response, its outcome is unknown."""
        answer: Cell[bytes | Failure] = Cell()
        wire, encoded = self._wire, request.SerializeToString()

        def ask() -> None:
            said = self.denied or self._credentials.authorize(wire, self._token)
            answer.set(said if isinstance(said, Failure) else wire.unary(method, encoded, said, until))

        if not wire.spawn(ask):
            return wire.lost()
        await wait(until, answer)
        found = silent(Silence.TIMED_OUT, "no response in time") if answer.value is None else answer.value
        if not isinstance(found, Failure):
            return found
        return replace(found, outcome=Outcome.UNKNOWN) if found.silence else await self.refused(wait, until, found)

    def watch(self, start: pb.StartWatch, receive: Receiver) -> Feed:
        """Requests a watch on the first watch stream that has room. Only the background loop calls it."""
        for watches in self._watch_streams:
            if feed := watches.add(start, receive):
                return feed
        watches = WatchStream()
        self._watch_streams = [*(other for other in self._watch_streams if not other.is_ended), watches]
        feed = watches.add(start, receive)
        assert feed is not None
        if not self._wire.spawn(lambda: self._serve(watches)):
            watches.end(self._wire.lost())
        return feed

    def _serve(self, watches: WatchStream) -> None:
        try:
            said = self.denied or self._credentials.authorize(self._wire, self._token)
            if isinstance(said, Failure):
                watches.end(said)
            else:
                watches.serve(self._wire, said)
        finally:
            watches.stop()
