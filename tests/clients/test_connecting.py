"""How long each client tries to connect: as long as a request may take, unless all endpoints refuse."""

import socket
import threading
import time
import unittest
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer

from drivers import Handle, for_each_client, fresh, nodes
from nodes import WAIT_SECONDS
from ports import grpc_port
from relay import Relay
from tiers import long_tier

# Longer than two connection attempts with the default timeout.
SILENT_SECONDS = 2.5
TIMEOUT_SECONDS = 60


def copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


@contextmanager
def slow_endpoint() -> Iterator[str]:
    """Forwards to a node, but stays silent for SILENT_SECONDS after the first connection arrives."""
    arrivals: list[float] = []

    class Forward(BaseRequestHandler):
        def handle(self) -> None:
            arrivals.append(time.monotonic())
            time.sleep(max(arrivals[0] + SILENT_SECONDS - time.monotonic(), 0))
            with socket.create_connection((nodes()[0].host, grpc_port())) as node:
                back = threading.Thread(target=copy, args=(node, self.request), daemon=True)
                back.start()
                copy(self.request, node)
                back.join()

    with ThreadingTCPServer(("127.0.0.1", 0), Forward) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


@contextmanager
def refusing_endpoint() -> Iterator[str]:
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{not_listening.getsockname()[1]}"


class SlowSetup(unittest.TestCase):
    """Every connection takes longer to open than the first attempt allows."""

    @for_each_client
    def test_the_connect_timeout_grows_until_a_connection_opens(self, kv: Handle) -> None:
        with closing(Relay(nodes()[0].host, grpc_port(), setup_seconds=0.4)) as relay:
            limits = {"timeout_ms": TIMEOUT_SECONDS * 1000, "connect_timeout_ms": 200}
            client = Handle(kv.language).make("connect", endpoints=[relay.address], **limits)
            self.assertEqual(client.created, kv.created)
            client.call("close")


@long_tier("clients keep their default timeouts, and a refusal must come in time")
class Connecting(unittest.TestCase):
    """With the default connect timeout and a long request timeout."""

    @for_each_client
    def test_the_client_waits_for_a_slow_endpoint_even_if_another_refuses(self, kv: Handle) -> None:
        key = fresh()
        kv.put(key, "v")
        with slow_endpoint() as alone, slow_endpoint() as slow, refusing_endpoint() as dead:
            given = ([alone], [dead, slow])
            clients = [Handle(kv.language, {"client": fresh()}) for _ in given]
            connecting = [
                client.send("connect", endpoints=endpoints, timeout_ms=TIMEOUT_SECONDS * 1000)
                for client, endpoints in zip(clients, given, strict=True)
            ]
            for client, connected in zip(clients, connecting, strict=True):
                self.assertEqual(connected.result(WAIT_SECONDS), kv.created)
                self.assertEqual(client.value(key), "v")
                client.call("close")

    @for_each_client
    def test_connecting_fails_before_the_timeout_if_all_endpoints_refuse(self, kv: Handle) -> None:
        with refusing_endpoint() as one, refusing_endpoint() as other:
            for endpoints in ([one], [one, other]):
                client = Handle(kv.language, {"client": fresh()})
                connecting = client.send("connect", endpoints=endpoints, timeout_ms=TIMEOUT_SECONDS * 1000)
                self.assertRegex(str(connecting.exception(TIMEOUT_SECONDS / 2)), r"^UNREACHABLE \(NOT_APPLIED\)")
