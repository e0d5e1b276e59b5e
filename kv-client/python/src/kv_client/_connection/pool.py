"""One connection for each address, opened when it is first needed.

Invariants: at most one attempt to connect to a node at a time; every thread belongs to the pool and ends with it.

Not here: the stream itself (pipeline).
"""

import asyncio
import random
import threading
from enum import Enum
from time import monotonic

from google.protobuf.message import DecodeError

from .._background import Background
from .._failure import CLOSED, Failure, Silence, silent
from .._options import Options, is_here
from .._waiting import Cell, Wait
from .circuit import Admission, Circuit
from .credentials import Credentials
from .link import Link
from .pipeline import Pipeline
from .timeouts import next_setup_timeout
from .wire import FORKING, Wire, dial, is_unknown_ca

PATIENCE = 0.2
"""Connecting takes less between neighbours. What takes longer is waited for only if nobody else can be asked."""
TAKEOVER = 2.0
"""A shard whose leader fails has another one before that."""
REFUSAL = 1.0
"""A refusal comes sooner. What fails later may have run out of time, as a ping does."""
RECEIPTS = (("kv-receipts", "1"),)
"""Asks the node for empty responses while a large request arrives."""
READ_BY_OTHERS = "credentials cannot be sent in plaintext: enable TLS with tls=Tls(...)"
UNTRUSTED = (
    "the server's certificate is not trusted, so the cluster may have been replaced: connect a new client with its CA"
)


class Standing(Enum):
    """How a node can be asked from here."""

    UP = "it is connected"
    UNTRIED = "nobody has waited long for it yet"
    FAILED = "it answered until a moment ago, so whoever takes over for it can be reached as well"
    BEYOND = "it was never reached, or not for long; other nodes may reach it"


class Pool:
    """The nodes of one client, by address."""

    def __init__(self, options: Options, credentials: Credentials, background: Background) -> None:
        self.options = options
        self.credentials = credentials
        self.background = background
        self.is_closed = False
        self.nodes: dict[str, Node] = {}
        self.wires: set[Wire] = set()
        self._threads: list[threading.Thread] = []
        self._lock = threading.Lock()

    def get(self, address: str) -> Node:
        return self.nodes.get(address) or self.nodes.setdefault(address, Node(address, self))

    def start(self, thread: threading.Thread) -> bool:
        with self._lock:
            if self.is_closed:
                return False
            self._threads = [thread, *filter(threading.Thread.is_alive, self._threads)]
            thread.start()
            return True

    def close(self) -> None:
        """Fails what is in flight, and waits until all threads have ended."""
        with self._lock:
            self.is_closed = True
        for wire in self.wires.copy():
            wire.cut(CLOSED.message)
        for thread in filter(threading.Thread.is_alive, self._threads):
            thread.join()


