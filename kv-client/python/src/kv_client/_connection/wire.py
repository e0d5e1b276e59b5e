"""A fork-safe wrapper around a gRPC channel and its threads.

gRPC does not survive a fork while in use: the child hangs, and may consume the parent's responses. So only this module
holds gRPC objects, and it closes all channels before a fork. The parent treats that as a broken connection: it retries
its requests under their sessions and resumes its watches.

For the same reason, the asyncio client also uses gRPC's blocking API. Only a running event loop can close `grpc.aio`
channels, and the forking thread may be the one that runs the loop.
"""

import gc
import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from time import monotonic
from typing import Protocol, cast

import grpc
from google.protobuf.message import DecodeError

from .. import _gevent
from .._failure import Failure, Silence, decode, silent
from .._generated import messages as pb
from .._options import MAKE_CA, Options
from .._waiting import Cell

type Metadata = tuple[tuple[str, str], ...]

MESSAGE_BYTES_MAX = 8 << 20
FORKING = "the process is forking"
FORK_SECONDS = 5.0
"""A fork waits no longer for wires to end, which takes them milliseconds."""
STATUS_SECONDS = 0.2
"""A call that failed tells its status within this time after its empty headers."""

_OPTIONS = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # A node that is silent is given up within a second and a half.
    ("grpc.keepalive_time_ms", 500),
    ("grpc.keepalive_timeout_ms", 1000),
    ("grpc.http2.ping_timeout_ms", 1000),
    ("grpc.http2.max_pings_without_data", 0),
    # Received bytes postpone a keepalive ping. The pings that size the window are sent amid data instead, where their
    # acknowledgements are late on a slow link, and that closes the connection. So the window is fixed.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 << 20),
    # When to connect and to send again is decided here, not by what other channels have seen.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.primary_user_agent", "kv-client-python"),
)
_BREAKS = (grpc.StatusCode.UNKNOWN, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.INTERNAL, grpc.StatusCode.CANCELLED)
_UNKNOWN_CA = re.compile(r"self.signed certificate|unable to (verify|get).* certificate|certificate signature failure")


class Requests(Protocol):
    """The request half of a stream."""

    def pull(self) -> bytes | None:
        """Waits for the next message; None once it was stopped."""

    def stop(self) -> None: ...


class _Call(Protocol):
    """A stream of gRPC is a call, a future and an iterator at once, which its published types do not say."""

    def __next__(self) -> bytes: ...
    def initial_metadata(self) -> Metadata | None: ...
    def exception(self, timeout: float) -> Exception | None: ...
    def done(self) -> bool: ...
    def cancel(self) -> bool: ...
    def add_callback(self, callback: Callable[[], None]) -> bool: ...


class Stream:
    """The response half of a stream. Once it has ended, `failure` says why, unless the node ended it in order."""

    def __init__(self, wire: Wire) -> None:
        self.failure: Failure | None = None
        self.call: _Call | None = None
        self._wire = wire

    def await_headers(self) -> bool:
        """Whether the node has answered."""
        if (call := self.call) is None:
            return False
        if not call.initial_metadata():
            with suppress(grpc.FutureTimeoutError, grpc.FutureCancelledError):
                call.exception(STATUS_SECONDS)
        if not call.done():
            return True
        self.read()
        return False

    def header(self, name: str) -> str:
        """A response header, or "" if there is none. `await_headers` must have succeeded."""
        headers = self.call.initial_metadata() if self.call else None
        return next((str(value) for key, value in headers or () if key == name), "")

    def read(self) -> bytes | None:
        try:
            return None if self.call is None else next(self.call, None)
        except grpc.RpcError as error:
            self.failure = self._wire.explain(error)
            return None

    def cancel(self) -> None:
        if (call := self.call) is not None:
            call.cancel()


