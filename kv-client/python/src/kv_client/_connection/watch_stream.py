"""Multiplexes the watches of one connection over a Watch stream, which lasts while it has a watch.

Invariants: the stream never waits for the reader of a watch; a watch that has ended receives nothing more; when the
stream ends, all its watches end and it accepts no more. The number of watches bounds the queue of requests.

Not here: buffering and resuming a watch (requests/watch).
"""

import itertools
import threading
from collections import OrderedDict
from collections.abc import Callable

from .._failure import Failure, Silence, decode, silent
from .._generated import messages as pb
from .._waiting import Cell
from .wire import Metadata, Stream, Wire

type Receiver = Callable[[pb.WatchResponse], Failure | None]
"""Takes a response on the stream's thread, and must not wait. A failure ends the watch."""

WATCHES_MAX = 16_000
"""Of one stream. A node accepts 16,384."""
STOPPED = silent(Silence.LOST, "the watch was stopped")
ENDED_BY_NODE = silent(Silence.LOST, "the node ended the watch")


class Feed:
    """One watch on a stream."""

    def __init__(self, stream: WatchStream, number: int, receive: Receiver, turn: int) -> None:
        """`turn` is the stream's count of confirmations once the earlier starts have theirs."""
        self.number = number
        self.receive = receive
        self.started: Cell[bool] = Cell()
        self.ended: Cell[Failure] = Cell()
        self._stream = stream
        self._turn = turn

    def starts_ahead(self) -> int:
        return max(self._turn - self._stream.confirmations, 0)

    def close(self, why: Failure = STOPPED) -> None:
        self._stream.remove(self, why)


class WatchStream:
    """The watches of one stream, by their ids. It is also the stream's request half."""

    def __init__(self) -> None:
        self.is_ended = False
        self.confirmations = 0
        self._ids = itertools.count(1)
        self._feeds: dict[int, Feed] = {}
        self._unconfirmed: set[int] = set()
        self._unsent: OrderedDict[int, pb.WatchRequest] = OrderedDict()
        self._stream: Stream | None = None
        self._changed = threading.Condition()

    def add(self, start: pb.StartWatch, receive: Receiver) -> Feed | None:
        """Returns None if the stream has ended or is full."""
        with self._changed:
            if self.is_ended or len(self._feeds) >= WATCHES_MAX:
                return None
            feed = Feed(self, next(self._ids), receive, self.confirmations + len(self._unconfirmed))
            self._unconfirmed.add(feed.number)
            self._feeds[feed.number] = feed
            self._unsent[feed.number] = pb.WatchRequest(watch_id=feed.number, start=start)
            self._changed.notify()
            return feed

    def remove(self, feed: Feed, why: Failure) -> None:
        with self._changed:
            if self._feeds.pop(feed.number, None) is None:
                return
            self._unconfirmed.discard(feed.number)
            feed.ended.set(why)
            if not self._feeds:
                self.end(STOPPED)
            elif self._unsent.pop(feed.number, None) is None:
                self._unsent[feed.number] = pb.WatchRequest(watch_id=feed.number, stop=pb.StopWatch())
                self._changed.notify()

    def end(self, why: Failure) -> None:
        with self._changed:
            self.is_ended = True
            for feed in self._feeds.values():
                feed.ended.set(why)
            self._feeds.clear()
            self._unsent.clear()
            self._changed.notify()
            if self._stream is not None:
                self._stream.cancel()

    def serve(self, wire: Wire, metadata: Metadata) -> None:
        """Opens the stream, and passes on its responses until it ends."""
        with wire.stream("/kv.v1.KvService/Watch", self, metadata) as stream:
            with self._changed:
                self._stream = stream
            while not self.is_ended and (message := stream.read()) is not None:
                self.dispatch(pb.WatchResponse.FromString(message))
            self.end(stream.failure or ENDED_BY_NODE)

    def dispatch(self, response: pb.WatchResponse) -> None:
        with self._changed:
            if (feed := self._feeds.get(response.watch_id)) is None:
                return
            if failure := decode(response.ended) if response.HasField("ended") else feed.receive(response):
                self.remove(feed, failure)
            elif response.HasField("started"):
                self._unconfirmed.discard(feed.number)
                self.confirmations += 1
                feed.started.set(True)

    def pull(self) -> bytes | None:
        with self._changed:
            self._changed.wait_for(lambda: self._unsent or self.is_ended)
            return None if self.is_ended else self._unsent.popitem(last=False)[1].SerializeToString()

    def stop(self) -> None:
        self.end(ENDED_BY_NODE)