class Node:
    """A node by its address."""

    def __init__(self, address: str, pool: Pool) -> None:
        self.address = address
        self.trouble = "no response in time"
        """Why it was not reached last."""
        self.refuses = False
        """Whether the last attempt to connect was turned down, rather than running out of time or succeeding."""
        self.up: Link | None = None
        self._pool = pool
        self._lock = threading.Lock()
        self._circuit = Circuit()
        self._connecting: Cell[Link | Failure] | None = None
        self._since = 0.0
        self._connect_timeout = pool.options.connect_timeout
        self._reached = -TAKEOVER
        self._rejection: tuple[str, Failure] | None = None
        """The last answer of another cluster's node, with the trouble that it caused."""

    def is_available(self) -> bool:
        self.standing()
        return not self._circuit.is_open

    def standing(self) -> Standing:
        """Begins a probe where one is due, so that a node that nobody calls since it failed is found alive again."""
        link = self.up
        if link is not None and link.pipeline.closed is None:
            return Standing.UP
        with self._lock:
            self._note_failure()
            if self.up is not None:
                return Standing.UP
            now = monotonic()
            if not self._circuit.is_open:
                if self._connecting is None or now - self._since < PATIENCE:
                    return Standing.UNTRIED
            elif self._circuit.admit(now) is Admission.PROBE:
                self._connect()
            return Standing.FAILED if now - self._reached < TAKEOVER else Standing.BEYOND

    def without_strangers(self, failure: Failure) -> Failure:
        """A node of another cluster at a known address is as good as none there."""
        if failure.reason != "CLUSTER_MISMATCH":
            return failure
        why = f"the node belongs to another cluster, {failure.metadata.get('ours')}"
        with self._lock:
            self.refuses = True
            self._rejection = why, failure
            if (link := self.up) is not None:
                self._fail(monotonic(), why)
                link.close(why)
        return silent(Silence.UNREACHABLE, why)

    def mismatch(self) -> Failure | None:
        """The CLUSTER_MISMATCH error, if the node is unavailable because it belongs to another cluster."""
        with self._lock:
            if self._rejection is None or not self._circuit.is_open:
                return None
            why, failure = self._rejection
            return failure if why == self.trouble else None

    def untrusted(self) -> Failure | None:
        """The failure for a watch, if the last attempt to connect met a certificate from an unknown CA."""
        with self._lock:
            if not (self._circuit.is_open and is_unknown_ca(self.trouble)):
                return None
            return silent(Silence.UNREACHABLE, f"no secure connection to {self.address}: {UNTRUSTED} ({self.trouble})")

    async def link(self, wait: Wait, until: float) -> Link | Failure:
        link = self.up
        if link is not None and link.closed() is None and not link.is_outdated():
            return link
        with self._lock:
            found = self._acquire()
        if not isinstance(found, Cell):
            return found
        await wait(until, found)
        return found.value or silent(Silence.TIMED_OUT, "no connection in time")

    def _acquire(self) -> Link | Failure | Cell[Link | Failure]:
        if self._pool.is_closed:
            return CLOSED
        if self.up is not None and self.up.closed() is None and self.up.is_outdated():
            self._pool.background.spawn(self.up.retire())
            self.up, self._reached = None, monotonic()
        if self.up is not None:
            if (closed := self.up.closed()) is None:
                return self.up
            self._note_failure()
            self.up, self._reached = None, closed.at
        if not self._circuit.is_open:
            return self._connecting or self._connect()
        if self._circuit.admit(monotonic()) is Admission.PROBE:
            self._connect()
        return silent(Silence.CIRCUIT_OPEN, self.trouble)

    def _note_failure(self) -> None:
        """Opens the circuit if the stream has broken."""
        if self.up is not None and (closed := self.up.pipeline.closed) and closed.failed:
            self._reached = closed.at
            self._fail(closed.at, closed.why)

    def _fail(self, at: float, why: str) -> None:
        self._circuit.failed(at, random.random())
        self.up, self.trouble = None, why

    def _connect(self) -> Cell[Link | Failure]:
        connected: Cell[Link | Failure] = Cell()
        thread = threading.Thread(target=self._serve, args=(connected,), name=f"kv-{self.address}", daemon=True)
        self._since = monotonic()
        if self._pool.start(thread):
            self._connecting = connected
        else:
            connected.set(CLOSED)
        return connected

    def _report(self, connected: Cell[Link | Failure], opened: Link | str) -> None:
        with self._lock:
            self._connecting = None
            is_soon = monotonic() - self._since < min(REFUSAL, self._pool.options.connect_timeout)
            self.refuses = is_soon and not isinstance(opened, Link)
            if isinstance(opened, Link):
                self._circuit.succeeded()
                self._connect_timeout = self._pool.options.connect_timeout
                self.up, self._reached = opened, monotonic()
            else:
                self._connect_timeout = next_setup_timeout(self._connect_timeout, monotonic() - self._since)
                self._fail(monotonic(), opened)
        connected.set(opened if isinstance(opened, Link) else silent(Silence.UNREACHABLE, opened))

    def _serve(self, connected: Cell[Link | Failure]) -> None:
        """One thread connects, tells all who wait, and then reads replies until the stream ends."""
        pool, why = self._pool, FORKING
        if pool.credentials.is_set and pool.options.tls is None and not is_here(self.address):
            why = READ_BY_OTHERS
        try:
            # A fork is no fault of the node.
            while why == FORKING and connected.value is None:
                with dial(self.address, pool.options) as wire:
                    pool.wires.add(wire)
                    why = CLOSED.message if pool.is_closed else self._use(wire, connected)
                pool.wires.discard(wire)
        finally:
            if connected.value is None:
                self._report(connected, why)

    def _use(self, wire: Wire, connected: Cell[Link | Failure]) -> str:
        """Why it has ended."""
        credentials, pipeline = self._pool.credentials, Pipeline()
        timer = self._pool.background.spawn(_cut_after(wire, self._connect_timeout))
        monitor = self._pool.background.spawn(pipeline.monitor_silence())
        try:
            token = credentials.source.current() if credentials.source else ""
            said = credentials.authorize(wire, token)
            if isinstance(said, Failure) and said.reason != "UNAUTHENTICATED":
                return said.message
            with wire.stream(
                "/kv.v1.KvService/Pipeline", pipeline, () if isinstance(said, Failure) else said + RECEIPTS
            ) as stream:
                if stream.await_headers():
                    timer.cancel()
                    link = Link(wire, stream, pipeline, credentials, token)
                    link.denied = said if isinstance(said, Failure) else None
                    self._report(connected, link)
                    while (replies := stream.read()) is not None:
                        pipeline.complete(replies)
                why = stream.failure.message if stream.failure else "the node ended the stream"
                pipeline.close(why, failed=stream.failure is not None and wire.why_cut.value is None)
                return why
        except DecodeError:
            return "the server is not a kv node"
        finally:
            timer.cancel()
            monitor.cancel()


async def _cut_after(wire: Wire, seconds: float) -> None:
    await asyncio.sleep(seconds)
    wire.cut(f"no response within {seconds:g} s")
