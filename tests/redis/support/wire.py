"""A RESP client that keeps replies undecoded, so that they compare byte by byte, and a real Redis to compare with."""

import os
import shutil
import socket
import subprocess
import tempfile
import time
import unittest
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from ports import spare_port
from tiers import HANG_SECONDS

Address = tuple[str, int]
Word = str | bytes | int

needs_redis = unittest.skipUnless(shutil.which("redis-server"), "redis-server is not installed")


@dataclass(frozen=True, order=True)
class Reply:
    """`kind` is the RESP type byte. An aggregate has `items`; in a map, keys and values alternate."""

    kind: str
    text: bytes = b""
    items: tuple[Reply, ...] = ()

    def __repr__(self) -> str:
        """A truncated form for failure messages."""
        return f"{self.kind}{list(self.items)}" if self.items else f"{self.kind}{repr(self.text[:200])[1:]}"


class Connection:
    """A connection to one server."""

    def __init__(self, address: Address, timeout: float = HANG_SECONDS) -> None:
        """Connects."""
        self.address, self.timeout = address, timeout
        self.setup: dict[Word, Sequence[Word]] = {}
        self.open()

    def open(self) -> None:
        self.socket = socket.create_connection(self.address, self.timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")

    def reconnect(self) -> None:
        """Replaces the socket, and restores the login and the database."""
        self.close()
        self.open()
        self.call_all(list(self.setup.values()))

    def close(self) -> None:
        self.input.close()
        self.socket.close()

    def send(self, *commands: Sequence[Word]) -> None:
        out = []
        for command in commands:
            words = [word if isinstance(word, bytes) else str(word).encode() for word in command]
            out += [b"*%d\r\n" % len(words), *(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)]
        self.socket.sendall(b"".join(out))

    def read(self) -> Reply:
        line = self.input.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the server closed the connection")
        kind, text = chr(line[0]), line[1:-2]
        if text == b"-1" and kind in "$*":
            return Reply(f"{kind}null")
        if kind in "$=":
            return Reply(kind, self.input.read(int(text) + 2)[:-2])
        if kind in "*~%>":
            return Reply(kind, items=tuple(self.read() for _ in range(int(text) * (2 if kind == "%" else 1))))
        return Reply(kind, text)

    def call(self, *words: Word) -> Reply:
        return self.call_all([words])[0]

    def call_all(self, commands: Sequence[Sequence[Word]]) -> list[Reply]:
        """Sends the commands as one pipeline, and returns their replies."""
        self.setup |= {words[0]: words for words in commands if words and words[0] in ("AUTH", "SELECT")}
        self.send(*commands)
        return [self.read() for _ in commands]


@contextmanager
def redis_server(*arguments: str, host: str = "127.0.0.1", program: str = "redis-server") -> Iterator[Address]:
    """Runs a real server, without persistence unless the arguments enable it."""
    address = (host, spare_port())
    with ExitStack() as cleanup:
        directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kv-test-"))
        command = [program, "--bind", host, "--port", str(address[1]), "--save", "", "--dir", directory, *arguments]
        # Redis sorts texts as its locale says.
        env = {**os.environ, "LC_ALL": "C"}
        server = cleanup.enter_context(subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL))
        cleanup.callback(server.kill)
        deadline = time.monotonic() + HANG_SECONDS
        while True:
            with socket.socket() as probe:
                if probe.connect_ex(address) == 0:
                    break
            assert server.poll() is None and time.monotonic() < deadline, f"the server did not start: {command}"
            time.sleep(0.02)
        yield address
