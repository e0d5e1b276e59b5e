"""Closed-loop callers for the Redis protocol and gRPC.

They implement only as much of each protocol as the loads need, so that one thread can drive thousands of connections.
"""

import socket
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import NamedTuple, override

from emulation import BenchmarkError

type Address = tuple[str, int]

SOCKET_TIMEOUT_SECONDS = 60
READ_BYTES = 1 << 16

# HTTP/2: frame types, flags, a setting and sizes.
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
INITIAL_WINDOW_SIZE = 4
FRAME_HEADER_BYTES, FRAME_BYTES_MAX, DEFAULT_WINDOW_BYTES = 9, 16_384, 65_535
# Responses never fill this window within one round, so the callers send no updates.
RECEIVE_WINDOW_BYTES = 1 << 30
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# In HPACK: POST, http, and four headers that the first request adds to the dynamic table, and later ones refer to.
FIRST_HEADERS = b"\x83\x86\x44%c%b\x41\x02kv\x5f\x10application/grpc\x40\x02te\x08trailers"
LATER_HEADERS = b"\x83\x86\xc1\xc0\xbf\xbe"
GRPC_PREFIX_BYTES = 5

# Protocol Buffers: a wire type, and the fields of kv.v1's Pipeline.
LENGTH_DELIMITED = 2
PIPELINE_ITEMS, PIPELINE_FAILURE = 1, 9
# The callers do not match replies to calls, so all calls have the ID 1.
CALL_ID = b"\x08\x01"