class Wire:
    """A channel to one node. It is used by the thread that opened it, and by those of `spawn`."""

    def __init__(self, address: str, options: Options) -> None:
        self._stream_metadata: Metadata = (("kv-response-encoding", "gzip"),) if options.compression else ()
        self.why_cut: Cell[str] = Cell()
        self.ended = threading.Event()
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] = []
        self._server: threading.Thread | None = None
        # With the scheme a host that is called "unix" is a host.
        target = f"dns:///{address}"
        self._channel: grpc.Channel | None
        if (tls := options.tls) is None:
            self._channel = grpc.insecure_channel(target, _OPTIONS)
        else:
            secured = grpc.ssl_channel_credentials(tls.ca, tls.key, tls.certificate)
            self._channel = grpc.secure_channel(target, secured, _OPTIONS)

    def cut(self, why: str) -> None:
        """Ends all calls."""
        self.why_cut.set(why)
        with self._lock:
            channel, self._channel = self._channel, None
            if channel is not None:
                channel.close()

    def spawn(self, work: Callable[[], None]) -> bool:
        """False if the wire is cut."""
        with self._lock:
            if self._channel is None:
                return False
            thread = threading.Thread(target=work, name="kv-call", daemon=True)
            thread.start()
            self._threads = [thread, *filter(threading.Thread.is_alive, self._threads)]
            return True

    def is_busy(self) -> bool:
        """Whether work of `spawn` is still running."""
        return any(thread.is_alive() for thread in self._threads)

    def unary(self, method: str, request: bytes, metadata: Metadata, until: float) -> bytes | Failure:
        try:
            with self._lock:
                if self._channel is None:
                    return self.lost()
                send: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self._channel.unary_unary(method)
            return send(request, timeout=max(until - monotonic(), 0.001), metadata=metadata)
        except grpc.RpcError as error:
            return self.explain(error)
        except ValueError:
            # The channel was closed meanwhile.
            return self.lost()

    @contextmanager
    def stream(self, method: str, requests: Requests, metadata: Metadata) -> Iterator[Stream]:
        stream, puller = Stream(self), Cell[threading.Thread]()
        pulls = threading.Event()

        def pull() -> Iterator[bytes]:
            puller.set(threading.current_thread())
            pulls.set()
            yield from iter(requests.pull, None)

        with self._lock:
            if self._channel is None:
                stream.failure = self.lost()
            else:
                begin: grpc.StreamStreamMultiCallable[bytes, bytes] = self._channel.stream_stream(method)
                stream.call = cast("_Call", begin(pull(), metadata=metadata + self._stream_metadata))
                stream.call.add_callback(self._note_thread)
        try:
            yield stream
        finally:
            stream.cancel()
            requests.stop()
            if stream.call is not None and pulls.wait(FORK_SECONDS) and puller.value:
                puller.value.join()
            stream.call = None

    def _note_thread(self) -> None:
        """Called by the thread in which gRPC serves the channel, which ends with the last call."""
        self._server = threading.current_thread()

    def join(self) -> None:
        for thread in self._threads:
            thread.join()
        if self._server is not None:
            self._server.join()

    def lost(self) -> Failure:
        return silent(Silence.LOST, self.why_cut.value or "the connection has ended")

    def explain(self, error: grpc.RpcError) -> Failure:
        # The error is the call, and its traceback would keep it alive.
        error.__traceback__ = None
        if self.why_cut.value is not None:
            return self.lost()
        code, message = error.code(), error.details() or ""
        for name, value in cast("tuple[tuple[str, str | bytes], ...]", error.trailing_metadata() or ()):
            if name == "grpc-status-details-bin" and isinstance(value, bytes):
                with suppress(DecodeError):
                    return decode(pb.Failure.FromString(value))
        if code is grpc.StatusCode.DEADLINE_EXCEEDED:
            return silent(Silence.TIMED_OUT, "no response in time")
        if code in _BREAKS:
            return silent(Silence.LOST, _plainly(message or code.name))
        return decode(pb.Failure(code=code.value[0], message=_plainly(message)))


def is_unknown_ca(why: str) -> bool:
    """Whether a connection failed because no trusted CA has signed the node's certificate.

    gRPC reports the cause only as BoringSSL's text. Old releases omit it; then it may be an expired certificate.
    """
    return _UNKNOWN_CA.search(why) is not None


def _plainly(message: str) -> str:
    if "http1.x server" in message or "http2 header with status" in message:
        return "the server does not speak gRPC; use the node's gRPC port, not its HTTP port"
    message = message.rpartition("last error: ")[2].removeprefix("UNKNOWN: ").removeprefix("UNAVAILABLE: ")
    if "CERTIFICATE_VERIFY_FAILED" in message:
        why = message.partition("CERTIFICATE_VERIFY_FAILED")[2].removesuffix(": OK").strip(":. ") or "not verified"
        return f"its certificate is not trusted ({why}): give Tls the cluster's CA, from `{MAKE_CA}`"
    return message


class _Process:
    """The wires of all clients."""

    def __init__(self) -> None:
        # Held during a fork, so that no wire is opened.
        self.gate = threading.Lock()
        self.wires: set[Wire] = set()
        self.has_used_grpc = False

    def adopt_gevent(self) -> None:
        # If this module was imported before gevent's patches, a wait for the original lock would stop all greenlets.
        if type(self.gate) is not type(gate := threading.Lock()):
            self.gate = gate
        _gevent.prepare_grpc(len(self.wires) + 1)

    def before_fork(self) -> None:
        self.gate.acquire()
        wires, until = self.wires.copy(), monotonic() + FORK_SECONDS
        for wire in wires:
            wire.cut(FORKING)
        for wire in wires:
            wire.ended.wait(max(until - monotonic(), 0))
        if self.has_used_grpc:
            # gRPC stops its own threads when the last of its objects is freed, and some of those lie in cycles.
            gc.collect()
            self.has_used_grpc = False

    def after_fork(self) -> None:
        self.gate.release()


_PROCESS = _Process()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_PROCESS.before_fork, after_in_parent=_PROCESS.after_fork, after_in_child=_PROCESS.after_fork
    )


@contextmanager
def dial(address: str, options: Options) -> Iterator[Wire]:
    """When it is left, the wire has no socket and no thread any more."""
    if _gevent.is_active():
        _PROCESS.adopt_gevent()
    with _PROCESS.gate:
        wire = Wire(address, options)
        _PROCESS.wires.add(wire)
        _PROCESS.has_used_grpc = True
    try:
        yield wire
    finally:
        wire.cut("the connection has ended")
        wire.join()
        _PROCESS.wires.discard(wire)
        wire.ended.set()
