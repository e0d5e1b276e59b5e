"""A TCP relay in front of a node, which can lose the node's replies."""

import socket
import threading
from contextlib import suppress


class Relay:
    """Forwards connections until it is closed."""

    def __init__(self, host: str, target_port: int) -> None:
        """Listens on a free port of the node's host."""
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
            while data := source.recv(1 << 16):
                if not is_reply and (trigger := self._trigger) is not None and trigger in data:
                    self._trigger = None
                    self.drop_replies()
                if not (is_reply and self._is_dropping):
                    sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