class Caller(ABC):
    """A connection that sends its next operation when the previous one has completed, until it is stopped."""

    def __init__(self, address: Address) -> None:
        """Connects."""
        self.socket = socket.create_connection(address, SOCKET_TIMEOUT_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.completed = self.failed = self.in_flight = 0
        self.is_stopped = False
        self._unread = b""

    @abstractmethod
    def start(self) -> None:
        """Sends the first request."""

    @abstractmethod
    def receive(self) -> None:
        """Handles the bytes that have arrived. The socket must be readable."""

    def _read(self) -> None:
        received = self.socket.recv(READ_BYTES)
        if not received:
            raise BenchmarkError("a node closed a connection")
        self._unread += received


def command(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


def redis_call(address: Address, *words: bytes) -> bytes:
    """Sends one command on a new connection. Its reply must be a status or an integer."""
    with socket.create_connection(address, SOCKET_TIMEOUT_SECONDS) as connection, connection.makefile("rb") as replies:
        connection.sendall(command(*words))
        reply = replies.readline()
    if not reply.startswith((b"+", b":")):
        raise BenchmarkError(f"{words[0].decode()} got the reply {reply!r}")
    return reply[1:].strip()


class Exchange(NamedTuple):
    """Redis commands that are sent together. No value may contain a line break."""

    request: bytes
    reply_lines: int
    # The operations that the replies complete. With 0, the next exchange continues the operation.
    operations: int = 1
    expects_null: bool = False


class RedisCaller(Caller):
    """One Redis client. An error, an aborted transaction or a missing key ends the benchmark."""

    def __init__(self, address: Address, exchanges: Iterator[Exchange]) -> None:
        """Connects."""
        super().__init__(address)
        self._exchanges = exchanges

    @override
    def start(self) -> None:
        self._exchange, self.in_flight = next(self._exchanges), 1
        self.socket.sendall(self._exchange.request)

    @override
    def receive(self) -> None:
        self._read()
        replies, exchange = self._unread, self._exchange
        is_refused = replies.startswith(b"-") or b"\n-" in replies or b"*-1" in replies
        if is_refused or (b"$-1" in replies and not exchange.expects_null):
            raise BenchmarkError(f"unexpected Redis replies: {replies[-300:]!r}")
        if replies.count(b"\n") < exchange.reply_lines:
            return
        self.completed += exchange.operations
        self._unread, self.in_flight = b"", 0
        if not (self.is_stopped and exchange.operations):
            self.start()


def field(number: int, value: bytes) -> bytes:
    """Encodes a length-delimited field whose number is below 16, and whose value is shorter than 16 KiB."""
    tag, size = number << 3 | LENGTH_DELIMITED, len(value)
    return bytes([tag, size] if size < 128 else [tag, size & 127 | 128, size >> 7]) + value


def _varint(message: bytes, position: int) -> tuple[int, int]:
    """Returns the value and the position after it."""
    value = shift = 0
    while True:
        byte = message[position]
        value, shift, position = value | (byte & 127) << shift, shift + 7, position + 1
        if byte < 128:
            return value, position


def fields(message: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the length-delimited fields of a message whose other fields are varints."""
    position = 0
    while position < len(message):
        tag, position = _varint(message, position)
        value, position = _varint(message, position)
        if tag & 7 == LENGTH_DELIMITED:
            yield tag >> 3, message[position : position + value]
            position += value


def frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return struct.pack(">IBI", len(body) << 8 | kind, flags, stream) + body


class GrpcCaller(Caller):
    """An HTTP/2 connection with one open stream at a time, to a method of kv.v1.KvService."""

    def __init__(self, address: Address, method: str, request: Callable[[], bytes]) -> None:
        """Connects. `request` returns the next encoded request."""
        super().__init__(address)
        path = f"/kv.v1.KvService/{method}".encode()
        self._request, self._headers = request, FIRST_HEADERS % (len(path), path)
        self._stream, self._body, self._unsent = -1, b"", b""
        # The stream's window is its credit plus the initial window, which the node may change at any time.
        self._connection_window, self._initial_window, self._stream_credit = (
            DEFAULT_WINDOW_BYTES,
            DEFAULT_WINDOW_BYTES,
            0,
        )
        settings = frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, RECEIVE_WINDOW_BYTES))
        self.socket.sendall(PREFACE + settings + frame(WINDOW_UPDATE, 0, 0, RECEIVE_WINDOW_BYTES.to_bytes(4)))

    def _open_stream(self) -> bytes:
        """Returns the frame that opens the next stream."""
        self._stream, self._stream_credit = self._stream + 2, 0
        headers, self._headers = self._headers, LATER_HEADERS
        return frame(HEADERS, END_HEADERS, self._stream, headers)

    def _queue(self, message: bytes) -> None:
        self._unsent += struct.pack(">BI", 0, len(message)) + message

    def _flush(self, frames: bytes = b"", last_flags: int = 0) -> None:
        """Sends `frames`, and as much of the queued messages as the windows allow."""
        window = min(self._connection_window, self._initial_window + self._stream_credit)
        while (size := min(len(self._unsent), FRAME_BYTES_MAX, window)) > 0:
            body, self._unsent = self._unsent[:size], self._unsent[size:]
            frames += frame(DATA, 0 if self._unsent else last_flags, self._stream, body)
            window -= size
            self._connection_window -= size
            self._stream_credit -= size
        if frames:
            self.socket.sendall(frames)

    def _read_frames(self) -> bool:
        """Handles the frames that have arrived, and returns whether the stream has ended."""
        self._read()
        has_ended = False
        while len(self._unread) >= (end := FRAME_HEADER_BYTES + int.from_bytes(self._unread[:3])):
            kind, flags, stream = struct.unpack_from(">BBI", self._unread, 3)
            body, self._unread = self._unread[FRAME_HEADER_BYTES:end], self._unread[end:]
            if kind == DATA:
                self._body += body
            elif kind == HEADERS:
                has_ended |= bool(flags & END_STREAM)
            else:
                self._handle_control_frame(kind, flags, stream, body)
        return has_ended

    def _handle_control_frame(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        if kind == WINDOW_UPDATE and stream == 0:
            self._connection_window += int.from_bytes(body)
        elif kind == WINDOW_UPDATE and stream == self._stream:
            self._stream_credit += int.from_bytes(body)
        elif kind == SETTINGS and not flags & ACK:
            self._initial_window = dict(struct.iter_unpack(">HI", body)).get(INITIAL_WINDOW_SIZE, self._initial_window)
            self.socket.sendall(frame(SETTINGS, ACK, 0, b""))
        elif kind == PING and not flags & ACK:
            self.socket.sendall(frame(PING, ACK, 0, body))
        elif kind in (RST_STREAM, GOAWAY):
            raise BenchmarkError(f"a node reset a stream or its connection: {body!r}")


class UnaryCaller(GrpcCaller):
    """One caller of a unary method."""

    @override
    def start(self) -> None:
        self._body, self.in_flight = b"", 1
        self._queue(self._request())
        self._flush(self._open_stream(), END_STREAM)

    @override
    def receive(self) -> None:
        if not self._read_frames():
            self._flush(last_flags=END_STREAM)
            return
        # A failed call has trailers, but no message.
        self.completed += bool(self._body)
        self.failed += not self._body
        self.in_flight = 0
        if not self.is_stopped:
            self.start()


class PipelineCaller(GrpcCaller):
    """Many callers that share a Pipeline stream, as those of one client object do."""

    def __init__(self, address: Address, call: Callable[[], bytes], callers: int) -> None:
        """Connects. `call` returns the next encoded call, without its ID."""
        super().__init__(address, "Pipeline", call)
        self._callers = callers

    def _queue_calls(self) -> None:
        if (count := self._callers - self.in_flight) and not self.is_stopped:
            self._queue(b"".join(field(PIPELINE_ITEMS, CALL_ID + self._request()) for _ in range(count)))
            self.in_flight += count

    @override
    def start(self) -> None:
        self._queue_calls()
        self._flush(self._open_stream())

    @override
    def receive(self) -> None:
        if self._read_frames():
            raise BenchmarkError("a node ended a Pipeline stream")
        while len(self._body) >= (end := GRPC_PREFIX_BYTES + int.from_bytes(self._body[1:GRPC_PREFIX_BYTES])):
            message, self._body = self._body[GRPC_PREFIX_BYTES:end], self._body[end:]
            for reply in (value for number, value in fields(message) if number == PIPELINE_ITEMS):
                has_failed = PIPELINE_FAILURE in dict(fields(reply))
                self.completed += not has_failed
                self.failed += has_failed
                self.in_flight -= 1
        self._queue_calls()
        self._flush()
