"""A TCP relay in front of a node, which can lose the node's replies or act as a slow link."""

import socket
import threading
import time
from contextlib import suppress

# Small, so that a limited rate is even.
PIECE_BYTES = 16 << 10


class Relay:
    """Forwards connections until it is closed."""

    def __init__(self, host: str, target_port: int, bytes_per_second: int = 0, setup_seconds: float = 0) -> None:
        """Listens on a free port of the node's host.

        Each connection gets the rate in each direction, and is silent for the setup time at first.
        """
        self.bytes_per_second = bytes_per_second
        self._setup_seconds = setup_seconds
        self._frozen: set[socket.socket] = set()
        self._forwarded: dict[socket.socket, int] = {}
        self._target = (host, target_port)
        self._listener = socket.create_server((host, 0))
        self._sockets: list[socket.socket] = []
        self._is_dropping = False
        self._trigger: bytes | None = None
        self.address = f"{host}:{self._listener.getsockname()[1]}"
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
            sink.shutdown(socket.SHUT_WR)
