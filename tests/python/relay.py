"""A TCP relay in front of a server, which can lose its replies, act as a slow link, or hold a transfer at a byte."""

import math
import socket
import threading
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

# Small, so that a limited rate is even.
PIECE_BYTES = 16 << 10


@dataclass
class Hold:
    """A point in a transfer at which a relay stops its open connections until `release`. New connections work."""

    byte: float
    in_replies: bool = False
    # By whether they were replies.
    counted_bytes: Counter[bool] = field(default_factory=Counter)
    is_reached: bool = False
    _held: frozenset[socket.socket] = frozenset()
    _released: threading.Event = field(default_factory=threading.Event)

    def passed_bytes(self) -> int:
        return self.counted_bytes[self.in_replies]

    def admit(self, source: socket.socket, size: int, is_reply: bool, sockets: list[socket.socket]) -> None:
        """Counts a piece, and waits if its connection is held."""
        self.counted_bytes[is_reply] += size
        if self.passed_bytes() > self.byte and not self.is_reached:
            self._held = frozenset(sockets)
            self.is_reached = True
        if source in self._held:
            self._released.wait()

    def release(self) -> None:
        """Also cancels a hold that has not been reached."""
        self._released.set()


class Relay:
    """Forwards connections until it is closed."""

    def __init__(
        self, host: str, target_port: int, bytes_per_second: int = 0, setup_seconds: float = 0, listen_host: str = ""
    ) -> None:
        """Listens on a free port of `listen_host`, or else of the server's host.

        Each connection gets the rate in each direction, and is silent for the setup time at first.
        """
        self.bytes_per_second = bytes_per_second
        self._setup_seconds = setup_seconds
        self._frozen: set[socket.socket] = set()
        self._forwarded: dict[socket.socket, int] = {}
        self._target = (host, target_port)
        self._listener = socket.create_server((listen_host or host, 0))
        self._sockets: list[socket.socket] = []
        self._is_dropping = False
        self._trigger: bytes | None = None
        self._hold = Hold(math.inf)
        self.address = f"{listen_host or host}:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def drop_replies(self) -> None:
        """Until `reset`, open connections deliver only requests, and new connections are closed."""
        self._is_dropping = True

    def drop_replies_from(self, trigger: bytes) -> None:
        """Calls `drop_replies` once, before forwarding the first plaintext request that contains these bytes."""
        self._trigger = trigger

    def freeze(self) -> None:
        """The open connections stop forwarding, but stay open. New connections work."""
        self._frozen = set(self._sockets)

    def hold_at(self, byte: float, in_replies: bool = False) -> Hold:
        """Counts requests or replies from now on. The open connections stop before the piece that has this byte."""
        self._hold = Hold(byte, in_replies)
        return self._hold

    def connections(self) -> int:
        """The number of connections that were accepted since the last `reset`."""
        return len(self._sockets) // 2

    def forwarded_bytes(self) -> int:
        """The bytes of all connections, in both directions."""
        return sum(self._forwarded.copy().values())

    def reset(self) -> None:
        """Breaks the open connections, and forwards new ones in both directions."""
        sockets, self._sockets = self._sockets, []
        for one in sockets:
            with suppress(OSError), one:
                one.shutdown(socket.SHUT_RDWR)
        self._is_dropping = False

    def close(self) -> None:
        with suppress(OSError), self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)
        self.reset()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                node = socket.socket()
                if self._is_dropping or node.connect_ex(self._target) != 0:
                    client.close()
                    node.close()
                    continue
                self._sockets += [client, node]
                for arguments in ((client, node, False), (node, client, True)):
                    threading.Thread(target=self._forward, args=arguments, daemon=True).start()

    def _forward(self, source: socket.socket, sink: socket.socket, is_reply: bool) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            time.sleep(self._setup_seconds)
            while data := source.recv(PIECE_BYTES):
                self._hold.admit(source, len(data), is_reply, self._sockets)
                if source in self._frozen:
                    return
                self._forwarded[source] = self._forwarded.get(source, 0) + len(data)
                if self.bytes_per_second:
                    time.sleep(len(data) / self.bytes_per_second)
                if not is_reply and (trigger := self._trigger) is not None and trigger in data:
                    self._trigger = None
                    self.drop_replies()
                if not (is_reply and self._is_dropping):
                    sink.sendall(data)
        # Also after a reset, so that the other side learns that its peer has died.
        with suppress(OSError):
            sink.shutdown(socket.SHUT_WR)
